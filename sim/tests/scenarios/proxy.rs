//! Runs a few simulations with a gRPC proxy between the clients and the members.

use detcd_sim::record::TraceOutput;
use detcd_sim::run::run;
use detcd_sim::scenario::options::Kind;
use detcd_sim::scenario::overrides::Overrides;

#[test]
fn clients_behind_a_proxy_keep_all_guarantees() {
    let overrides = Overrides::parse("proxy,trouble=20").unwrap();
    for kind in [Kind::Engine, Kind::Cluster, Kind::Users] {
        let runs = (1..).map(|seed| overrides.options_for(kind, seed));
        for options in runs.filter(|options| options.watch.clients > 1).take(1) {
            assert_eq!(run(&options, None, TraceOutput::Discard).violation, None, "{kind:?} {}", options.seed);
        }
    }
}

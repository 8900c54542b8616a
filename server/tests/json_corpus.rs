//! Runs the corpus of the `json` fuzz target, and truncated, spliced and mutated variants of it, without a fuzzer.
#![allow(clippy::unwrap_used)]

use detcd_server::json::fuzz::ask;
use detcd_tests::seeds::seeds;
use proptest::prelude::*;

#[test]
fn the_corpus_keeps_every_promise_and_gets_everywhere() {
    let lines = seeds("json").into_iter().flat_map(|(name, bytes)| {
        ask(&bytes).into_iter().map(move |found| format!("{name}: {}", found.unwrap_or_else(|error| error)))
    });
    let told = lines.collect::<Vec<_>>().join("\n");
    for wanted in [
        r#"put: {"key":"YQ==","value":"+/+/","lease":"7","prev_kv":true}"#,
        r#""mod_revision":"100""#,
        r#"{"request_txn":{"failure":[{"request_range":{"key":"YQ==","sort_order":"DESCEND"}}]}}"#,
        r#"watch: {"create_request":{"key":"YQ==","filters":["NOPUT","NODELETE"]}}"#,
        r#"watch: {"cancel_request":{"watch_id":"-3"}}"#,
        r#"texts: {"name":"é😀\"\\\n","options":{"no_password":true}}"#,
        "texts: invalid character 'o' in literal null (expecting 'u')",
    ] {
        assert!(told.contains(wanted), "{wanted} is not in\n{told}");
    }
}

proptest! {
    #[test]
    fn spliced_and_changed_inputs_end_well(
        (first, second) in (any::<usize>(), any::<usize>()),
        cuts in any::<[usize; 2]>(),
        changes in proptest::collection::vec((any::<usize>(), any::<u8>()), 0..4),
    ) {
        let seeds = seeds("json");
        let part = |at: usize, cut: usize| {
            let bytes = &seeds[at % seeds.len()].1;
            bytes.split_at(cut % (bytes.len() + 1))
        };
        let mut bytes = [part(first, cuts[0]).0, part(second, cuts[1]).1].concat();
        for (at, byte) in changes {
            let length = bytes.len().max(1);
            if let Some(place) = bytes.get_mut(at % length) {
                *place = byte;
            }
        }
        let _ = ask(&bytes);
    }
}

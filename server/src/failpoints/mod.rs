//! The counterpart of gofail's runtime, compiled only with the `failpoints` feature: the active failpoints, their
//! `terms`, and the `http` API. The state is process-wide, as the environment variables are.

mod http;
mod terms;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_io::failpoints::{EVALUATOR, Failpoint, Injection};

use self::terms::{Action, Terms};

/// The exit code of a Go program that panics.
const PANIC_EXIT_CODE: i32 = 2;

static ACTIVE: Mutex<BTreeMap<Failpoint, Terms>> = Mutex::new(BTreeMap::new());

/// Activates `GOFAIL_FAILPOINTS` and listens on `GOFAIL_HTTP`.
pub(crate) fn start() -> Result<(), String> {
    EVALUATOR.get_or_init(|| evaluate);
    let variable = |name| std::env::var_os(name).unwrap_or_default().to_string_lossy().into_owned();
    activate_list(&variable("GOFAIL_FAILPOINTS")).map_err(|error| format!("invalid GOFAIL_FAILPOINTS: {error}"))?;
    match variable("GOFAIL_HTTP").as_str() {
        "" => Ok(()),
        address => http::listen(address).map_err(|error| format!("failed to listen on GOFAIL_HTTP={address}: {error}")),
    }
}

fn active() -> MutexGuard<'static, BTreeMap<Failpoint, Terms>> {
    ACTIVE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn name_of(failpoint: Failpoint) -> String {
    let mut name = format!("{failpoint:?}");
    name[..1].make_ascii_lowercase();
    name
}

fn find(name: &str) -> Result<Failpoint, String> {
    let failpoint = Failpoint::ALL.iter().copied().find(|&failpoint| name_of(failpoint) == name);
    failpoint.ok_or_else(|| format!("failpoint {name:?} does not exist; see docs/internals/failpoints.md"))
}

fn parse(name: &str, terms: &str) -> Result<(Failpoint, Terms), String> {
    let failpoint = find(name)?;
    Ok((failpoint, Terms::parse(terms, Entropy::seeded(detcd_io::clock::wall_millis()).fork(failpoint as u64))?))
}

/// Activates all of `name=terms;name=terms`, or none if one is invalid.
fn activate_list(list: &str) -> Result<(), String> {
    let entries = list.split(';').filter(|entry| !entry.is_empty()).map(|entry| {
        let (name, terms) = entry.split_once('=').ok_or_else(|| format!("expected name=terms, found {entry:?}"))?;
        parse(name, terms)
    });
    entries.collect::<Result<Vec<_>, _>>().map(|entries| active().extend(entries))
}

fn evaluate(failpoint: Failpoint) -> Option<Injection> {
    let action = active().get_mut(&failpoint)?.next_action()?;
    match action {
        Action::Inject(injection) => return Some(injection),
        Action::Off => {}
        Action::Print => drop(writeln!(std::io::stdout(), "failpoint print: {}", name_of(failpoint))),
        Action::Panic => {
            // The request that activated this failpoint must still get its response.
            while http::is_responding() {
                std::thread::sleep(Duration::from_millis(1));
            }
            let _ = writeln!(std::io::stderr(), "panic: failpoint panic: {}", name_of(failpoint));
            // No destructor may run: this is a crash.
            signal_hook::low_level::exit(PANIC_EXIT_CODE);
        }
    }
    None
}

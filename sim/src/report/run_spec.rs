//! Identifies a run apart from its seed.

use crate::mutants::Mutant;
use crate::scenario::options::Kind;
use crate::scenario::overrides::Overrides;

/// Everything that identifies a run except its seed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RunSpec {
    pub kind: Kind,
    /// Reductions applied to the options that the seed generates.
    pub overrides: Overrides,
    /// The injected bug, if any, and its name.
    pub mutant: Option<(Mutant, String)>,
    /// The commit under test.
    pub commit: String,
}

//! Shared code for black-box tests of the engine.
//!
//! It supports three kinds of tests:
//!
//! - *Scripts* (`scripts/`) are text files with commands and the members' output. The output is recorded with
//!   `REWRITE=1` and must be reviewed before it is committed.
//! - *Reference implementations* compare each optimized function with a naive one.
//! - *Models* let Stateright explore all interleavings of the production engine, within bounds. Each model is shown to
//!   fail on engines with an injected bug (`--cfg mutants`).
//!
//! Modules:
//!
//! - [`disk`]: a WAL that can lose unsynced writes.
//! - [`script`]: the script interpreter.
//! - [`apply`]: the reference implementation of apply.
//! - [`seeds`]: the fuzzers' seed corpora.

pub mod apply;
pub mod disk;
pub mod script;
pub mod seeds;

/// Printable text that the store cannot compress, for tests that must fill pages, a quota or a disk.
#[must_use]
pub fn incompressible(bytes: usize) -> String {
    let mut state = 1_u64;
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'0' + (state >> 58) as u8)
    };
    (0..bytes).map(next).collect()
}

//! The command line: campaigns, shrinking and the scoreboard.

pub(crate) mod args;
pub mod command;
pub mod failures;
pub(crate) mod ledger;
#[cfg(mutants)]
pub(crate) mod scoreboard;
#[cfg(any(mutants, test))]
pub(crate) mod scoreboard_page;
pub mod shrink;

//! Replays the fuzz corpora of the services.
#![allow(clippy::unwrap_used)]

mod config_corpus;
mod json_corpus;

//! The counterfactual oracle: would a client have been better off if the member had done nothing?
//!
//! The other oracles ask whether detcd is correct and recovers. A policy can pass them all, and still turn a hiccup
//! into errors. So this oracle runs one situation twice, with the [automatic policies](detcd_core::policy) enabled and
//! disabled, and compares what each client saw. The faults and the offered load depend only on the situation and on
//! virtual time, so both twins get the same.
//!
//! One pair of runs proves little, because a random election timeout can favor either twin. A difference becomes a
//! finding only if it returns in four of five more pairs, each with another scheduling seed. The policies are then
//! disabled one at a time, to name the cause.
//!
//! Elections and commits have no switch, so both twins would share their faults. They have an absolute bound instead.
//!
//! Reading order:
//!
//! - [`situation`]: the cluster, its faults and its clients
//! - `generator`: draws a situation from a seed
//! - `conditions`: the faults that are active at one time
//! - `run`: one run of a situation
//! - `clients`: the work and the habits of each client
//! - [`experience`]: what a client saw, and when that counts as worse
//! - `stalls`: the absolute bound
//! - [`findings`]: reruns, the search for the cause, and shrinking

mod clients;
mod conditions;
pub mod experience;
pub mod findings;
mod generator;
mod run;
pub mod situation;
mod stalls;

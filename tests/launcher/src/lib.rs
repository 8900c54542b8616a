//! Starts and stops real servers, for the process tests, the tools' tests and the benchmarks.
//!
//! - [`Process`]: a child process that can be signalled and paused, and is killed when dropped.
//! - [`MemberFlags`], [`free_port`]: the identity and addresses of a member.
//! - [`LoopMount`]: a file system of its own for a member.
//!
//! Each user decides when a member is ready, because they need different guarantees. This crate depends on no part of
//! detcd, so the benchmarks start etcd in the same way.

mod loop_mount;
mod member;
mod process;

pub use loop_mount::LoopMount;
pub use member::{MemberFlags, free_port};
pub use nix::sys::signal::Signal;
pub use process::{Process, poll, redirect_output};

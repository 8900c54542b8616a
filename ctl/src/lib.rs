//! The command-line tools: `detcdctl` talks to members, and `detcdutl` works on their files. Both can replace `etcdctl`
//! and `etcdutl` in scripts.
//!
//! Invariant: everything a script reads is byte-identical to etcd's tools, namely non-terminal stdout and the exit
//! code. Extra output for humans goes to a terminal or to stderr.
//!
//! Reading order:
//! - Shared: `failure` (errors and exit codes), `command_line`, `output`.
//! - `detcdctl`: `client`, then [`commands`].
//! - `detcdutl`: [`offline`].
//! - `archive`: selects a restore point of a continuous backup.
//! - `usage`: the `top` report of both tools.

mod archive;
mod client;
mod command_line;
pub mod commands;
mod data_dir;
mod failure;
mod new_file;
pub mod offline;
mod output;
mod text;
mod times;
mod usage;

//! The command-line tools: `detcdctl` talks to members, `detcdutl` works on their files. Scripts for `etcdctl` and `etcdutl` run with them.
//!
//! Invariant: what a script reads is etcd's to the byte: standard output that is no terminal, and the exit code. What is added for people goes to a terminal or to standard error.
//!
//! Reading order: `failure` (how a tool ends), `command_line`, `output`; then `client` and [`commands`] for `detcdctl`, [`offline`] for `detcdutl`; `usage` is `top` of both.

mod client;
mod command_line;
pub mod commands;
mod failure;
mod new_file;
pub mod offline;
mod output;
mod usage;

//! Both tools as processes, with real members: what only they can do. `make conformance` compares the rest with etcd's tools.
#![allow(clippy::unwrap_used)]

mod client;
mod files;
mod member;
mod past;
mod paths;
mod quota;
mod reports;

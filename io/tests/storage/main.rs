//! The integration tests of the I/O layer. The crash images have their own binary, because they override libc.
#![allow(clippy::unwrap_used)]

mod bbolt;
mod bbolt_damage;
mod copier;
mod corpus;
mod import;
mod imports;
mod lmdb_damage;
mod lmdb_model;
mod peer;
mod real_disk;
mod recording;
mod reference_wal;
mod snapshot_corpus;
mod wal_damage;
mod wal_model;
mod wal_order;
mod wal_writer;

//! The world around the engine: files, the write-ahead log, snapshot files, and the parts that drive the engine.
//!
//! The invariant of this crate: it decides nothing. What to write, send or answer is decided in `detcd-core`; here it is carried
//! out, in the order it was asked for, and an effect that failed stops the member instead of being tried again.
//!
//! Reading order: [`disk`] (what a disk can do, and what it may lose), [`fault`] (how a machine fails), [`wal`] (the log), [`snap`],
//! [`store`] (the tables), [`codec`] (bytes to the engine's values), [`workers::apply`], [`workers::commit`], [`workers::defragment`], [`copier`], [`workers::compact`], [`driver`] (the owner of the
//! engine), [`workers::leases`], [`peer`] (other members), [`boot`], [`stats`] (what is counted).

pub mod bbolt;
pub mod boot;
pub mod clock;
pub mod codec;
pub mod copier;
pub mod disk;
pub mod driver;
pub mod entropy;
pub mod fault;
pub mod gauges;
pub mod handle;
pub mod limits;
pub mod memory;
pub mod mutants;
pub mod peer;
pub mod revision_times;
pub mod snap;
pub mod snapshots;
pub mod stats;
pub mod store;
pub mod turn;
pub mod wal;
pub mod workers;

pub use fault::Fault;

//! Continuous backup to object storage. [`detcd_core::backup`] decides; this crate executes.
//!
//! Each module uses only those above it:
//! - [`error`]
//! - [`mod@format`]: the bytes of an object
//! - [`archive`]: the objects of all timelines, on any storage
//! - `tables`: leases, users and roles, relative to an earlier segment
//! - [`replay`], [`inspect`], [`fuzz`]: read a restore point, and check segments
//! - `spool`, `capture`: read a segment from the store
//! - [`survey`], `fence`: the peers, the clocks and the claim
//! - `jobs`, [`uploader`]: the member's backup task
//! - `encryption`, `providers`: age and the real object stores, which the simulator replaces
//! - [`open`]: a member's archive

pub mod archive;
mod capture;
#[cfg(feature = "providers")]
pub mod encryption;
pub mod error;
mod fence;
pub mod format;
pub mod fuzz;
pub mod inspect;
mod jobs;
pub mod open;
#[cfg(feature = "providers")]
pub mod providers;
pub mod replay;
mod spool;
pub mod survey;
mod tables;
pub mod uploader;

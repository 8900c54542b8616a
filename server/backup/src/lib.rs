//! Continuous backup to object storage. [`detcd_core::backup`] decides; this crate executes.
//!
//! Each module uses only those above it:
//! - [`error`]
//! - [`mod@format`]: the bytes of an object
//! - [`archive`]: the objects of all timelines, on any storage
//! - [`replay`]: reads a restore point
//! - `spool`, `capture`: read a segment from the store
//! - `jobs`, [`uploader`]: the member's backup task
//! - `encryption`, `providers`: age and the real object stores, which the simulator replaces
//! - [`open`]: a member's archive

pub mod archive;
mod capture;
#[cfg(feature = "providers")]
pub mod encryption;
pub mod error;
pub mod format;
mod jobs;
pub mod open;
#[cfg(feature = "providers")]
pub mod providers;
pub mod replay;
mod spool;
pub mod uploader;

//! A member from boot to exit.

pub mod compose;
pub mod lifecycle;

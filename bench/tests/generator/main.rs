//! The integration tests of the load generator.

mod floor;
mod streams;

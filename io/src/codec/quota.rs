//! Encodes a tenant's quota as the JSON value of its key, so that any client can set one.

use detcd_core::quota::tenant::Quota;
use serde::{Deserialize, Serialize};

/// Unknown fields are rejected, so that a typo is not read as "no limit".
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an object with bytes, keys or rate")]
struct Row {
    bytes: Option<u64>,
    keys: Option<u64>,
    rate: Option<u64>,
}

/// Encodes a quota as JSON.
#[must_use]
pub fn encode(Quota { bytes, keys, rate }: Quota) -> Vec<u8> {
    serde_json::to_vec(&Row { bytes, keys, rate }).expect("numbers always serialize")
}

/// Decodes a quota, ignoring a leading byte order mark.
///
/// # Errors
/// The JSON parser's message.
pub fn decode(value: &[u8]) -> Result<Quota, String> {
    let value = value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value);
    let Row { bytes, keys, rate } = serde_json::from_slice(value).map_err(|error| error.to_string())?;
    Ok(Quota { bytes, keys, rate })
}

//! Serializes `Bytes` as a byte string. The `serde` feature of `bytes` does the same, but enabling it for tests would
//! build tokio and all its dependents a second time.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer};

pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    Ok(serde_bytes::ByteBuf::deserialize(deserializer)?.into_vec().into())
}

//! Fuzz target that decodes arbitrary bytes as Raft log requests. The regular tests call it too.

use bytes::{BufMut, Bytes, BytesMut};
use detcd_core::command::Command;

use super::entry::decode;

/// Field 1 of a request, the legacy request ID. Prepending it gives every payload a header.
const LEGACY_ID_FIELD: [u8; 2] = [0x08, 0x01];

/// Returns the first byte and the commands that follow it. Each payload has a two-byte big-endian length prefix.
/// Payloads that fail to decode are skipped.
#[must_use]
pub fn commands(input: &[u8]) -> (u8, Vec<Command>) {
    let (first, mut rest) = input.split_first().map_or((0, input), |(first, rest)| (*first, rest));
    let mut commands = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk() {
        let (payload, tail) = tail.split_at(usize::from(u16::from_be_bytes(*length)).min(tail.len()));
        rest = tail;
        commands.extend(decode([&LEGACY_ID_FIELD, payload].concat().into()).map(|request| request.command));
    }
    (first, commands)
}

/// Builds a fuzz input from payloads of less than 64 KiB each.
#[must_use]
pub fn input(first: u8, payloads: &[Bytes]) -> Bytes {
    let mut input = BytesMut::new();
    input.put_u8(first);
    for payload in payloads {
        input.put_u16(u16::try_from(payload.len()).expect("payload is under 64 KiB"));
        input.put_slice(payload);
    }
    input.freeze()
}

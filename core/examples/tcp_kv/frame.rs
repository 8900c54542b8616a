//! The framing of files and sockets: the length, its checksum, the body's checksum, and a body in postcard's format.

use std::io::{self, Read, Write};

use crc32c::crc32c;
use serde::Serialize;
use serde::de::DeserializeOwned;

const BYTES_MAX: usize = 16 << 20;

pub(crate) fn write(mut writer: impl Write, value: &impl Serialize) -> io::Result<()> {
    let body = postcard::to_vec(value).map_err(io::Error::other)?;
    if BYTES_MAX < body.len() {
        return Err(io::Error::other("frame too large"));
    }
    let length = body.len() as u32;
    let header = [length, crc32c(&length.to_le_bytes()), crc32c(&body)].map(u32::to_le_bytes);
    writer.write_all(&[header.as_flattened(), &body].concat())
}

/// An incomplete frame is `UnexpectedEof`. The length has its own checksum, so that corruption cannot look like that.
pub(crate) fn read<T: DeserializeOwned>(mut reader: impl Read) -> io::Result<T> {
    let mut header = [[0; 4]; 3];
    reader.read_exact(header.as_flattened_mut())?;
    let [length, length_checksum, body_checksum] = header.map(u32::from_le_bytes);
    if crc32c(&header[0]) != length_checksum || BYTES_MAX < length as usize {
        return Err(io::Error::other("corrupt frame header"));
    }
    let mut body = vec![0; length as usize];
    reader.read_exact(&mut body)?;
    if crc32c(&body) != body_checksum {
        return Err(io::Error::other("corrupt frame body"));
    }
    postcard::from_bytes(&body).map_err(io::Error::other)
}

//! The parts of HTTP/2 frames and HPACK blocks (RFC 9113 and 7541) that are inspected before h2 reads them.

use httlib_huffman::DecoderSpeed;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const FRAME_HEAD_BYTES: usize = 9;
/// The default `SETTINGS_MAX_FRAME_SIZE`. h2 closes the connection on a larger frame.
pub(super) const FRAME_BYTES_MAX: usize = 16 << 10;
pub(super) const HEADERS: u8 = 1;
pub(super) const PADDED: u8 = 0x8;
pub(super) const PRIORITY: u8 = 0x20;
pub(super) const PRIORITY_BYTES: usize = 5;
pub(super) const HUFFMAN: u8 = 0x80;
/// Marks a literal field that is added to the dynamic table.
pub(super) const INDEXING: u8 = 0x40;

#[cfg(test)]
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The prefix of a Huffman-coded string (RFC 7541, sections 5.1 and 5.2).
pub(super) fn huffman_length(length: usize) -> Vec<u8> {
    let mut bytes = vec![HUFFMAN | length.min(0x7f) as u8];
    if let Some(mut rest) = length.checked_sub(0x7f) {
        while 0x80 <= rest {
            bytes.push(0x80 | rest as u8);
            rest >>= 7;
        }
        bytes.push(rest as u8);
    }
    bytes
}

/// A cursor in an HPACK block.
pub(super) struct Block<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) position: usize,
}

impl<'a> Block<'a> {
    /// The block of a HEADERS frame. Positions count from the start of the frame.
    pub(super) fn of(frame: &'a [u8]) -> Option<Self> {
        let flags = frame[4];
        let mut start = FRAME_HEAD_BYTES;
        let mut end = frame.len();
        if flags & PADDED != 0 {
            end = end.checked_sub(usize::from(*frame.get(start)?))?;
            start += 1;
        }
        if flags & PRIORITY != 0 {
            start += PRIORITY_BYTES;
        }
        Some(Self { bytes: &frame[..end], position: start })
    }

    fn byte(&mut self) -> Option<u8> {
        self.position += 1;
        self.bytes.get(self.position - 1).copied()
    }

    /// At most 21 bits, which is more than a frame can need.
    pub(super) fn integer(&mut self, mask: u8) -> Option<usize> {
        let mut value = usize::from(self.byte()? & mask);
        if value < usize::from(mask) {
            return Some(value);
        }
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    pub(super) fn string(&mut self) -> Option<Vec<u8>> {
        let is_huffman = self.bytes.get(self.position)? & HUFFMAN != 0;
        let length = self.integer(0x7f)?;
        let encoded = self.bytes.get(self.position..self.position + length)?;
        self.position += length;
        if !is_huffman {
            return Some(encoded.to_vec());
        }
        let mut decoded = Vec::new();
        httlib_huffman::decode(encoded, &mut decoded, DecoderSpeed::FourBits).ok().map(|()| decoded)
    }
}

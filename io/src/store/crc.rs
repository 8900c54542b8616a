//! Computes a CRC-32C over many short inputs.

/// The buffer size. The three-way parallel hardware implementation starts at this input length.
const BUFFER_BYTES: usize = 24 * 1024;

/// An incremental CRC-32C. Short inputs are buffered, because long inputs are processed several times faster.
pub(crate) struct Crc32c {
    crc: u32,
    buffer: Vec<u8>,
}

impl Crc32c {
    /// Starts a checksum with `chunk`.
    pub(crate) fn of(chunk: &[u8]) -> Self {
        Self { crc: crc32c::crc32c(chunk), buffer: Vec::new() }
    }

    /// Appends `chunk`.
    pub(crate) fn add(&mut self, chunk: &[u8]) {
        if BUFFER_BYTES < self.buffer.len() + chunk.len() {
            self.flush();
        }
        if BUFFER_BYTES < chunk.len() {
            self.crc = crc32c::crc32c_append(self.crc, chunk);
        } else {
            self.buffer.extend_from_slice(chunk);
        }
    }

    /// The checksum of all input so far.
    pub(crate) fn crc(&mut self) -> u32 {
        self.flush();
        self.crc
    }

    fn flush(&mut self) {
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        self.buffer.clear();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn buffered_crc_matches_one_shot_crc(lengths in proptest::collection::vec(prop_oneof![0..40_usize, 0..2 * BUFFER_BYTES, Just(BUFFER_BYTES)], 0..12)) {
            let chunks: Vec<Vec<u8>> = lengths.iter().zip(0_usize..).map(|(len, at)| (0..*len).map(|byte| (byte * 7 + at) as u8).collect()).collect();
            let mut sum = Crc32c::of(b"key");
            for (count, chunk) in chunks.iter().enumerate() {
                sum.add(chunk);
                if count == 5 {
                    prop_assert_eq!(sum.crc(), crc32c::crc32c_append(crc32c::crc32c(b"key"), &chunks[..=count].concat()));
                }
            }
            prop_assert_eq!(sum.crc(), crc32c::crc32c_append(crc32c::crc32c(b"key"), &chunks.concat()));
        }
    }
}

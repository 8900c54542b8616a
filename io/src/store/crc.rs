//! Computes a CRC-32C over many short inputs.

/// The buffer size. The three-way parallel hardware implementation starts at this input length.
const GATHERED: usize = 24 * 1024;

/// An incremental CRC-32C. Short inputs are buffered, because long inputs are processed several times faster.
pub(crate) struct Crc32c {
    crc: u32,
    gathered: Vec<u8>,
}

impl Crc32c {
    /// Starts a checksum with `piece`.
    pub(crate) fn of(piece: &[u8]) -> Self {
        Self { crc: crc32c::crc32c(piece), gathered: Vec::new() }
    }

    /// Appends `piece`.
    pub(crate) fn add(&mut self, piece: &[u8]) {
        if GATHERED < self.gathered.len() + piece.len() {
            self.take_gathered();
        }
        if GATHERED < piece.len() {
            self.crc = crc32c::crc32c_append(self.crc, piece);
        } else {
            self.gathered.extend_from_slice(piece);
        }
    }

    /// The checksum of all input so far.
    pub(crate) fn crc(&mut self) -> u32 {
        self.take_gathered();
        self.crc
    }

    fn take_gathered(&mut self) {
        self.crc = crc32c::crc32c_append(self.crc, &self.gathered);
        self.gathered.clear();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pieces_add_up_to_the_whole(lengths in proptest::collection::vec(prop_oneof![0..40_usize, 0..2 * GATHERED, Just(GATHERED)], 0..12)) {
            let pieces: Vec<Vec<u8>> = lengths.iter().zip(0_usize..).map(|(len, at)| (0..*len).map(|byte| (byte * 7 + at) as u8).collect()).collect();
            let mut sum = Crc32c::of(b"key");
            for (count, piece) in pieces.iter().enumerate() {
                sum.add(piece);
                if count == 5 {
                    prop_assert_eq!(sum.crc(), crc32c::crc32c_append(crc32c::crc32c(b"key"), &pieces[..=count].concat()));
                }
            }
            prop_assert_eq!(sum.crc(), crc32c::crc32c_append(crc32c::crc32c(b"key"), &pieces.concat()));
        }
    }
}

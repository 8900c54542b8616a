//! Verifies the integrity of a backup. `snapshot save` appends the SHA-256 of the preceding bytes.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use detcd_io::fault::Fault;
use sha2::{Digest as _, Sha256};

use crate::offline::{ToolError, refused};
use crate::text::eprint_line;

const DIGEST_BYTES: usize = 32;
/// The size of every database file is a multiple of this.
const SECTOR_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 256 << 10;

/// The expected SHA-256 digest of the first `bytes` bytes of a file.
pub(super) struct Checksum {
    bytes: u64,
    digest: [u8; DIGEST_BYTES],
}

/// Reads the checksum from the end of a file.
pub(super) fn read_trailer(path: &Path) -> Result<Checksum, ToolError> {
    let file = File::open(path).map_err(Fault::disk("open", path))?;
    let size = file.metadata().map_err(Fault::disk("read", path))?.len();
    if size % SECTOR_BYTES != DIGEST_BYTES as u64 {
        let cause = "snapshot missing hash but --skip-hash-check=false: the file is truncated or was copied from a data directory; pass --skip-hash-check only in the latter case";
        return Err(refused(path, cause.to_owned()));
    }
    let mut checksum = Checksum { bytes: size - DIGEST_BYTES as u64, digest: [0; DIGEST_BYTES] };
    file.read_exact_at(&mut checksum.digest, checksum.bytes).map_err(Fault::disk("read", path))?;
    Ok(checksum)
}

/// Appends the checksum to a database file.
pub(super) fn append(path: &Path) -> io::Result<()> {
    append_to(&File::options().read(true).write(true).open(path)?)
}

/// Appends the checksum to an open database file, whose read position must be at its start.
pub(super) fn append_to(file: &File) -> io::Result<()> {
    let checksum = Checksum::of(file)?;
    file.write_all_at(&checksum.digest, checksum.bytes)
}

/// Warns about a checksum mismatch, for read-only commands, which continue as etcdutl's do. A file without a checksum
/// is accepted.
pub(super) fn warn_if_corrupt(path: &Path) {
    if let Ok(Err(error)) = read_trailer(path).map(|checksum| checksum.verify(path)) {
        eprint_line(format!("Warning: {error}"));
    }
}

impl Checksum {
    /// Hashes everything that `source` yields.
    fn of(source: impl Read) -> io::Result<Self> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, source);
        let (mut hasher, mut bytes) = (Sha256::new(), 0);
        loop {
            let chunk = match reader.fill_buf() {
                Ok([]) => return Ok(Self { bytes, digest: hasher.finalize().into() }),
                Ok(chunk) => chunk,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            hasher.update(chunk);
            let length = chunk.len();
            reader.consume(length);
            bytes += length as u64;
        }
    }

    /// Hashes the whole file and compares the digests.
    pub(super) fn verify(&self, path: &Path) -> Result<(), ToolError> {
        let file = File::open(path).map_err(Fault::disk("open", path))?;
        let actual = Self::of(file.take(self.bytes)).map_err(Fault::disk("read", path))?;
        if actual.digest == self.digest {
            return Ok(());
        }
        Err(ToolError::Checksum { path: path.to_owned(), expected: self.hex(), found: actual.hex() })
    }

    /// The digest as `sha256sum` prints it.
    fn hex(&self) -> String {
        self.digest.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

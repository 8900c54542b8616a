//! Appends campaign results to a ledger file (`--ledger FILE`), one line each: commit, kind, seeds and verdict.
//!
//! The ledger describes the unmodified product, so campaigns with a mutant or with overrides are not recorded (`cli.rs`
//! rejects both).

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

const HEADER: &str = "commit\tkind\tseeds\tverdict";

/// The result of one campaign.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) commit: &'a str,
    pub(crate) kind: &'a str,
    pub(crate) first_seed: u64,
    pub(crate) count: u64,
    /// The seeds that violated an invariant, in ascending order.
    pub(crate) failed: &'a [u64],
}

/// Opens a ledger. Called before the campaign, so that a bad path does not fail only after hours of work.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

impl Entry<'_> {
    /// Appends the entry, preceded by the header if the file is empty.
    pub(crate) fn write(&self, ledger: &mut File) -> io::Result<()> {
        let header = if ledger.metadata()?.len() == 0 { format!("{HEADER}\n") } else { String::new() };
        ledger.write_all(format!("{header}{}\n", self.line()).as_bytes())
    }

    fn line(&self) -> String {
        let Self { commit, kind, first_seed, count, failed } = self;
        let last = first_seed.wrapping_add(count.saturating_sub(1));
        let verdict = match failed {
            [] => format!("{count} passed"),
            [earliest, ..] => format!("{} failed, first {earliest}", failed.len()),
        };
        format!("{commit}\t{kind}\t{first_seed}..={last}\t{verdict}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledger_has_one_header_and_one_line_per_campaign() {
        let path = std::env::temp_dir().join(format!("detcd-ledger-{}", std::process::id()));
        let entry = Entry { commit: "c0ffee", kind: "engine", first_seed: 7, count: 20, failed: &[] };
        for failed in [&[][..], &[9, 12][..]] {
            Entry { failed, ..entry }.write(&mut open(&path).expect("open ledger")).expect("write entry");
        }
        let text = std::fs::read_to_string(&path).expect("read ledger");
        std::fs::remove_file(&path).expect("remove ledger");
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines, [HEADER, "c0ffee\tengine\t7..=26\t20 passed", "c0ffee\tengine\t7..=26\t2 failed, first 9"]);
    }

    #[test]
    fn opening_unwritable_ledger_fails() {
        assert!(open(Path::new("/proc/nope")).is_err());
    }
}

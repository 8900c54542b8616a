//! Keeps the most recent log lines in memory for `detcdctl diagnose`.

use std::collections::VecDeque;

/// About 2,000 lines.
const BYTES_MAX: usize = 512 << 10;

#[derive(Default)]
pub(super) struct RecentLines {
    lines: VecDeque<Box<str>>,
    bytes: usize,
}

impl RecentLines {
    pub(super) fn push(&mut self, line: &str) {
        self.bytes += line.len();
        self.lines.push_back(line.into());
        while let Some(oldest) = self.lines.pop_front_if(|_| BYTES_MAX < self.bytes) {
            self.bytes -= oldest.len();
        }
    }

    pub(super) fn text(&self) -> String {
        self.lines.iter().map(|line| &**line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_lines_are_evicted_first() {
        let (mut recent, half) = (RecentLines::default(), |letter: &str| letter.repeat(BYTES_MAX / 2));
        for letter in ["a", "b", "c"] {
            recent.push(&half(letter));
        }
        assert!(recent.text() == half("b") + &half("c"));
    }
}

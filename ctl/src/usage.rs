//! The `top` report of storage use and writes, for a live cluster or a file.
//!
//! All keys are held in memory, but no values.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::{Args, value_parser};
use detcd_core::mvcc::key_range::KeyRange;

use crate::command_line::RawArg;
use crate::failure::Outcome;
use crate::output::json::{self, Object};
use crate::output::screen::Screen;
use crate::output::{Printer, table};
use crate::text;

/// The terminal columns reserved for a number and its separator.
const NUMBER_COLUMN_WIDTH: usize = 11;

#[derive(Args, Debug)]
pub(crate) struct UsageOptions {
    /// Includes only keys with this prefix.
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: RawArg,
    /// Number of path segments after the prefix to group keys by. Defaults to 2, or to 1 with a prefix; Kubernetes keys
    /// are grouped by resource.
    #[arg(long, value_parser = value_parser!(u8).range(1..))]
    depth: Option<u8>,
    /// Maximum number of rows per table; 0 means no limit.
    #[arg(long, default_value_t = 10)]
    limit: usize,
}

/// The count and size of live keys, and the count and size of writes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) writes: u64,
    pub(crate) written: u64,
}

#[derive(Default)]
pub(crate) struct Usage {
    /// The totals and the lease ID of each key.
    keys: BTreeMap<Box<[u8]>, (Totals, i64)>,
}

/// One table of the report. Each row has numeric columns followed by a name.
pub(crate) struct Section {
    /// The section's key in JSON output.
    pub(crate) name: &'static str,
    pub(crate) header: &'static [&'static str],
    pub(crate) rows: Vec<(Vec<u64>, String)>,
}

impl Totals {
    pub(crate) fn json(self) -> Object {
        let object = Object::default().with("keys", self.keys).with("size", self.bytes);
        object.with("writes", self.writes).with("written", self.written)
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            writes: self.writes + other.writes,
            written: self.written + other.written,
        }
    }
}

impl Usage {
    /// Records a put, or a delete if `value` is `None`.
    pub(crate) fn on_write(&mut self, key: &[u8], value: Option<&[u8]>, lease: i64) {
        let (totals, key_lease) = self.keys.entry(key.into()).or_default();
        let bytes = (key.len() + value.unwrap_or_default().len()) as u64;
        (totals.keys, totals.bytes, *key_lease) = if value.is_some() { (1, bytes, lease) } else { (0, 0, *key_lease) };
        totals.writes += 1;
        totals.written += bytes;
    }

    pub(crate) fn reset_writes(&mut self) {
        self.keys.retain(|_, (totals, _)| {
            (totals.writes, totals.written) = (0, 0);
            totals.keys > 0
        });
    }

    /// Returns a copy with only the keys that were written.
    pub(crate) fn changed(&self) -> Self {
        let changed = self.keys.iter().filter(|(_, (totals, _))| totals.writes > 0);
        Self { keys: changed.map(|(key, entry)| (key.clone(), *entry)).collect() }
    }

    pub(crate) fn totals(&self, range: &KeyRange) -> Totals {
        let in_range = range.bounds(None).into_iter().flat_map(|bounds| self.keys.range::<[u8], _>(bounds));
        in_range.fold(Totals::default(), |sum, (_, (totals, _))| sum.plus(*totals))
    }

    pub(crate) fn sections(&self, options: &UsageOptions) -> Vec<Section> {
        let (mut prefixes, mut leases) = (BTreeMap::<&[u8], Totals>::new(), BTreeMap::<i64, Totals>::new());
        for (key, (totals, lease)) in &self.keys {
            for sum in [prefixes.entry(options.group(key)).or_default(), leases.entry(*lease).or_default()] {
                *sum = sum.plus(*totals);
            }
        }
        leases.remove(&0);
        let keys = || self.keys.iter().map(|(key, (totals, _))| (&**key, *totals));
        let row = |sum: Totals, name| (vec![sum.keys, sum.bytes, sum.writes, sum.written], name);
        let prefixes = options.top_rows(prefixes, |(_, sum)| sum.bytes.max(sum.written));
        let prefixes = prefixes.map(|(prefix, sum)| row(sum, text::one_line(prefix) + "*")).collect();
        let leases = options.top_rows(leases, |(_, sum)| (sum.writes, sum.bytes));
        let leases = leases.map(|(id, sum)| row(sum, text::lease(id))).collect();
        let largest = options.top_rows(keys().filter(|(_, sum)| sum.keys > 0), |(_, sum)| sum.bytes);
        let largest = largest.map(|(key, sum)| (vec![sum.bytes], text::one_line(key))).collect();
        let busiest = options.top_rows(keys().filter(|(_, sum)| sum.writes > 0), |(_, sum)| (sum.writes, sum.written));
        let busiest = busiest.map(|(key, sum)| (vec![sum.writes, sum.written], text::one_line(key))).collect();
        vec![
            Section { name: "prefixes", header: &["keys", "size", "writes", "written", "prefix"], rows: prefixes },
            Section { name: "largest_keys", header: &["size", "largest key"], rows: largest },
            Section { name: "busiest_keys", header: &["writes", "written", "busiest key"], rows: busiest },
            Section { name: "leases", header: &["keys", "size", "writes", "written", "lease"], rows: leases },
        ]
    }
}

impl UsageOptions {
    /// Sorts rows by descending weight and keeps the first `--limit`.
    pub(crate) fn top_rows<T, W: Ord>(
        &self,
        rows: impl IntoIterator<Item = T>,
        weight: fn(&T) -> W,
    ) -> std::vec::IntoIter<T> {
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_key(|row| Reverse(weight(row)));
        if self.limit > 0 {
            rows.truncate(self.limit);
        }
        rows.into_iter()
    }

    fn group<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let prefix_len = self.prefix.0.len().min(key.len());
        let second = key.strip_prefix(b"/registry/").and_then(|rest| rest.split(|byte| *byte == b'/').next());
        // Custom resources are nested under their API group, which is a domain name.
        let default_depth =
            if prefix_len > 0 { 1 } else { 2 + u8::from(second.is_some_and(|part| part.contains(&b'.'))) };
        let ends = (prefix_len + 1..key.len()).filter(|index| key[*index] == b'/');
        &key[..ends.take(self.depth.unwrap_or(default_depth).into()).last().map_or(prefix_len, |slash| slash + 1)]
    }
}

impl Section {
    fn cells(&self) -> Vec<Vec<String>> {
        let cell = |(value, header): (&u64, &&str)| match *header {
            "size" | "written" | "sent" => text::size(*value),
            _ => value.to_string(),
        };
        self.rows
            .iter()
            .map(|(values, name)| values.iter().zip(self.header).map(cell).chain([name.clone()]).collect())
            .collect()
    }

    fn json(&self) -> String {
        json::array(self.rows.iter().map(|(values, name)| {
            let object = Object::default().with_text("name", name);
            values.iter().zip(self.header).fold(object, |row, (value, header)| row.with(header, value))
        }))
    }
}

/// Prints a report, truncated to `screen` if there is one. `summary` is its first lines, and `summary_json` holds the
/// same data as JSON.
pub(crate) fn print(
    printer: Printer,
    summary: &str,
    summary_json: Object,
    sections: &[Section],
    screen: Option<Screen>,
) -> Outcome {
    let render = |draw: fn(&[&str], &[Vec<String>]) -> String| {
        let non_empty = sections.iter().filter(|section| !section.rows.is_empty());
        let mut tables: Vec<_> = non_empty.map(|section| (section.header, section.cells())).collect();
        if let Some(terminal) = Screen::of_stdout().filter(|_| printer.is_terminal) {
            for row in tables.iter_mut().flat_map(|(_, cells)| cells) {
                let (name, numbers) = row.split_last_mut().expect("a row ends with its name");
                *name = terminal.shorten(name, 4 + NUMBER_COLUMN_WIDTH * numbers.len());
            }
        }
        let with_rows = |rows_max: usize| {
            let rendered = tables.iter().map(|(header, cells)| draw(header, &cells[..rows_max.min(cells.len())]));
            rendered.fold(format!("{summary}\n"), |text, table| text + "\n" + &table)
        };
        let Some(screen) = screen else { return with_rows(usize::MAX) };
        // Shorten the longest tables first. Drop the last tables only if one row each does not fit.
        let fitted = (2..screen.rows).rev().map(with_rows).find(|text| screen.truncate(text) == *text);
        fitted.unwrap_or_else(|| screen.truncate(&with_rows(1)))
    };
    printer
        .output()
        .simple(|lines| lines.line(render(table::bare).trim_end()))
        .table(|| render(table::boxed))
        .json(|| {
            sections.iter().fold(summary_json, |object, section| object.with(section.name, section.json())).to_string()
        })
        .print()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_grouped_by_path_and_kubernetes_keys_by_resource() {
        for (prefix, depth, key, group) in [
            ("", None, "/registry/pods/default/web", "/registry/pods/"),
            ("", None, "/registry/cilium.io/ciliumnodes/a", "/registry/cilium.io/ciliumnodes/"),
            ("", Some(1), "/registry/pods/default/web", "/registry/"),
            ("/registry/pods", None, "/registry/pods/default/web", "/registry/pods/default/"),
            ("", None, "a/b", "a/"),
            ("", None, "flat", ""),
        ] {
            let options = UsageOptions { prefix: RawArg(prefix.into()), depth, limit: 0 };
            assert_eq!(options.group(key.as_bytes()), group.as_bytes(), "{key}");
        }
    }
}

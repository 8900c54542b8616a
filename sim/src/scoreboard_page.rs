//! Parses and renders the scoreboard page.
//!
//! The page has four tables. A search rewrites one and leaves the others unchanged. Builds without mutants compile this
//! module only for its tests.

use std::collections::BTreeMap;

use crate::options::Kind;

/// Placeholder for a row whose commit is unknown.
pub(crate) const UNKNOWN: &str = "-";
/// Number of cells per row.
const CELLS: usize = 6;

/// The scoreboard page: the parsed table being updated, and the other sections verbatim.
pub(crate) struct ScoreboardPage {
    /// The text before the first heading, then the text under each of [`HEADINGS`].
    parts: [String; 4],
    /// Rows by mutant name.
    pub(crate) rows: BTreeMap<String, String>,
    /// The text after the table.
    notes: String,
}

/// The index of the section that holds a kind's table.
const fn part_of(kind: Kind) -> usize {
    match kind {
        Kind::Engine | Kind::Server => 0,
        Kind::Cluster => 1,
        Kind::Users => 2,
        Kind::Services => 3,
    }
}

impl ScoreboardPage {
    pub(crate) fn read(page: &str, kind: Kind) -> Self {
        let [clusters, users, locks] = HEADINGS;
        let (rest, with_locks) = page.split_once(locks).unwrap_or((page, ""));
        let (rest, with_users) = rest.split_once(users).unwrap_or((rest, ""));
        let (alone, together) = rest.split_once(clusters).unwrap_or((rest, ""));
        let parts = [alone, together, with_users, with_locks];
        let mine = parts[part_of(kind)];
        let name =
            |row: &str| row.strip_prefix("| `").and_then(|row| row.split_once('`')).map(|(name, _)| name.to_owned());
        let rows = mine.lines().filter_map(|row| Some((name(row)?, whole(row)))).collect();
        let lines: Vec<&str> = mine.lines().collect();
        let behind = lines.iter().rposition(|line| line.starts_with('|')).map_or(lines.len(), |last| last + 1);
        let notes = lines[behind..].join("\n").trim().to_owned();
        Self { parts: parts.map(|part| part.trim().to_owned()), rows, notes }
    }

    /// Renders the page with the rows of these mutants, in this order.
    pub(crate) fn page(&self, kind: Kind, hunted: &[String]) -> String {
        let rows = hunted.iter().filter_map(|name| self.rows.get(name));
        let rows: String = rows.map(|row| format!("{row}\n")).collect();
        let own = part_of(kind);
        let mut parts = self.parts.clone();
        parts[own] = format!("{}{rows}\n{}", HEADS[own], self.notes).trim().to_owned();
        let [mut page, rest @ ..] = parts;
        if page.is_empty() {
            HEADS[0].trim().clone_into(&mut page);
        }
        for (heading, part) in HEADINGS.iter().zip(rest).filter(|(_, part)| !part.is_empty()) {
            page = format!("{page}\n\n{heading}\n{part}");
        }
        page + "\n"
    }
}

/// The headings of all tables but the first.
const HEADINGS: [&str; 3] = ["## Between members\n", "## Of rights\n", "## Of locks\n"];
/// The introduction and header row of each table.
const HEADS: [&str; 4] = [HEAD, CLUSTERS_HEAD, USERS_HEAD, LOCKS_HEAD];

const HEAD: &str = "# Scoreboard: known bugs and what finds them

Written by `make mutants`. Each bug is put into the member, and engine runs of the simulator look for it, five times from different seeds on. *Seeds* is how many runs that took: the median, and the
range. *Virtual time* is the median of their length together. *Commit* is the one at which the bug was looked for last.

| Bug | What it is | Seeds | Oracle | Virtual time | Commit |
|---|---|---|---|---|---|
";

const CLUSTERS_HEAD: &str = "
The same, looked for by cluster runs (`make mutants KIND=cluster`).

| Bug | What it is | Seeds | Oracle | Virtual time | Commit |
|---|---|---|---|---|---|
";

const USERS_HEAD: &str = "
The same, looked for by runs with authentication (`make mutants KIND=users`).

| Bug | What it is | Seeds | Oracle | Virtual time | Commit |
|---|---|---|---|---|---|
";

const LOCKS_HEAD: &str = "
The same, looked for by runs with clients that take locks (`make mutants KIND=services`).

| Bug | What it is | Seeds | Oracle | Virtual time | Commit |
|---|---|---|---|---|---|
";

/// Adds the commit cell to a row in the old format, which had none.
fn whole(row: &str) -> String {
    let is_older = row.matches('|').count() == CELLS;
    if is_older { format!("{row} {UNKNOWN} |") } else { row.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLDER: &str = "| `Second` | a bug | 1 (1 to 2) | Watch | 3 s |";

    #[test]
    fn rows_from_before_they_had_a_commit_stay() {
        let [clusters, users, _] = HEADINGS;
        let page = format!("# Scoreboard\n\n| Bug |\n|---|\n{OLDER}\n\nA note.\n\n{clusters}\n{OLDER}\n");
        let mut board = ScoreboardPage::read(&page, Kind::Engine);
        let hunted = "| `First` | a bug | not found in 9, 5 times of 5 | |  | c0ffee |".to_owned();
        board.rows.insert("First".to_owned(), hunted.clone());
        let page = board.page(Kind::Engine, &["First".to_owned(), "Second".to_owned()]);
        let (mine, other) = page.split_once(clusters).expect("both tables");
        assert!(mine.contains(&format!("|\n{hunted}\n{OLDER} - |\n\nA note.\n")), "{mine}");
        assert_eq!(other.trim(), OLDER, "the other table stays as it is");
        // The rendered page round-trips.
        let again =
            ScoreboardPage::read(&page, Kind::Engine).page(Kind::Engine, &["First".to_owned(), "Second".to_owned()]);
        assert_eq!(again, page);
        let mut board = ScoreboardPage::read(&page, Kind::Users);
        board.rows.insert("Third".to_owned(), OLDER.replace("Second", "Third"));
        let three = board.page(Kind::Users, &["Third".to_owned()]);
        let (before, with_users) = three.split_once(users).expect("a third table");
        assert_eq!((before.trim(), with_users.contains("`Third`")), (page.trim(), true));
    }

    #[test]
    fn every_row_has_the_cells_of_its_head() {
        for head in HEADS {
            let lines: Vec<&str> = head.lines().filter(|line| line.starts_with('|')).collect();
            assert!(lines.iter().all(|line| line.matches('|').count() == CELLS + 1), "{lines:?}");
        }
        assert_eq!(whole(OLDER).matches('|').count(), CELLS + 1);
    }
}

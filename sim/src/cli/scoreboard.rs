//! Measures how many seeds it takes to detect each mutant, for `docs/internals/scoreboard.md`. Built only with
//! `--cfg mutants`.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Mutex;

use crate::cli::args::Arguments;
use crate::cli::command::{for_each_seed_in_parallel, print_line};
use crate::cli::failures::cannot_write;
use crate::cli::scoreboard_page::{ScoreboardPage, UNKNOWN_COMMIT};
use crate::mutants::{self, Mutant, mutants_for};
use crate::record::TraceOutput;
use crate::run::run;
use crate::scenario::options::{Kind, Options};

/// Number of seeds after which a mutant counts as not found.
const SEEDS_MAX: u64 = 2_000;

/// Default number of searches per mutant, and the distance between their first seeds.
const SEARCHES: u64 = 5;
const SEARCH_SEED_STRIDE: u64 = 1_000_000;

/// The cost of detecting a mutant in one search.
struct Detection {
    seeds: u64,
    invariant: String,
}

/// The results of all searches for one mutant.
struct SearchResults {
    detections: Vec<Detection>,
    /// Maximum number of seeds per search.
    seeds_max: u64,
    searches: u64,
}

impl SearchResults {
    fn run(mutant: Mutant, kind: Kind, first: u64, seeds_max: u64, searches: u64, jobs: u64) -> Self {
        let first_seeds = (0..searches).map(|index| first.wrapping_add(index * SEARCH_SEED_STRIDE));
        let detections = first_seeds.filter_map(|first| search(mutant, kind, first, seeds_max, jobs)).collect();
        Self { detections, seeds_max, searches }
    }

    /// Whether every search detected the mutant.
    fn is_always_detected(&self) -> bool {
        self.detections.len() as u64 == self.searches
    }

    /// Formats the table cells: seeds (median, minimum and maximum) and the detecting oracles.
    fn row(&self) -> String {
        let Self { ref detections, seeds_max, searches } = *self;
        let missed = searches - detections.len() as u64;
        if detections.is_empty() || searches / 2 < missed {
            return format!("not found in {seeds_max}, {missed} times of {searches} | ");
        }
        let mut seeds: Vec<u64> = detections.iter().map(|detection| detection.seeds).collect();
        seeds.sort_unstable();
        // Searches that found nothing count as longer than all others.
        let median = (searches as usize - 1) / 2;
        let maximum = if missed > 0 { format!("not in {seeds_max}") } else { seeds[seeds.len() - 1].to_string() };
        let mut invariants: Vec<(usize, &str)> = Vec::new();
        for Detection { invariant, .. } in detections {
            match invariants.iter_mut().find(|(_, existing)| existing == invariant) {
                Some((occurrences, _)) => *occurrences += 1,
                None => invariants.push((1, invariant)),
            }
        }
        invariants.sort_by_key(|(occurrences, _)| std::cmp::Reverse(*occurrences));
        let invariants: Vec<&str> = invariants.into_iter().map(|(_, invariant)| invariant).collect();
        let range = if searches == 1 { String::new() } else { format!(" ({} to {maximum})", seeds[0]) };
        format!("{}{range} | {}", seeds[median], invariants.join(", "))
    }
}

/// Searches for every mutant, or only the selected one, from the first seed and up to the seed limit. Rewrites the
/// table after each mutant and keeps the rows of mutants that were not searched.
pub(crate) fn score(args: &Arguments, scoreboard: &Path) -> io::Result<bool> {
    // Runs with a mutant are expected to panic.
    std::panic::set_hook(Box::new(|_| {}));
    let kind = args.spec.kind;
    let count = if args.count <= 1 { SEEDS_MAX } else { args.count };
    let commit = if args.spec.commit.is_empty() { UNKNOWN_COMMIT } else { &args.spec.commit };
    let only = args.spec.mutant.as_ref().map(|(mutant, _)| *mutant);
    let mut board = ScoreboardPage::parse(&read_existing(scoreboard).map_err(cannot_write(scoreboard))?);
    let (mut found, mut missed) = (0, 0);
    for (mutant, description) in mutants_for(kind).iter().filter(|(mutant, _)| only.is_none_or(|only| only == *mutant))
    {
        let results = SearchResults::run(*mutant, kind, args.seed, count, args.searches.unwrap_or(SEARCHES), args.jobs);
        missed += u64::from(!results.is_always_detected());
        found += u64::from(results.is_always_detected());
        let row = format!("| `{}` | {description} | {} | {commit} |", mutant.name(), results.row());
        print_line(&row);
        board.insert(kind, row);
        std::fs::write(scoreboard, board.render(|kind| mutants::names(Some(kind))))
            .map_err(cannot_write(scoreboard))?;
    }
    print_line(&format!("{found} found, {missed} missed"));
    Ok(missed == 0)
}

/// Reads the current page. Opens it for writing too, so that an unwritable file fails before the first search.
fn read_existing(scoreboard: &Path) -> io::Result<String> {
    let mut file = File::options().read(true).append(true).create(true).open(scoreboard)?;
    let mut page = String::new();
    file.read_to_string(&mut page)?;
    Ok(page)
}

/// Runs seeds in order until one violates an invariant.
fn search(mutant: Mutant, kind: Kind, first: u64, count: u64, jobs: u64) -> Option<Detection> {
    let best: Mutex<Option<(u64, String)>> = Mutex::default();
    for_each_seed_in_parallel(jobs, first, count, &|seed| {
        let verdict = run(&Options::draw(kind, seed), Some(mutant), TraceOutput::Discard);
        let mut best = best.lock().expect("search lock poisoned");
        if let Some(violation) = verdict.violation
            && best.as_ref().is_none_or(|(earlier, _)| seed < *earlier)
        {
            *best = Some((seed, violation.invariant.to_string()));
        }
        best.is_none()
    });
    let (seed, invariant) = best.into_inner().expect("search lock poisoned")?;
    Some(Detection { seeds: seed.wrapping_sub(first) + 1, invariant })
}

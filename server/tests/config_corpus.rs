//! Runs the corpus of the `config` fuzz target, and spliced and mutated variants of it, without a fuzzer.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;

use detcd_server::config::Request;
use detcd_server::config::fuzz::ask;
use detcd_server::flags::table::{FLAGS, Flag, Kind, Support};
use detcd_tests::seeds::seeds;
use proptest::prelude::*;

#[test]
fn the_corpus_keeps_every_promise_and_gets_everywhere() {
    let mut told = Vec::new();
    for (name, bytes) in seeds("config") {
        told.push(match ask(&bytes).result {
            Ok(Request::Start(config)) => format!("{name}: starts {}", config.asked.name),
            Ok(request) => format!("{name}: {request:?}"),
            Err(refused) => format!("{name}: {refused}"),
        });
    }
    let told = told.join("\n");
    for wanted in [
        "member-by-flags: starts a",
        "member-by-variables: starts b",
        "member-by-file: starts c",
        "help: Help",
        "left-over: \"word\" is not a valid flag",
        "flag-over-variable: conflicting environment variable is shadowed",
        "what-is-refused: ",
    ] {
        assert!(told.contains(wanted), "{wanted} is not in\n{told}");
    }
}

/// The dictionary holds tokens that a fuzzer would take long to guess: every flag, the values of enum flags, and a few
/// values that validation rules check for. `WRITE_SEEDS=1` regenerates it.
#[test]
fn the_dictionary_has_every_flag() {
    let mut words: Vec<String> = FLAGS.iter().map(|flag| format!("--{}=", flag.name)).collect();
    for flag in FLAGS {
        if let Kind::OneOf(values) | Kind::SomeOf(values) = flag.kind {
            words.extend(values.iter().map(ToString::to_string));
        }
    }
    let asked_for = [
        "capnslog",
        "console",
        "default,",
        "existing",
        "proxy",
        "stdout",
        "TLS1.2",
        "https://",
        "unix://",
        "127.0.0.1:",
        "[::1]:",
    ];
    words.extend(asked_for.map(ToOwned::to_owned));
    words.sort();
    words.dedup();
    let text: String = words.iter().map(|word| format!("{word:?}\n")).collect();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/dict/config");
    if std::env::var_os("WRITE_SEEDS").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &text).unwrap();
    }
    assert_eq!(fs::read_to_string(&path).unwrap(), text);
}

/// Renders the documentation's flag table from the flag definitions.
fn documented() -> String {
    let mut rows = vec!["| flags | what detcd does with them |".to_owned(), "|---|---|".to_owned()];
    // Flags with the same support status share a row.
    let mut told = Vec::new();
    for flag in FLAGS.iter().filter(|flag| flag.support != Support::Built) {
        if told.contains(&flag.support) {
            continue;
        }
        told.push(flag.support);
        let alike = |other: &&Flag| other.support == flag.support;
        let names: Vec<String> = FLAGS.iter().filter(alike).map(|flag| format!("`--{}`", flag.name)).collect();
        let does = match flag.support {
            Support::Built => unreachable!("filtered"),
            Support::NoEffect(why) => format!("takes every value without effect: {why}"),
        };
        rows.push(format!("| {} | {does} |", names.join(", ")));
    }
    rows.join("\n")
}

/// The documented flag table must match the binary's behaviour. `REWRITE=1` regenerates it.
#[test]
fn the_document_tells_what_becomes_of_each_flag() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/compatibility.md");
    let text = fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once("<!-- flags -->\n").expect("the beginning is marked");
    let (table, after) = rest.split_once("\n<!-- end of flags -->").expect("the end is marked");
    let documented = documented();
    if std::env::var_os("REWRITE").is_some() {
        fs::write(&path, format!("{before}<!-- flags -->\n{documented}\n<!-- end of flags -->{after}")).unwrap();
        return;
    }
    let command = "REWRITE=1 cargo test -p detcd-server --test config_corpus the_document";
    assert_eq!(table, documented, "docs/compatibility.md differs from flags/table.rs; write it again: {command}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    fn lines_of_the_corpus_in_any_mixture_end_well(picks in prop::collection::vec((any::<u16>(), any::<u16>(), any::<u8>()), 1..12)) {
        let seeds = seeds("config");
        let lines: Vec<&[u8]> = seeds.iter().flat_map(|(_, bytes)| bytes.split(|byte| *byte == b'\n')).collect();
        let mut input = Vec::new();
        for (pick, place, byte) in picks {
            let mut line = lines[usize::from(pick) % lines.len()].to_vec();
            // Half of the lines get one byte mutated.
            if place % 2 == 0 && !line.is_empty() {
                let at = usize::from(place / 2) % line.len();
                line[at] = byte;
            }
            input.extend_from_slice(&line);
            input.push(b'\n');
        }
        let _ = ask(&input);
    }
}

//! Checks the project's rules for its source and docs. The allowances are ratchets: they may only decrease.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Functions longer than 70 lines. May only decrease.
const LONG_FUNCTIONS_ALLOWED: usize = 0;
/// Files longer than 600 lines, excluding tests. May only decrease.
const LONG_FILES_ALLOWED: usize = 0;

const PACKAGES: [&str; 8] = ["proto", "core", "io", "sim", "server", "ctl", "bench", "tests"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

fn walk(directory: &Path, paths: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        if path.is_dir() && name != "target" && !name.starts_with('.') {
            walk(&path, paths);
        } else if path.is_file() {
            paths.push(path);
        }
    }
}

/// Every Rust file of a package, with its text.
fn sources(package: &str) -> Vec<(String, String)> {
    let mut paths = Vec::new();
    walk(&root().join(package), &mut paths);
    paths.sort();
    let rust = paths.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "rs"));
    rust.map(|path| {
        let name = path.strip_prefix(root()).unwrap().display().to_string();
        (name, fs::read_to_string(path).unwrap())
    })
    .collect()
}

fn all_sources() -> Vec<(String, String)> {
    PACKAGES.iter().flat_map(|package| sources(package)).collect()
}

fn is_test(name: &str) -> bool {
    name.contains("/tests/") || name.ends_with("tests.rs")
}

/// The part of a file before its inline tests.
fn production(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests {").next().unwrap()
}

#[test]
fn every_file_has_a_module_doc() {
    let undocumented: Vec<_> = all_sources()
        .into_iter()
        .filter(|(_, text)| !text.trim_start().starts_with("//!"))
        .map(|(name, _)| name)
        .collect();
    assert_eq!(undocumented, Vec::<String>::new());
}

#[test]
fn files_have_at_most_600_lines() {
    let long: Vec<_> = all_sources()
        .into_iter()
        .filter(|(name, _)| !is_test(name))
        .map(|(name, text)| (production(&text).lines().count(), name))
        .filter(|(lines, _)| *lines > 600)
        .collect();
    assert_eq!(long.len(), LONG_FILES_ALLOWED, "{long:?}");
}

/// Finds functions of more than 70 lines, counted from the `fn` line to the closing brace at the same indentation.
fn long_functions(name: &str, text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().collect();
    let mut violations = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let trimmed = line.trim_start();
        let indent = line.len() - trimmed.len();
        let is_function = trimmed.starts_with("fn ") || trimmed.contains(" fn ") && !trimmed.starts_with("//");
        if !is_function || trimmed.contains('"') || trimmed.ends_with(';') {
            continue;
        }
        let close = format!("{}}}", " ".repeat(indent));
        if let Some(length) = lines[start..].iter().position(|line| *line == close)
            && length + 1 > 70
        {
            violations.push(format!("{name}:{} ({} lines)", start + 1, length + 1));
        }
    }
    violations
}

#[test]
fn functions_have_at_most_70_lines() {
    let long: Vec<_> = all_sources()
        .iter()
        .filter(|(name, _)| !is_test(name))
        .flat_map(|(name, text)| long_functions(name, production(text)))
        .collect();
    assert_eq!(long.len(), LONG_FUNCTIONS_ALLOWED, "{long:#?}");
}

/// Each entry is a banned string, the packages it is banned in, and the exempt files or folders.
const BANNED: &[(&str, &[&str], &[&str])] = &[
    ("cfg(madsim)", &["proto", "core", "io", "server", "bench", "tests"], &["tests/tests/tidy.rs"]),
    ("spawn_blocking", &["core", "io", "server"], &["server/backup/src/providers.rs"]),
    ("tokio::fs", &["core", "io", "server"], &[]),
    ("thread::spawn", &["core", "io", "server"], &["core/examples/"]),
    (
        "thread::Builder",
        &["core", "io", "server"],
        &[
            "io/src/disk/real.rs",
            "server/src/failpoints/http.rs",
            "server/node/src/member/handle.rs",
            "server/common/src/log/buffered.rs",
            "server/common/src/log/queue.rs",
            "server/common/src/log/rotate.rs",
            "server/node/src/platform/priority.rs",
            "server/node/src/platform/signals.rs",
            "server/node/src/platform/worker_threads.rs",
        ],
    ),
    (
        "runtime::Builder",
        &["core", "io", "server"],
        &["server/node/src/platform/worker_threads.rs", "server/src/failpoints/http.rs"],
    ),
    (
        "tokio::spawn",
        &["server/member", "server/node", "server/services"],
        &["server/services/src/task.rs", "server/node/src/transport/resolver.rs"],
    ),
    ("global_allocator", &["core", "io", "server"], &["server/src/"]),
    ("process::exit", &["core", "io", "server", "sim", "ctl", "bench"], &[]),
    ("HashMap", &["core", "io", "server/proxy"], &[]),
    ("HashSet", &["core", "io"], &[]),
    ("Instant::now", &["core", "server/proxy"], &["core/examples/"]),
    ("SystemTime", &["core", "io"], &["io/src/clock.rs"]),
    ("TcpStream", &["server"], &["server/node/src/transport/sockets.rs"]),
    ("thread_rng", &["core", "io", "server", "sim"], &[]),
    ("rand::random", &["core", "io", "server", "sim"], &[]),
    ("println!", &["core", "io", "server"], &["core/examples/", "server/embed/example/"]),
    ("todo!(", &["core", "io", "server", "sim", "bench", "tests"], &["tests/tests/tidy.rs"]),
    ("unimplemented!(", &["core", "io", "server", "sim", "bench", "tests"], &["tests/tests/tidy.rs"]),
    ("FIXME", &["core", "io", "server", "sim", "bench", "tests"], &["tests/tests/tidy.rs"]),
    ("#[ignore", &["core", "io", "server", "sim", "bench", "tests"], &["tests/tests/tidy.rs"]),
];

#[test]
fn linux_only_calls_are_in_the_platform_module() {
    let calls = "os::linux timerfd eventfd:: ::epoll prctl fallocate( fadvise O_DIRECT F_OFD_ SCHED_ SIGRT SIGPWR MCL_";
    let mut found =
        lines_where(|line| !line.trim_start().starts_with("//") && calls.split(' ').any(|call| line.contains(call)));
    found.retain(|place| !["io/src/platform/linux", "bench/", "tests"].iter().any(|exempt| place.contains(exempt)));
    assert_eq!(found, [""; 0]);
}

#[test]
fn banned_strings_are_absent_from_production_code() {
    let mut violations = Vec::new();
    for (word, packages, exempt) in BANNED {
        for (name, text) in packages.iter().flat_map(|package| sources(package)) {
            let is_violation = |line: &&str| !line.trim_start().starts_with("//") && line.contains(word);
            if !exempt.iter().any(|path| name.starts_with(path))
                && !is_test(&name)
                && production(&text).lines().any(|line| is_violation(&line))
            {
                violations.push(format!("{name}: {word}"));
            }
        }
    }
    assert_eq!(violations, Vec::<String>::new());
}

/// The workspace packages that each package's production code may depend on.
const EDGES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("core", &[]),
    ("io", &["core", "proto"]),
    ("server/backup", &["common", "core", "io"]),
    ("server/common", &["core", "io"]),
    ("server/config", &["common", "core", "io"]),
    ("server/services", &["common", "config", "core", "io", "proto"]),
    ("server/member", &["backup", "config", "core", "io", "services"]),
    ("server/node", &["backup", "common", "config", "core", "io", "member", "proto", "services"]),
    ("server/proxy", &["common", "core", "io", "node", "proto"]),
    ("server/embed", &["common", "config", "core", "io", "member", "node", "proto", "services"]),
    ("server", &["common", "config", "embed", "io", "member", "node", "proxy", "services"]),
    ("sim", &["backup", "config", "core", "io", "member", "proto", "proxy", "services"]),
    ("ctl", &["backup", "common", "config", "core", "io", "proto"]),
    ("tests/launcher", &[]),
    ("bench", &["launcher", "proto"]),
];

/// The names in a manifest's dependency tables, excluding dev and build dependencies.
fn dependencies(package: &str) -> BTreeSet<String> {
    let manifest = fs::read_to_string(root().join(package).join("Cargo.toml")).unwrap_or_default();
    let mut names = BTreeSet::new();
    let mut inside = false;
    for line in manifest.lines() {
        if line.starts_with('[') {
            inside = line.contains("dependencies") && !line.contains("dev-") && !line.contains("build-");
        } else if inside && let Some(name) = line.split(['.', '=', ' ']).next().filter(|name| !name.is_empty()) {
            names.insert(name.to_owned());
        }
    }
    names
}

#[test]
fn packages_have_only_allowed_dependencies() {
    for (package, allowed) in EDGES {
        let allowed: BTreeSet<String> = allowed.iter().map(|name| format!("detcd-{name}")).collect();
        let internal: BTreeSet<String> =
            dependencies(package).into_iter().filter(|name| name.starts_with("detcd-")).collect();
        assert!(internal.is_subset(&allowed), "{package} uses {internal:?}, but may only use {allowed:?}");
    }
    assert_eq!(Vec::from_iter(dependencies("core")), ["bytes", "serde", "serde_bytes"]);
    let core = fs::read_to_string(root().join("core/src/lib.rs")).unwrap();
    assert!(core.contains("#![no_std]"));
}

/// The backquoted paths of Rust files in a document.
fn named_paths(text: &str) -> Vec<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted.filter(|name| name.contains('/') && name.ends_with(".rs")).map(str::to_owned).collect()
}

/// Every page of the documentation, with its text.
fn documents() -> Vec<(PathBuf, String)> {
    let mut paths = Vec::new();
    walk(&root().join("docs"), &mut paths);
    paths.extend(["README.md", "CONTRIBUTING.md"].map(|name| root().join(name)));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn docs_mention_only_existing_files() {
    let named = documents().into_iter().flat_map(|(_, text)| named_paths(&text));
    let missing: Vec<_> = named.filter(|name| !root().join(name).exists()).collect();
    assert_eq!(missing, Vec::<String>::new());
}

#[test]
fn docs_have_no_broken_links() {
    let mut broken = Vec::new();
    for (page, text) in documents() {
        let links = text.split("](").skip(1).map(|rest| rest.split([')', '#']).next().unwrap());
        let from = page.parent().unwrap();
        broken.extend(links.filter(|link| !link.contains("://") && !from.join(link).exists()).map(str::to_owned));
    }
    assert_eq!(broken, Vec::<String>::new());
}

#[test]
fn sources_and_makefile_mention_only_existing_docs() {
    let mut texts = all_sources();
    texts.push(("Makefile".to_owned(), fs::read_to_string(root().join("Makefile")).unwrap()));
    let is_path_char = |letter: char| letter.is_alphanumeric() || "-_/.".contains(letter);
    let mut missing = Vec::new();
    for (name, text) in &texts {
        for (offset, _) in text.match_indices("docs/") {
            let page = text[offset..].split(|letter| !is_path_char(letter)).next().unwrap().trim_end_matches('.');
            if page.ends_with(".md") && !root().join(page).exists() {
                missing.push(format!("{name}: {page}"));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new());
}

/// Performs shell brace expansion, as in `a/{b,c}.rs`.
fn expand_braces(pattern: &str) -> Vec<String> {
    let Some((before, rest)) = pattern.split_once('{') else { return vec![pattern.to_owned()] };
    let (names, after) = rest.split_once('}').unwrap();
    names.split(',').flat_map(|name| expand_braces(&format!("{before}{name}{after}"))).collect()
}

#[test]
fn coverage_scripts_mention_only_existing_sources() {
    let packages = ["core/src", "io/src", "server/"];
    for script in ["fuzz/coverage.sh", "sim/tests/coverage.sh"] {
        let text = fs::read_to_string(root().join(script)).unwrap();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let words = lines.flat_map(str::split_whitespace).map(|word| word.trim_end_matches(')'));
        let named: Vec<_> = words
            .filter(|word| packages.iter().any(|package| word.starts_with(package)))
            .flat_map(expand_braces)
            .collect();
        assert!(!named.is_empty(), "{script}");
        let missing: Vec<_> = named.iter().filter(|name| !root().join(name).exists()).collect();
        assert_eq!(missing, Vec::<&String>::new(), "{script}");
    }
}

/// The commands that `make` would run for this target and these variables.
fn dry_run(args: &[&str]) -> String {
    let output = Command::new("make").arg("-n").args(args).current_dir(root()).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn make_sim_passes_only_requested_flags() {
    let plain = dry_run(&["sim"]);
    assert!(plain.contains("--kind engine"), "{plain}");
    for flag in ["--report", "--trace", "--history", "--overrides", "--check-determinism", "--mutant"] {
        assert!(!plain.contains(flag), "{flag} in {plain}");
    }
    for variable in ["OVERRIDES", "LESS"] {
        assert!(dry_run(&["sim", &format!("{variable}=crashes")]).contains("--overrides crashes"), "{variable}");
    }
}

#[test]
fn scoreboard_has_a_successful_search_for_every_mutant_of_the_simulator() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let (source, scoreboard) = (read("sim/src/mutants.rs"), read("docs/internals/scoreboard.md"));
    let lists = source.split("_MUTANTS: [").skip(1).map(|rest| rest.split_once("];\n").unwrap().0);
    let paths = lists.flat_map(|list| list.split([')', ','])).filter(|part| part.contains("Mutant::"));
    let mutants: Vec<&str> = paths.map(|path| path.rsplit("::").next().unwrap()).collect();
    assert!(mutants.len() > 100, "{mutants:?}");
    let rows = |name: &str| scoreboard.matches(&format!("| `{name}` |")).count();
    let is_missing = |name: &&&str| rows(name) < mutants.iter().filter(|other| other == name).count();
    assert_eq!(mutants.iter().filter(is_missing).collect::<Vec<_>>(), Vec::<&&str>::new());
    assert!(!scoreboard.contains("| not found in"));
}

#[test]
fn tests_and_mutants_that_check_a_promise_exist() {
    let page = fs::read_to_string(root().join("docs/internals/verification.md")).unwrap();
    let (_, promises) = page.split_once("## Promises and their checks").unwrap();
    let sources: String = all_sources().into_iter().map(|(_, text)| text).collect();
    let checks = promises.lines().filter_map(|line| line.rsplit('|').nth(1));
    let names = checks.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let names: Vec<&str> = names.filter(|name| name.chars().all(|c| c.is_alphanumeric() || c == '_')).collect();
    assert!(names.len() > 100, "{names:?}");
    let exists = |name: &&&str| sources.contains(&format!("fn {name}(")) || sources.contains(&format!("    {name},"));
    assert_eq!(names.iter().filter(|name| !exists(name)).collect::<Vec<_>>(), Vec::<&&str>::new());
}

/// Words of an earlier private vocabulary that have no legitimate use, with the term to use instead.
const RETIRED: &[(&str, &str)] = &[
    ("patience", "timeout"),
    ("wish", "request"),
    ("heir", "transferee"),
    ("onlooker", "observer"),
    ("harvest", "apply report"),
    ("founder", "initial member"),
    ("whoever", "the name of the actor"),
    ("planted", "injected"),
];

/// Splits prose and identifiers, in snake case or camel case, into lower-case words.
fn words(text: &str) -> BTreeSet<String> {
    let mut spaced = String::new();
    for (previous, letter) in std::iter::once(' ').chain(text.chars()).zip(text.chars()) {
        if previous.is_lowercase() && letter.is_uppercase() {
            spaced.push(' ');
        }
        spaced.push(letter.to_ascii_lowercase());
    }
    spaced.split(|letter: char| !letter.is_alphabetic()).map(str::to_owned).collect()
}

#[test]
fn retired_words_are_not_used() {
    let pages = documents().into_iter().map(|(path, text)| (path.display().to_string(), text));
    let mut found = Vec::new();
    for (name, text) in all_sources().into_iter().chain(pages).filter(|(name, _)| name != "tests/tests/tidy.rs") {
        let words = words(&text);
        let used = RETIRED.iter().filter(|(word, _)| words.contains(*word) || words.contains(&format!("{word}s")));
        found.extend(used.map(|(word, term)| format!("{name}: {word}; use {term}")));
    }
    assert_eq!(found, Vec::<String>::new());
}

/// The locations of the source lines for which `is_wrong` holds.
fn lines_where(is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for (name, text) in all_sources().iter().filter(|(name, _)| name != "tests/tests/tidy.rs") {
        found.extend((1..).zip(text.lines()).filter(|(_, line)| is_wrong(line)).map(|(at, _)| format!("{name}:{at}")));
    }
    found
}

#[test]
fn comments_wrap_at_120_columns() {
    assert_eq!(lines_where(|line| line.trim_start().starts_with("//") && line.chars().count() > 120), [""; 0]);
}

#[test]
fn injected_bugs_are_separate_guards() {
    let is_woven = |line: &str| {
        let line = line.trim_start();
        line.contains("mutated!(")
            && !line.starts_with("//")
            && (!line.starts_with("if mutated!(") || line.contains(" else "))
    };
    assert_eq!(lines_where(is_woven), [""; 0]);
}

/// The modules of a package that its `lib.rs` declares.
fn modules(package: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(root().join(package).join("src/lib.rs")).unwrap();
    let declared =
        text.lines().filter_map(|line| line.strip_suffix(';')?.rsplit_once("mod ").map(|(_, name)| name.to_owned()));
    declared.collect()
}

/// The dependencies between a package's modules. Tests and fuzz harnesses are excluded, because they drive many modules
/// at once.
fn module_dependencies(package: &str) -> BTreeMap<String, BTreeSet<String>> {
    let modules = modules(package);
    let mut uses = BTreeMap::<String, BTreeSet<String>>::new();
    for (name, text) in sources(package) {
        let Some(inside) = name.strip_prefix(&format!("{package}/src/")) else { continue };
        let module = inside.split(['/', '.']).next().unwrap();
        if is_test(&name) || name.contains("fuzz") || !modules.contains(module) {
            continue;
        }
        let code = production(&text).lines().filter(|line| !line.trim_start().starts_with("//"));
        for line in code {
            let named = line
                .split("crate::")
                .skip(1)
                .map(|path| path.split(|c: char| c != '_' && !c.is_alphanumeric()).next().unwrap());
            uses.entry(module.to_owned())
                .or_default()
                .extend(named.filter(|used| *used != module && modules.contains(*used)).map(str::to_owned));
        }
    }
    uses
}

#[test]
fn modules_have_no_dependency_cycles() {
    for package in [
        "core",
        "io",
        "server/common",
        "server/config",
        "server/services",
        "server/member",
        "server/node",
        "server/proxy",
        "sim",
        "ctl",
        "bench",
    ] {
        let mut uses = module_dependencies(package);
        // A module with no remaining dependencies is not part of a cycle.
        while let Some(leaf) = uses.iter().find(|(_, used)| used.is_empty()).map(|(module, _)| module.clone()) {
            uses.remove(&leaf);
            for used in uses.values_mut() {
                used.remove(&leaf);
            }
        }
        assert_eq!(uses, BTreeMap::new(), "modules of {package} that are in a dependency cycle or depend on one");
    }
}

/// Cargo unifies features, so one dependency that enabled failpoints would put them into every workspace build.
#[test]
fn no_manifest_enables_failpoints() {
    let mut paths = vec![root().join("Cargo.toml")];
    PACKAGES.iter().for_each(|package| walk(&root().join(package), &mut paths));
    for path in paths.iter().filter(|path| path.ends_with("Cargo.toml")) {
        for line in fs::read_to_string(path).unwrap().lines().filter(|line| line.contains("failpoints\"")) {
            assert!(line.starts_with("failpoints = "), "{}: {line}", path.display());
        }
    }
}

//! Checks that our reader agrees with etcd's on WALs that etcd wrote.
//!
//! `make corpus` writes the cases to `tests/golden/wal/<case>/`. Each has a WAL, intact or deliberately corrupted, and
//! etcd's result for it. The fuzz targets also run here, over these files and over all past fuzzer findings, as
//! regression tests.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use detcd_core::auth::AuthInfo;
use detcd_core::ids::{Index, MemberId, Term, Ticket};
use detcd_core::raft::{Entry, EntryKind, LogPosition};
use detcd_io::bbolt::{self, Meta};
use detcd_io::boot;
use detcd_io::codec::entry::Field;
use detcd_io::disk::{Disk, MemoryDisk};
use detcd_io::snap;
use detcd_io::wal::fuzz::{Outcome, decode_and_repair, ready};
use detcd_io::wal::{
    DecodeErrorKind, Metadata, Options, Recovered, RepairOutcome, SegmentName, Wal, WalError, entry, repair,
    snapshot_records,
};
use detcd_proto::etcdserverpb::PutRequest;
use detcd_tests::seeds::seeds;

/// etcd's result for a WAL, as written by the corpus generator.
#[derive(Deserialize)]
struct Expected {
    why: String,
    files: Vec<File>,
    snapshot_scan: Scan,
    start: Record,
    read: ReadResult,
    repaired: Option<bool>,
    #[serde(default)]
    files_after: Vec<File>,
    after_repair: Option<ReadResult>,
}

#[derive(Debug, Deserialize, Eq, PartialEq)]
struct File {
    name: String,
    size: usize,
}

#[derive(Deserialize)]
struct Scan {
    class: String,
    snapshots: Vec<Record>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
struct Record {
    term: u64,
    index: u64,
}

#[derive(Debug, Deserialize, Eq, PartialEq)]
struct ReadResult {
    class: String,
    /// etcd's error message, for human readers. It is excluded from comparisons.
    #[serde(default)]
    error: String,
    #[serde(default)]
    metadata: String,
    term: u64,
    vote: u64,
    commit: u64,
    entries: Vec<EntryRecord>,
}

#[derive(Debug, Deserialize, Eq, PartialEq)]
struct EntryRecord {
    term: u64,
    index: u64,
    r#type: i32,
    bytes: usize,
    crc32c: u32,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests")
}

/// The name and directory of each case, sorted by name.
fn cases() -> Vec<(String, PathBuf)> {
    let mut cases: Vec<_> = fs::read_dir(root().join("golden/wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir())
        .map(|path| (path.file_name().unwrap().to_str().unwrap().to_owned(), path))
        .collect();
    cases.sort();
    cases
}

const DIR: &str = "wal";

/// Loads the case's WAL onto an in-memory disk.
fn load_case(case: &Path) -> MemoryDisk {
    let disk = MemoryDisk::new();
    for entry in fs::read_dir(case.join(DIR)).unwrap() {
        let path = entry.unwrap().path();
        let name = Path::new(DIR).join(path.file_name().unwrap());
        if path.is_dir() {
            ready(disk.create_dir_all(&name)).unwrap();
        } else {
            disk.put(&name, fs::read(&path).unwrap());
        }
    }
    disk
}

fn files(disk: &MemoryDisk) -> Vec<File> {
    let names = ready(disk.list(Path::new(DIR))).unwrap();
    let sized = names.iter().filter_map(|name| {
        let bytes = disk.bytes(&Path::new(DIR).join(name))?;
        Some(File { name: name.to_str().unwrap().to_owned(), size: bytes.len() })
    });
    sized.filter(|file| !file.name.ends_with(".tmp")).collect()
}

fn options() -> Options {
    Options { dir: DIR.into(), segment_bytes: 16_384 }
}

/// Maps our error to the class of the corresponding etcd error.
fn error_class(error: &WalError) -> &'static str {
    match error {
        WalError::Corrupt(corruption) => match &corruption.kind {
            DecodeErrorKind::UnexpectedEof
            | DecodeErrorKind::TooLong { .. }
            | DecodeErrorKind::TornWrite
            | DecodeErrorKind::Truncated => "unexpected-eof",
            DecodeErrorKind::Crc { .. } => "crc-mismatch",
            DecodeErrorKind::MetadataConflict => "metadata-conflict",
            DecodeErrorKind::SnapshotMismatch => "snapshot-mismatch",
            DecodeErrorKind::Gap { .. } => "out-of-range",
            DecodeErrorKind::BehindStore { .. } | DecodeErrorKind::BehindWatermark { .. } => "ours alone",
            DecodeErrorKind::UnknownType(_) | DecodeErrorKind::Malformed(_) | DecodeErrorKind::Oversize { .. } => {
                "other"
            }
        },
        WalError::FileNotFound { .. } => "no-file",
        WalError::Sequence { .. } => "sequence",
        WalError::SnapshotNotFound { .. } => "snapshot-not-found",
        WalError::Fault(_) | WalError::Exists { .. } | WalError::Marked { .. } | WalError::NoMetadata { .. } => {
            "ours alone"
        }
    }
}

fn entry_record(entry: &Entry) -> EntryRecord {
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    };
    let crc32c = crc32c::crc32c(&entry.payload);
    EntryRecord { term: entry.term.0, index: entry.index.0, r#type: kind, bytes: entry.payload.len(), crc32c }
}

/// The encoded metadata record in hexadecimal.
fn hex(metadata: Metadata) -> String {
    let (mut out, mut crc) = (Vec::new(), 0);
    entry::put_metadata(&mut out, &mut crc, metadata);
    let data = detcd_io::wal::record::Record::parse(out[8..8 + usize::from(out[0])].to_vec().into()).unwrap().data;
    data.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Reads a WAL with our reader and converts the result to the corpus format.
fn read_wal(disk: &MemoryDisk, start: Record) -> ReadResult {
    let position = LogPosition { term: Term(start.term), index: Index(start.index) };
    let empty_result = |class: &str| ReadResult {
        class: class.to_owned(),
        error: String::new(),
        metadata: String::new(),
        term: 0,
        vote: 0,
        commit: 0,
        entries: Vec::new(),
    };
    match ready(Wal::open(disk.clone(), options(), position)) {
        Err(error) => empty_result(error_class(&error)),
        Ok((_, Recovered { metadata, hard_state, entries, .. })) => ReadResult {
            metadata: hex(metadata),
            term: hard_state.term.0,
            vote: hard_state.vote.map_or(0, |id| id.0),
            commit: hard_state.commit.0,
            entries: entries.iter().map(entry_record).collect(),
            ..empty_result("ok")
        },
    }
}

fn without_message(result: ReadResult) -> ReadResult {
    ReadResult { error: String::new(), ..result }
}

fn check(name: &str, case: &Path) {
    let text = fs::read(case.join("expect.json")).unwrap();
    let mut expected: Expected = serde_json::from_slice(&text).unwrap();
    // etcd refuses this WAL only at replay. Our scan does too, or the offline tools would miss the later segments.
    if name == "earlier-torn" {
        expected.snapshot_scan.class.clone_from(&expected.read.class);
        expected.snapshot_scan.snapshots.clear();
    }
    let context = format!("{name}: {}", expected.why);
    let disk = load_case(case);
    assert_eq!(files(&disk), expected.files, "{context}: the case was not loaded");

    let scan = ready(snapshot_records(&disk, Path::new(DIR)));
    let scan_class = scan.as_ref().map_or_else(error_class, |_| "ok");
    assert_eq!(scan_class, expected.snapshot_scan.class, "{context}: scan");
    let snapshots: Vec<Record> = scan
        .unwrap_or_default()
        .iter()
        .map(|snapshot| Record { term: snapshot.position.term.0, index: snapshot.position.index.0 })
        .collect();
    assert_eq!(snapshots, expected.snapshot_scan.snapshots, "{context}: snapshots");

    assert_eq!(read_wal(&disk, expected.start), without_message(expected.read), "{context}");
    let Some(is_repaired) = expected.repaired else { return };
    let repaired = ready(repair(&disk, Path::new(DIR)));
    assert_eq!(repaired.is_ok(), is_repaired, "{context}: {repaired:?}");
    if let Ok(RepairOutcome::Truncated { copy, .. }) = &repaired {
        let before = fs::read(case.join(copy.with_extension(""))).unwrap();
        assert_eq!(disk.bytes(copy), Some(before), "{context}: the backup must match the original");
    }
    assert_eq!(
        read_wal(&disk, expected.start),
        without_message(expected.after_repair.unwrap()),
        "{context}: after repair"
    );
    assert_eq!(files(&disk), expected.files_after, "{context}: files after repair");
}

#[test]
fn corpus_wals_read_as_in_etcd() {
    let cases = cases();
    assert!(cases.len() >= 35, "the corpus is incomplete");
    for (name, case) in cases.iter().filter(|(name, _)| name != CORRUPT_LENGTH_CASE) {
        check(name, case);
    }
}

/// The case in which etcd truncates the WAL at a corrupt length field and continues without the acknowledged entries
/// after it (`corrupt-tail` in docs/reference/compatibility.md).
const CORRUPT_LENGTH_CASE: &str = "huge-length";

#[test]
fn corrupt_length_is_rejected_instead_of_truncated() {
    let cases = cases();
    let (_, case) = cases.iter().find(|(name, _)| name == CORRUPT_LENGTH_CASE).unwrap();
    let disk = load_case(case);
    let before = files(&disk);
    let error = ready(Wal::open_repairing(disk.clone(), options(), LogPosition::ZERO, None)).err().unwrap();
    let WalError::Corrupt(error) = error else { panic!("{error}") };
    assert_eq!((error.kind, error.offset), (DecodeErrorKind::Oversize { record_bytes: 1 << 50 }, 3144));
    assert_eq!(files(&disk), before);
}

/// The member that owns the WALs in the corpus.
const MEMBER: MemberId = MemberId(0xa1);

/// Encodes a case's WAL as input for the boot fuzzer, with a store that has applied everything before the WAL's start.
fn boot_input(case: &Path) -> Vec<u8> {
    let text = fs::read(case.join("expect.json")).unwrap();
    let start = serde_json::from_slice::<Expected>(&text).unwrap().start;
    let disk = load_case(case);
    let bytes = |file: &File| disk.bytes(&Path::new(DIR).join(&file.name)).unwrap();
    let segments: Vec<_> =
        files(&disk).iter().filter_map(|file| Some((SegmentName::parse(&file.name)?, bytes(file)))).collect();
    boot::fuzz::input::of_log(&segments, MEMBER, LogPosition { term: Term(start.term), index: Index(start.index) })
}

/// The content of every file below a corpus directory whose name matches.
fn files_below(directory: &str, matches_name: impl Fn(&str) -> bool) -> Vec<Vec<u8>> {
    let (mut contents, mut pending) = (Vec::new(), vec![root().join("golden").join(directory)]);
    while let Some(directory) = pending.pop() {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                pending.push(path);
            } else if matches_name(path.file_name().unwrap().to_str().unwrap()) {
                contents.push(fs::read(path).unwrap());
            }
        }
    }
    contents
}

#[test]
fn fuzz_targets_accept_etcd_databases_and_snap_files() {
    let databases = [files_below("bbolt", |_| true), files_below("etcd", |name| name == "db")].concat();
    assert!(databases.len() >= 10);
    for bytes in databases {
        let outcome = bbolt::fuzz::read(&bytes);
        assert!(matches!(outcome, bbolt::fuzz::Outcome::Read { buckets: 10, .. }), "{outcome:?}");
    }
    let snaps = files_below("etcd", |name| name.ends_with(".snap"));
    assert!(snaps.len() >= 2);
    for bytes in snaps {
        let snapshot = snap::fuzz::read(&bytes).unwrap();
        assert_eq!(snap::encode(&snapshot), bytes, "re-encoding must be byte-identical");
    }
}

#[test]
fn fuzz_targets_pass_on_etcd_wals() {
    let (mut opened, mut started) = (0, 0);
    for (_, case) in &cases() {
        let disk = load_case(case);
        for file in files(&disk) {
            let bytes = disk.bytes(&Path::new(DIR).join(&file.name)).unwrap();
            opened += usize::from(matches!(decode_and_repair(&bytes), Outcome::Opened { .. }));
        }
        let outcome = boot::fuzz::start(&boot_input(case));
        started += usize::from(matches!(outcome, boot::fuzz::Outcome::Started { .. }));
    }
    assert!(opened >= 25 && started >= 22, "too few cases succeeded: {opened} opened, {started} started");
}

#[test]
fn fuzz_seeds_do_not_regress() {
    for (name, bytes) in seeds("wal") {
        println!("{name}: {:?}", decode_and_repair(&bytes));
    }
    for (name, bytes) in seeds("boot") {
        println!("{name}: {:?}", boot::fuzz::start(&bytes));
    }
    for (name, bytes) in seeds("bbolt") {
        println!("{name}: {:?}", bbolt::fuzz::read(&bytes));
    }
    for (name, bytes) in seeds("snap") {
        println!("{name}: {:?}", snap::fuzz::read(&bytes));
    }
}

/// The boot fuzzer's seeds are etcd's WALs in its input format. Rewrite them with `WRITE_SEEDS=1` after regenerating
/// the corpus.
#[test]
fn boot_seeds_match_etcd_wals() {
    let seeds = root().join("../fuzz/seeds/boot");
    for (name, case) in cases().iter().filter(|(name, _)| SEEDS.contains(&name.as_str())) {
        let (path, input) = (seeds.join(format!("etcd-{name}")), boot_input(case));
        if std::env::var_os("WRITE_SEEDS").is_some() {
            fs::create_dir_all(&seeds).unwrap();
            fs::write(&path, &input).unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), input, "{name}");
    }
}

/// etcd data directories are seeds too, because importing one is part of startup.
#[test]
fn boot_seeds_match_etcd_data_dirs() {
    let seeds = root().join("../fuzz/seeds/boot");
    for (name, should_start) in
        [("young", true), ("restored", true), ("cluster-3.6", true), ("auth", true), ("long-name", false)]
    {
        let directory = root().join("golden/etcd").join(name).join("member");
        let file = |path: &str| fs::read(directory.join(path)).unwrap();
        let segments = [(
            SegmentName { seq: 0, index: Index(0) },
            file(&format!("wal/{}", SegmentName { seq: 0, index: Index(0) })),
        )];
        let (path, input) =
            (seeds.join(format!("etcd-import-{name}")), boot::fuzz::input::of_import(&segments, &file("snap/db")));
        if std::env::var_os("WRITE_SEEDS").is_some() {
            fs::write(&path, &input).unwrap();
        }
        assert_eq!(fs::read(&path).unwrap(), input, "{name}");
        // Found by the fuzzer: a rejection after the directory is claimed, where the write test removes its own file.
        for input in [boot::fuzz::input::with_touch(input.clone()), input] {
            let outcome = boot::fuzz::start(&input);
            assert_eq!(matches!(outcome, boot::fuzz::Outcome::Started { .. }), should_start, "{name}: {outcome:?}");
        }
    }
}

/// An interrupted import is completed if the database is still the one that was being imported.
#[test]
fn boot_seed_resumes_interrupted_import() {
    let directory = root().join("golden/etcd/young/member");
    let name = SegmentName { seq: 0, index: Index(0) };
    let segments = [(name, fs::read(directory.join(format!("wal/{name}"))).unwrap())];
    let database = fs::read(directory.join("snap/db")).unwrap();
    let metas = [0, 4096].map(|page| Meta::parse(&database[page..]).unwrap());
    let Meta { txid, high_water, .. } = metas.into_iter().max_by_key(|meta| meta.txid).unwrap();
    let input_for = |txid: u64| {
        let marker = format!("transaction {txid} with {high_water} pages, applied 3\n");
        boot::fuzz::input::of_unfinished_import(&segments, &database, &marker)
    };
    check_seed("etcd-import-unfinished", &input_for(txid), true);
    let outcome = boot::fuzz::start(&input_for(txid - 1));
    assert!(
        matches!(&outcome, boot::fuzz::Outcome::Failed(cause) if cause.contains("unfinished import")),
        "{outcome:?}"
    );
}

/// Short WALs of every kind.
const SEEDS: [&str; 12] = [
    "configuration",
    "fresh",
    "entries",
    "overwritten",
    "overwritten-later",
    "snapshots",
    "snapshot-ahead",
    "torn-body",
    "torn-length",
    "torn-sector",
    "garbage-behind-end",
    "gap",
];

/// Synthetic WALs with membership changes, which etcd's corpus lacks. In `made-removed`, the member itself is removed.
#[test]
fn boot_seeds_match_synthetic_wals() {
    let put = detcd_io::codec::entry::encode(
        Ticket(3),
        AuthInfo::default(),
        Field::Put,
        &PutRequest { key: "a".into(), value: "b".into(), ..PutRequest::default() },
    );
    let [put, later_put] = [0, 7].map(|later| [&[0, 0, later][..], &put].concat());
    let (bootstrap, join, add_learner) = ([2, 0, 0], [2, 1, 0], [3, 2, 7]);
    let (promote, leave, update, commit) = ([4, 2, 0], [5, 1, 0], [6, 2, 0], [10, 0, 0]);
    let position = |index| LogPosition { term: Term(1), index: Index(index) };
    let inputs: [(&str, Vec<&[u8]>, LogPosition, bool); 5] = [
        (
            "grown",
            vec![&bootstrap, &put, &join, &add_learner, &promote, &update, &leave, &put, &commit],
            LogPosition::ZERO,
            true,
        ),
        ("uncommitted", vec![&bootstrap, &put, &commit, &join, &put, &[9, 2, 0], &later_put], LogPosition::ZERO, true),
        ("marked", vec![&bootstrap, &put, &[8, 0, 1], &put, &commit], position(2), true),
        ("marked-behind-the-store", vec![&bootstrap, &put, &[8, 0, 1], &put, &commit], position(1), false),
        ("removed", vec![&bootstrap, &join, &[5, 0, 0], &commit], LogPosition::ZERO, false),
    ];
    for (name, items, applied, should_start) in inputs {
        check_seed(&format!("made-{name}"), &boot::fuzz::input::of_items(&items, applied), should_start);
    }
    let mut forced = boot::fuzz::input::of_items(&[&bootstrap, &put, &join, &add_learner, &commit], LogPosition::ZERO);
    forced[0] |= 1 << 5; // --force-new-cluster
    check_seed("made-forced", &forced, true);
    let unfinished =
        boot::fuzz::input::with_import_marker(boot::fuzz::input::of_items(&[&bootstrap, &put, &commit], position(2)));
    check_seed("made-unfinished-import", &unfinished, true);
}

/// An imported etcd data directory can force a new cluster unless its WAL removes the member itself. That is detected
/// before the import.
#[test]
fn boot_seeds_cover_import_with_force_new_cluster() {
    let (bootstrap, join, leave, remove_self, commit) = ([2, 0, 0], [2, 1, 0], [5, 1, 0], [5, 0, 0], [10, 0, 0]);
    let inputs: [(&str, Vec<&[u8]>, bool); 3] = [
        ("alone", vec![&bootstrap, &join, &commit], true),
        ("refused-change", vec![&bootstrap, &leave, &commit, &leave], true),
        ("removed", vec![&bootstrap, &join, &remove_self, &commit], false),
    ];
    for (name, items, should_start) in inputs {
        let mut input = boot::fuzz::input::of_import_with_items(&items, LogPosition { term: Term(1), index: Index(1) });
        input[0] |= 1 << 5; // --force-new-cluster
        check_seed(&format!("import-forced-{name}"), &input, should_start);
        if !should_start {
            let boot::fuzz::Outcome::Failed(cause) = boot::fuzz::start(&input) else { panic!("{name}") };
            // The error names the database by its original name, which an import would have changed.
            assert!(cause.starts_with("d/member/snap/db: ") && cause.contains("cannot force a new cluster"), "{cause}");
        }
    }
}

/// A second member joins the first, unless it has served before or is unknown to the cluster.
#[test]
fn boot_seeds_cover_joining_members() {
    let inputs: [(&str, &[[u8; 2]], bool); 4] = [
        ("join", &[[0, 2], [1, 0]], true),
        ("join-all-new", &[[0, 0], [1, 0]], true),
        ("join-again", &[[0, 2], [1, 2]], false),
        ("join-unknown", &[[0, 2], [2, 0]], false),
    ];
    for (name, running, should_start) in inputs {
        check_seed(name, &boot::fuzz::input::of_join(running), should_start);
    }
}

/// Asserts that the boot fuzzer has this seed and whether a member starts on it. `WRITE_SEEDS=1` writes the seed.
fn check_seed(name: &str, input: &[u8], should_start: bool) {
    let path = root().join("../fuzz/seeds/boot").join(name);
    if std::env::var_os("WRITE_SEEDS").is_some() {
        fs::write(&path, input).unwrap();
    }
    assert_eq!(fs::read(&path).unwrap(), input, "{name}");
    let outcome = boot::fuzz::start(input);
    assert_eq!(matches!(outcome, boot::fuzz::Outcome::Started { .. }), should_start, "{name}: {outcome:?}");
}

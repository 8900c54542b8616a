//! Imports data directories that etcd 3.7.3 wrote (`make corpus`), into both the in-memory store and LMDB.
//!
//! A member must either start with the same revisions, hashes, leases and alarms that etcd reports, or reject the
//! directory with a specific error and leave it unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::imports::{AuthState, Case, cases, start_config};
use detcd_core::auth::{AuthStore, Role};
use detcd_core::command::{Permission, PermissionKind};
use detcd_core::ids::MemberId;
use detcd_core::mvcc::View as _;
use detcd_io::bbolt::read::Reader;
use detcd_io::bbolt::write::Writer;
use detcd_io::boot::execute::{BootError, Booted, boot};
use detcd_io::boot::fuzz::run_briefly;
use detcd_io::disk::{Access, Disk, MemoryDisk, RealDisk};
use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_io::store::hash::{HashKeys, HashProgress};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::store::memory::{MemoryBackend, MemoryStores};
use detcd_io::wal::fuzz::ready;

/// Asserts that `store` matches what etcd reports for the case.
fn check<B: Backend>(case: &Case, store: &Store<B>) {
    let expect = &case.expect;
    assert_eq!(store.current(), expect.revision, "{}", case.name);
    assert_eq!(store.view().compacted(), expect.compacted, "{}", case.name);
    // Bumping the revision creates a key with an empty name, which no client can request.
    let empty_keys = usize::from(case.name == "restored-bumped");
    assert_eq!(store.live_keys() - empty_keys, expect.keys, "{}", case.name);
    assert_eq!(store.alarms().iter().count(), expect.alarms, "{}", case.name);
    for (revision, hash) in expect.hashes.iter().flatten() {
        let mut hasher = HashKeys::new(store, revision.parse().unwrap()).unwrap();
        let result = loop {
            if let HashProgress::Done(result) = hasher.advance(100).unwrap() {
                break result;
            }
        };
        assert_eq!(result.hash, *hash, "{} at {revision}", case.name);
    }
    assert_eq!(store.leases().len(), expect.leases, "{}", case.name);
    if expect.access != AuthState::default() {
        assert_eq!(auth_state(&store.auth()), expect.access, "{}", case.name);
    }
}

/// Users and roles as etcd reports them to clients.
fn auth_state(auth: &AuthStore) -> AuthState {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let describe = |permission: &Permission| {
        let kind = match permission.kind {
            PermissionKind::Read => "READ",
            PermissionKind::Write => "WRITE",
            PermissionKind::ReadWrite => "READWRITE",
            PermissionKind::Unknown(_) => "?",
        };
        [kind.to_owned(), text(&permission.key), text(&permission.range_end)]
    };
    // The root role stores no permissions but is reported as having all of them.
    let root_permission =
        |role: &Role| (role.name == "root").then(|| ["READWRITE".to_owned(), String::new(), text(b"\0")]);
    let role =
        |role: &Role| (role.name.clone(), role.permissions.iter().map(describe).chain(root_permission(role)).collect());
    AuthState {
        enabled: auth.is_enabled(),
        revision: auth.revision(),
        users: auth.users().map(|user| (user.name.clone(), user.roles.clone())).collect(),
        roles: auth.roles().map(role).collect(),
    }
}

fn run_member<D: Disk, B: Backend>(booted: Booted<D, B>) -> Store<B> {
    let store = booted.store.clone();
    let committed = booted.raft.commit();
    run_briefly(booted).unwrap();
    assert!(committed <= store.applied().index, "all committed entries must be applied");
    store
}

fn boot_in_memory(disk: &MemoryDisk, stores: &MemoryStores) -> Result<Booted<MemoryDisk, MemoryBackend>, BootError> {
    let open = |directory: PathBuf| async move { stores.open(disk, &directory).await };
    ready(boot(disk, &start_config(Path::new("d")), open))
}

fn list_dir(disk: &MemoryDisk, directory: &str) -> Vec<String> {
    let names = ready(disk.list(Path::new(directory))).unwrap_or_default();
    names.iter().map(|name| name.to_str().unwrap().to_owned()).collect()
}

#[test]
fn member_starts_on_etcd_data_dirs() {
    for case in cases().iter().filter(|case| case.expect.refused.is_empty()) {
        let (disk, stores) = (case.in_memory(), MemoryStores::default());
        let booted = boot_in_memory(&disk, &stores).unwrap_or_else(|error| panic!("{}: {error}", case.name));
        let store = run_member(booted);
        check(case, &store);
        assert!(list_dir(&disk, "d/member").iter().all(|name| name != "lmdb.tmp"), "{}", case.name);
        assert_eq!(list_dir(&disk, "d/member/lmdb"), ["data.mdb"], "{}", case.name);
        for (path, bytes) in &case.files {
            let new_path = match path.file_name().unwrap().to_str().unwrap() {
                "db" => path.with_file_name("db.imported"),
                _ => path.clone(),
            };
            let current =
                disk.bytes(&Path::new("d").join(&new_path)).unwrap_or_else(|| panic!("{} is gone", new_path.display()));
            // The WAL is appended to where its zeros begin.
            let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            assert!(current.starts_with(&bytes[..used]), "{}: {}", case.name, path.display());
        }
        // The second startup is an ordinary one, without an import.
        check(case, &run_member(boot_in_memory(&disk, &stores).unwrap()));
    }
}

/// Storage version 3.6 is upgraded during the import if the cluster is already at 3.7, and otherwise when the cluster
/// is upgraded.
#[test]
fn imported_storage_version_follows_cluster_version() {
    for (name, expected) in [("version-3.6", Some("3.7.0")), ("cluster-3.6", Some("3.6.0"))] {
        let booted = boot_in_memory(&Case::named(name).in_memory(), &MemoryStores::default()).unwrap();
        let version = booted.store.storage_version().map(|version| version.to_string());
        assert_eq!(version.as_deref(), expected, "{name}");
    }
}

#[tokio::test]
async fn member_starts_on_etcd_data_dirs_with_lmdb() {
    for case in cases().iter().filter(|case| case.expect.refused.is_empty()) {
        let root = tempfile::tempdir().unwrap();
        for (path, bytes) in &case.files {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), bytes).unwrap();
        }
        // Leftovers of an earlier attempt do not interfere.
        fs::create_dir_all(root.path().join("member/lmdb.tmp")).unwrap();
        fs::write(root.path().join("member/lmdb.tmp/data.mdb"), b"half a store").unwrap();
        let open = |directory: PathBuf| async move { Lmdb::open(&directory) };
        let (disk, config) = (RealDisk::default(), start_config(root.path()));
        tokio::select! {
            biased;
            _ = boot(&disk, &config, open) => panic!("the import cannot be cancelled"),
            () = async {} => assert!(config.paths.etcd_store().exists() && !config.paths.store().exists()),
        }
        for _ in 0..2 {
            let booted = boot(&disk, &config, open).await.unwrap();
            check(case, &run_member(booted));
        }
        assert!(!root.path().join("member/snap/db").exists() && !root.path().join("member/lmdb.tmp").exists());
        assert_eq!(
            fs::read(root.path().join("member/snap/db.imported")).unwrap(),
            case.files[Path::new("member/snap/db")]
        );
    }
}

#[test]
fn unsupported_data_dirs_are_rejected_and_left_unchanged() {
    let mut refused = 0;
    for case in cases().iter().filter(|case| !case.expect.refused.is_empty()) {
        let disk = case.in_memory();
        let Err(error) = boot_in_memory(&disk, &MemoryStores::default()) else { panic!("{} started", case.name) };
        assert!(matches!(error, BootError::Refused(_)), "{}: {error}", case.name);
        assert!(error.to_string().starts_with(&case.expect.refused), "{error}");
        assert_untouched(case, &disk);
        refused += 1;
    }
    assert!(refused >= 1);
}

fn assert_untouched(case: &Case, disk: &MemoryDisk) {
    for (path, bytes) in &case.files {
        assert_eq!(disk.bytes(&Path::new("d").join(path)).as_ref(), Some(bytes), "{}", path.display());
    }
    assert_eq!(list_dir(disk, "d/member"), ["lock", "snap", "wal"]);
}

/// Returns the startup error for a data directory whose database file was modified by `change`.
fn boot_error(change: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut case = Case::named("restored");
    change(case.files.get_mut(Path::new("member/snap/db")).unwrap());
    let disk = case.in_memory();
    let Err(error) = boot_in_memory(&disk, &MemoryStores::default()) else { panic!("boot should fail") };
    assert_untouched(&case, &disk);
    error.to_string()
}

#[test]
fn invalid_database_is_reported_with_offset_and_cause() {
    let message = boot_error(Vec::clear);
    assert_eq!(
        message,
        "d/member/snap/db is corrupt at byte 0: no valid meta page: not a bbolt database, or both meta pages are corrupt"
    );
    assert_eq!(boot_error(|db| db.fill(0x7f)), message);
    let message = boot_error(|db| db.truncate(db.len() - 8192));
    assert!(
        message.starts_with("d/member/snap/db is corrupt at byte ") && message.contains("the file ends before"),
        "{message}"
    );
}

type Tables = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Returns a copy of `database` with its rows modified by `edit`.
fn rewritten(database: Vec<u8>, edit: impl FnOnce(&mut Tables)) -> Vec<u8> {
    let (disk, path) = (MemoryDisk::new(), PathBuf::from("db"));
    disk.put(&path, database);
    let mut tables = Tables::new();
    ready(async {
        let reader = Reader::open(disk.open(&path, Access::Read).await.unwrap(), path).await.unwrap();
        for bucket in reader.buckets().await.unwrap() {
            let (mut cursor, rows) = (reader.rows(&bucket), tables.entry(bucket.name.to_vec()).or_default());
            while let Some((key, value)) = cursor.next().await.unwrap() {
                rows.insert(key.to_vec(), value.to_vec());
            }
        }
    });
    edit(&mut tables);
    let mut writer = Writer::new();
    for (name, rows) in &tables {
        writer.bucket(name);
        rows.iter().for_each(|(key, value)| writer.row(key, value));
    }
    let finished = writer.finish();
    let (offset, pages) = writer.take();
    let mut file = finished.metas;
    file.resize(usize::try_from(offset).unwrap(), 0);
    [file, pages].concat()
}

/// Returns the startup error for a database whose rows were modified by `edit`.
fn boot_error_with_rows(edit: impl FnOnce(&mut Tables)) -> String {
    boot_error(|db| *db = rewritten(std::mem::take(db), edit))
}

#[test]
fn invalid_rows_are_reported() {
    let put = |table: &'static str, key: &'static [u8], value: &'static [u8]| {
        boot_error_with_rows(move |tables| {
            drop(tables.entry(table.into()).or_default().insert(key.into(), value.into()))
        })
    };
    let unsupported = |detail: &str| format!("importing {detail} is not supported by detcd yet");
    let db_error = |detail: &str| format!("d/member/snap/db: {detail}");
    let message = put("authUsers", b"u", b"\x0a\x01v");
    assert_eq!(
        message,
        db_error("cannot be imported: the store is corrupt: table authUsers, row u: user name mismatch")
    );
    let message = put("cluster", b"downgrade", b"{");
    assert!(message.starts_with(&db_error("cannot be imported: the store is corrupt: downgrade: ")), "{message}");
    assert_eq!(put("meta", b"storageVersion", b"3.8.0"), db_error("version \"3.8.0\" is not supported"));
    assert_eq!(put("meta", b"storageVersion", b"soon"), db_error("storage version \"soon\": not a version"));
    assert_eq!(put("meta", b"consistent_index", b"1"), db_error("consistent_index: not eight bytes"));
    assert_eq!(put("v2", b"a", b"b"), db_error("holds a bucket \"v2\", which etcd 3.7 does not have"));
    let no_members = boot_error_with_rows(|tables| tables.get_mut(&b"members"[..]).unwrap().clear());
    assert!(no_members.starts_with(&db_error("the WAL belongs to member ")), "{no_members}");
    let no_term = boot_error_with_rows(|tables| drop(tables.get_mut(&b"meta"[..]).unwrap().remove(&b"term"[..])));
    assert_eq!(no_term, unsupported("a database without a term, as etcd wrote it before 3.5,"));
    let message = put("key", b"not a revision", b"");
    assert!(message.contains("is corrupt at byte") && message.ends_with("which is not a revision"), "{message}");
    let message = put("lease", b"short", b"");
    assert!(message.starts_with(&db_error("cannot be imported: the store is corrupt: lease short: ")), "{message}");
    let message = boot_error_with_rows(|tables| {
        tables.get_mut(&b"authUsers"[..]).unwrap().insert(vec![b'u'; 600], Vec::new());
    });
    assert_eq!(message, db_error("bucket authUsers has a key of 600 bytes, too long for this version"));
}

/// The WAL's newest snapshot record is ahead of the database, whose state should have come from a snapshot file sent by
/// another member.
#[test]
fn database_behind_wal_snapshot_is_rejected() {
    let mut case = Case::named("restored");
    let database = case.files.get_mut(Path::new("member/snap/db")).unwrap();
    *database = rewritten(std::mem::take(database), |tables| {
        tables.get_mut(&b"meta"[..]).unwrap().insert(b"consistent_index".to_vec(), vec![0; 8]);
    });
    let disk = case.in_memory();
    let error = |disk: &MemoryDisk| boot_in_memory(disk, &MemoryStores::default()).err().unwrap().to_string();
    assert_eq!(error(&disk), "d/member/snap/db: the store ends at index 0, before the WAL's newest snapshot at 1");
    assert_untouched(&case, &disk);
    // If the received snapshot file exists, it is used regardless of the database's content.
    let received = Path::new("d/member/snap/0000000000000001.snap.db");
    disk.put(received, b"sent".to_vec());
    assert!(error(&disk).starts_with("d/member/snap/0000000000000001.snap.db is corrupt at byte 0: "));
    assert_untouched(&case, &disk);
    let intact = Case::named("restored");
    disk.put(received, intact.files[Path::new("member/snap/db")].clone());
    check(&intact, &run_member(boot_in_memory(&disk, &MemoryStores::default()).unwrap()));
    assert_eq!(list_dir(&disk, "d/member/snap").iter().filter(|name| name.starts_with("db")).count(), 1);
}

/// A member of a larger cluster keeps its place in it: it has one vote and waits for the others.
#[test]
fn import_keeps_membership_and_rejects_removed_member() {
    let with_row = |table: &'static str, key: Vec<u8>, value: &'static str| {
        let mut case = Case::named("restored");
        let database = case.files.get_mut(Path::new("member/snap/db")).unwrap();
        *database = rewritten(std::mem::take(database), |tables| {
            tables.entry(table.into()).or_default().insert(key, value.into());
        });
        case
    };
    for (member, voters, learners) in [
        (r#"{"id":1,"peerURLs":["http://h:1"]}"#, 2, 0),
        (r#"{"id":1,"peerURLs":["http://h:1"],"isLearner":true}"#, 1, 1),
    ] {
        let case = with_row("members", b"1".to_vec(), member);
        let booted = boot_in_memory(&case.in_memory(), &MemoryStores::default()).unwrap();
        let configuration = booted.raft.configuration();
        assert_eq!((configuration.voters.len(), configuration.learners.len()), (voters, learners), "{member}");
        check(&case, &booted.store);
    }
    let own_id = boot_in_memory(&Case::named("restored").in_memory(), &MemoryStores::default()).unwrap().raft.id();
    let case = with_row("members_removed", own_id.to_string().into_bytes(), "removed");
    let disk = case.in_memory();
    let error = boot_in_memory(&disk, &MemoryStores::default()).err().unwrap();
    assert!(matches!(&error, BootError::Refused(_)), "{error}");
    assert!(error.to_string().starts_with("the member has been permanently removed from the cluster"), "{error}");
    assert_untouched(&case, &disk);
}

/// A cluster whose machines are replaced regularly accumulates many removed members.
#[test]
fn cluster_with_thousands_of_removed_members_is_imported() {
    let removed = |count: u64| {
        move |tables: &mut Tables| {
            let rows = (1..=count).map(|id| (MemberId(id).to_string().into_bytes(), b"removed".to_vec()));
            tables.entry(b"members_removed".to_vec()).or_default().extend(rows);
        }
    };
    let mut case = Case::named("restored");
    let database = case.files.get_mut(Path::new("member/snap/db")).unwrap();
    *database = rewritten(std::mem::take(database), removed(5_000));
    let booted = boot_in_memory(&case.in_memory(), &MemoryStores::default()).unwrap();
    assert_eq!(booted.store.membership().removed().len(), 5_000);
    check(&case, &booted.store);
    let message = boot_error_with_rows(removed(100_001));
    assert_eq!(message, "d/member/snap/db: more than 100000 rows in bucket members_removed");
    let message = boot_error_with_rows(|tables| {
        let rows = (1..=1_000_u32).map(|key| (key.to_be_bytes().to_vec(), Vec::new()));
        tables.get_mut(&b"meta"[..]).unwrap().extend(rows);
    });
    assert_eq!(message, "d/member/snap/db: more than 1000 rows in bucket meta");
}

#[test]
fn import_is_retried_after_disk_failure() {
    let case = Case::named("restored");
    let disk = case.in_memory();
    disk.fail_syncs(1);
    let error = boot_in_memory(&disk, &MemoryStores::default()).err().unwrap();
    assert!(error.to_string().starts_with("cannot sync d/member/lmdb.tmp/importing: "), "{error}");
    assert!(disk.bytes(Path::new("d/member/snap/db")).is_some() && list_dir(&disk, "d/member/lmdb").is_empty());
    check(&case, &run_member(boot_in_memory(&disk, &MemoryStores::default()).unwrap()));
}

/// A corrupt page is either reported or not part of the data that is read.
#[test]
fn corrupt_page_is_reported_before_any_rename() {
    let pages = Case::named("restored").files[Path::new("member/snap/db")].len() / 4096;
    let mut reported = 0;
    for page in 2..pages {
        let mut case = Case::named("restored");
        let db = case.files.get_mut(Path::new("member/snap/db")).unwrap();
        db[page * 4096..page * 4096 + 64].fill(0xee);
        let disk = case.in_memory();
        match boot_in_memory(&disk, &MemoryStores::default()) {
            Ok(booted) => check(&case, &run_member(booted)),
            Err(error) => {
                reported += 1;
                assert!(matches!(error, BootError::Fault(Fault::Corrupt { .. })), "page {page}: {error}");
                assert_untouched(&case, &disk);
            }
        }
    }
    assert!(reported >= 2);
}

#[test]
fn import_fails_while_etcd_holds_wal_lock() {
    let case = Case::named("young");
    let disk = case.in_memory();
    let segment = case.files.keys().find(|path| path.extension().is_some_and(|suffix| suffix == "wal")).unwrap();
    let locked_file = ready(disk.open(&Path::new("d").join(segment), Access::Write)).unwrap();
    ready(detcd_io::disk::File::lock(&locked_file)).unwrap();
    let Err(error) = boot_in_memory(&disk, &MemoryStores::default()) else { panic!("boot should fail") };
    assert_eq!(error.to_string(), format!("d/{} is locked by another process", segment.display()));
    assert_untouched(&case, &disk);
}

/// etcd ran between two detcd startups, so the imported store reflects an earlier state of the database.
#[test]
fn stale_unfinished_import_is_not_resumed() {
    let case = Case::named("restored");
    let disk = case.in_memory();
    disk.put(Path::new("d/member/lmdb/data.mdb"), b"store in memory 0".to_vec());
    disk.put(Path::new("d/member/lmdb/importing"), b"transaction 1 with 2 pages, applied 3\n".to_vec());
    let Err(error) = boot_in_memory(&disk, &MemoryStores::default()) else { panic!("boot should fail") };
    assert_eq!(
        error.to_string(),
        "d/member/lmdb: is an unfinished import of an earlier state of d/member/snap/db; move it away to import the database as it is now"
    );
    assert!(disk.bytes(Path::new("d/member/snap/db")).is_some());
}

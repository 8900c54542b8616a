//! Random damage: `DAMAGES` of them per test, starting at `SEED`.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tonic::transport::{Channel, Endpoint};

use super::dataset::{Expected, write_round};
use super::{SHORT_WAL, store_file};
use crate::cluster::Cluster;
use crate::member::TestDir;

const PAGE_BYTES: usize = 4096;
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);
const CRASH_LINE: &str = "the storage engine crashed";
/// Corrupts the header of a page that the first commit copies.
const HEAP_OVERFLOW_SEED: u64 = 505;

fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    number("SEED", 0)..number("SEED", 0) + number("DAMAGES", default_count)
}

/// The pages up to the last one that is not blank.
fn used_pages(path: &Path) -> Vec<Vec<u8>> {
    let (file, mut bytes) = (File::open(path).unwrap(), vec![0; 2 << 20]);
    let length = file.read_at(&mut bytes, 0).unwrap();
    let mut pages: Vec<Vec<u8>> = bytes[..length].as_chunks::<PAGE_BYTES>().0.iter().map(Vec::from).collect();
    pages.truncate(pages.iter().rposition(|page| **page != [0; PAGE_BYTES]).unwrap() + 1);
    pages
}

/// Damages the file in place, and describes how. `earlier` is an older state of it.
fn damage(path: &Path, earlier: &[Vec<u8>], seed: u64) -> String {
    let (mut rng, pages) = (Entropy::seeded(seed), used_pages(path));
    let mut below = |limit: usize| rng.draw(0, limit as u64 - 1) as usize;
    let file = File::options().write(true).open(path).unwrap();
    let write = |page: usize, offset: usize, bytes: &[u8]| {
        file.write_all_at(bytes, (page * PAGE_BYTES + offset) as u64).unwrap();
    };
    let (mut page, other) = (below(pages.len()), below(pages.len()));
    let kind = ["byte", "page header", "zeroed page", "swapped pages", "stale page", "truncation"][seed as usize % 6];
    match kind {
        "byte" | "page header" => {
            let offset = below(if kind == "byte" { PAGE_BYTES } else { 24 });
            write(page, offset, &[pages[page][offset] ^ (1 + below(255)) as u8]);
        }
        "zeroed page" => write(page, 0, &[0; PAGE_BYTES]),
        "swapped pages" => {
            write(page, 0, &pages[other]);
            write(other, 0, &pages[page]);
        }
        "stale page" => {
            let changed: Vec<usize> =
                (0..pages.len().min(earlier.len())).filter(|n| pages[*n] != earlier[*n]).collect();
            page = changed[below(changed.len())];
            write(page, 0, &earlier[page]);
        }
        _ => file.set_len((page * PAGE_BYTES + below(PAGE_BYTES)) as u64).unwrap(),
    }
    format!("seed {seed}: {kind} at page {page} of {}", pages.len())
}

/// Every other group of six seeds damages the store while the member runs, so that no startup check sees it first.
const fn hits_running_member(seed: u64) -> bool {
    seed / 6 % 2 == 1
}

fn channel(test_dir: &TestDir) -> Channel {
    Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap().connect_lazy()
}

/// Returns the expected responses, and the store's pages before the last round.
async fn fill(test_dir: &TestDir) -> (Expected, Vec<Vec<u8>>) {
    let mut kv = pb::kv_client::KvClient::new(channel(test_dir));
    write_round(&mut kv, 0).await;
    let compacted = write_round(&mut kv, 1).await;
    kv.compact(pb::CompactionRequest { revision: compacted, physical: true }).await.unwrap();
    let earlier = used_pages(&store_file(test_dir));
    let revision = write_round(&mut kv, 2).await;
    (Expected::read(&channel(test_dir), compacted, revision).await, earlier)
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_damage_to_a_single_member_is_never_served() {
    let directory = tempfile::tempdir().unwrap();
    let (test_dir, pristine) =
        (TestDir::new(directory.path()).with_args(&SHORT_WAL), directory.path().join("pristine"));
    let (mut member, _) = test_dir.start().await;
    let (expected, earlier) = fill(&test_dir).await;
    member.signal(Signal::SIGTERM);
    member.wait();
    copy_dir(&test_dir.data_dir(), &pristine);
    let mut outcomes = BTreeMap::<&str, usize>::new();
    for seed in seeds(12).chain([HEAP_OVERFLOW_SEED]) {
        copy_dir(&pristine, &test_dir.data_dir());
        std::fs::write(directory.path().join("log"), "").unwrap();
        let mut running = if hits_running_member(seed) { Some(test_dir.start().await.0) } else { None };
        let (damage, mut outcome) = (damage(&store_file(&test_dir), &earlier, seed), "");
        for attempt in 0..3 {
            let mut member = running.take().unwrap_or_else(|| test_dir.spawn());
            let context = format!("{damage}, start {attempt}");
            outcome = match test_dir.try_wait_until_serving(&mut member).await {
                Err(status) => {
                    assert_eq!(status.code(), Some(1), "{context}\n{}", test_dir.log());
                    "refuses to start"
                }
                Ok(_) if expected.check(&channel(&test_dir), seed as usize / 12, &context).await => "serves everything",
                Ok(_) => "serves what is intact",
            };
            assert!(
                member.exit_status().is_none_or(|status| status.code() == Some(1)),
                "{context}\n{}",
                test_dir.log()
            );
        }
        assert!(test_dir.log().matches(CRASH_LINE).count() <= 1, "crash loop: {damage}\n{}", test_dir.log());
        *outcomes.entry(outcome).or_default() += 1;
    }
    println!("{outcomes:?}");
    assert!(outcomes.contains_key("refuses to start"), "no damage had an effect");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_damage_to_one_of_three_members_heals() {
    let mut cluster = Cluster::start_with_flags(3, &[SHORT_WAL[0], "--store-scrub-interval=1s"]).await;
    let (expected, earlier) = fill(&cluster.nodes[0].test_dir).await;
    let (mut repairs, mut crashes) = (0, 0);
    for seed in seeds(12) {
        let node = &mut cluster.nodes[0];
        // Resets the rate limit.
        let history = node.test_dir.data_dir().join("member/repairs.json");
        let _ = std::fs::remove_file(&history);
        std::fs::write(node.test_dir.directory.join("log"), "").unwrap();
        if !hits_running_member(seed) {
            node.kill();
        }
        let (damage, started) = (damage(&store_file(&node.test_dir), &earlier, seed), Instant::now());
        loop {
            if let Some(status) = node.take_exit_status() {
                assert_eq!(status.code(), Some(1), "{damage}\n{}", node.test_dir.log());
                assert_eq!(node.test_dir.log().matches(CRASH_LINE).count(), 1, "{damage}\n{}", node.test_dir.log());
                crashes += 1;
            }
            if !node.is_running() {
                node.spawn();
            }
            if expected.check(&channel(&node.test_dir), seed as usize / 12, &damage).await {
                // A restart also verifies what no read has reached, and lets the next damage start afresh.
                node.kill();
                node.spawn();
                if node.try_wait_until_serving().await.is_ok() {
                    break;
                }
            }
            assert!(started.elapsed() < HEAL_TIMEOUT, "not healed: {damage}\n{}", node.test_dir.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        repairs += usize::from(history.exists());
    }
    for node in &cluster.nodes {
        assert!(expected.check(&node.channel, 0, "at the end").await, "{}", cluster.logs());
    }
    println!("{} damages, {repairs} repairs, {crashes} of them after a crash", seeds(12).count());
    assert!(0 < repairs, "no damage had an effect");
}

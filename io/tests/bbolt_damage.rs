//! Tests the error message of each bbolt validity check, with a small file that fails only that check.

use detcd_io::bbolt::Meta;
use detcd_io::bbolt::fuzz::{Outcome, read};
use detcd_io::bbolt::page::{BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF};

const PAGE_BYTES: usize = 1024;
/// Page IDs in a valid file. After the two meta pages come the root, then a bucket's branch and leaf.
const ROOT: u64 = 2;
const TOP: u64 = 3;
const ROWS: u64 = 4;

/// Builds a page with elements in leaf layout, each given as flags, key and value.
fn page(pgid: u64, flags: u16, elements: &[(u32, &[u8], &[u8])]) -> Vec<u8> {
    let (mut heads, mut parts) = (Vec::new(), Vec::new());
    for (at, (word, key, value)) in elements.iter().enumerate() {
        let position = ((elements.len() - at) * ELEMENT_BYTES + parts.len()) as u32;
        let (key_len, value_len) = (key.len() as u32, value.len() as u32);
        heads.extend([*word, position, key_len, value_len].iter().flat_map(|word| word.to_le_bytes()));
        parts.extend([*key, *value].concat());
    }
    let pages = (HEADER_BYTES + heads.len() + parts.len()).div_ceil(PAGE_BYTES).max(1);
    let head = Header { pgid, flags, count: elements.len() as u16, overflow: pages as u32 - 1 };
    let mut page = [&head.encode()[..], &heads, &parts].concat();
    page.resize(pages * PAGE_BYTES, 0);
    page
}

fn leaf(pgid: u64, elements: &[(u32, &[u8], &[u8])]) -> Vec<u8> {
    page(pgid, LEAF, elements)
}

fn branch(pgid: u64, elements: &[(&[u8], u64)]) -> Vec<u8> {
    let (mut heads, mut parts) = (Vec::new(), Vec::new());
    for (at, (key, child)) in elements.iter().enumerate() {
        let position = ((elements.len() - at) * ELEMENT_BYTES + parts.len()) as u32;
        heads.extend([position, key.len() as u32].iter().flat_map(|word| word.to_le_bytes()));
        heads.extend(child.to_le_bytes());
        parts.extend(*key);
    }
    let head = Header { pgid, flags: BRANCH, count: elements.len() as u16, overflow: 0 };
    let mut page = [&head.encode()[..], &heads, &parts].concat();
    page.resize(PAGE_BYTES, 0);
    page
}

/// The value of a bucket element: its root page and a sequence number that etcd does not use.
fn bucket(root: u64) -> Vec<u8> {
    [root.to_le_bytes(), [0; 8]].concat()
}

/// The value of an inline bucket.
fn inline(page: &[u8]) -> Vec<u8> {
    [&bucket(0), page].concat()
}

/// Builds a file from two meta pages followed by `pages`.
fn file(pages: &[Vec<u8>]) -> Vec<u8> {
    let tree = pages.concat();
    let high_water = (2 + tree.len() / PAGE_BYTES) as u64;
    let meta = |pgid| Meta { page_bytes: PAGE_BYTES as u32, root: ROOT, high_water, txid: pgid }.page(pgid);
    [meta(0), meta(1), tree].concat()
}

/// Builds a file with one bucket, whose tree is rooted at the first of `pages`.
fn file_of_rows(pages: &[Vec<u8>]) -> Vec<u8> {
    file(&[&[leaf(ROOT, &[(BUCKET, b"key", &bucket(TOP))])], pages].concat())
}

fn told(file: &[u8]) -> String {
    match read(file) {
        Outcome::Refused(cause) => cause,
        Outcome::Read { buckets, rows } => format!("{buckets} buckets, {rows} rows"),
    }
}

#[test]
fn a_sound_file_is_read() {
    let rows = leaf(ROWS, &[(0, b"a", b"1"), (0, b"b", b"")]);
    assert_eq!(told(&file_of_rows(&[branch(TOP, &[(b"a", ROWS)]), rows])), "1 buckets, 2 rows");
    let small = inline(&leaf(0, &[(0, b"a", b"1")]));
    assert_eq!(
        told(&file(&[leaf(ROOT, &[(BUCKET, b"key", &small), (BUCKET, b"lease", &small)])])),
        "2 buckets, 2 rows"
    );
}

#[test]
fn a_file_that_says_that_it_is_longer_is_told() {
    let mut file = file_of_rows(&[leaf(TOP, &[])]);
    for high_water in [5, u64::MAX] {
        let meta = Meta { page_bytes: PAGE_BYTES as u32, root: ROOT, high_water, txid: 7 };
        file[PAGE_BYTES..2 * PAGE_BYTES].copy_from_slice(&meta.page(1));
        assert_eq!(told(&file), format!("the file ends before its page {high_water}"));
    }
}

#[test]
fn what_is_wrong_with_the_root_is_told() {
    let names: Vec<[u8; 2]> = (1..=1001_u16).map(u16::to_be_bytes).collect();
    let empty = inline(&leaf(0, &[])[..HEADER_BYTES]);
    let many: Vec<(u32, &[u8], &[u8])> = names.iter().map(|name| (BUCKET, &name[..], &empty[..])).collect();
    assert_eq!(told(&file(&[leaf(ROOT, &many[..1000])])), "1000 buckets, 0 rows");
    assert_eq!(told(&file(&[leaf(ROOT, &many)])), "too many buckets");
    let of_one = |flags: u32, value: &[u8]| told(&file(&[leaf(ROOT, &[(flags, b"key", value)])]));
    assert_eq!(of_one(0, b"value"), "a row outside every bucket");
    assert_eq!(of_one(BUCKET, &[1; 15]), "a bucket without a root");
    assert_eq!(of_one(BUCKET, &inline(&[0; HEADER_BYTES - 1])), "half a bucket");
    assert_eq!(of_one(BUCKET, &inline(&branch(0, &[]))), "a bucket inside an element that is no leaf");
    for root in [1, 3, u64::MAX] {
        assert_eq!(of_one(BUCKET, &bucket(root)), format!("page {root} is named, but there is none"));
    }
}

#[test]
fn what_is_wrong_with_a_page_is_told() {
    let of = |page: Vec<u8>| told(&file_of_rows(&[page]));
    assert_eq!(of(leaf(TOP + 1, &[])), "page 3 calls itself 4");
    assert_eq!(of(page(TOP, LEAF | BRANCH, &[])), "page 3 is no part of a tree: flags 0x3");
    let mut long = leaf(TOP, &[]);
    long[12..16].copy_from_slice(&1_u32.to_le_bytes()); // overflow
    assert_eq!(of(long), "page 3 is longer than the file");
    let two = |one: &[u8], next: &[u8]| of(leaf(TOP, &[(0, one, b"v"), (0, next, b"v")]));
    assert_eq!(two(b"", b"b"), "the key of element 0 is out of order");
    assert_eq!(two(b"b", b"a"), "the key of element 1 is out of order");
    assert_eq!(two(b"b", b"b"), "the key of element 1 is out of order");
    assert_eq!(of(leaf(TOP, &[(BUCKET, b"b", &bucket(4))])), "a bucket inside a bucket, which etcd never makes");
}

#[test]
fn an_element_outside_its_page_is_told() {
    const OUTSIDE: &str = "element 0 lies outside its page";
    let reach = |page: &[u8], at: usize, word: u32| {
        let mut page = page.to_vec();
        page[HEADER_BYTES + at..HEADER_BYTES + at + 4].copy_from_slice(&word.to_le_bytes());
        told(&file_of_rows(&[page, leaf(ROWS, &[])]))
    };
    let (rows, tops) = (leaf(TOP, &[(0, b"a", b"1")]), branch(TOP, &[(b"a", ROWS)]));
    let room = (PAGE_BYTES - HEADER_BYTES) as u32;
    for word in [room + 1, u32::MAX] {
        // A leaf element has a key offset, key length and value length. A branch element has a key offset and key
        // length.
        assert_eq!([4, 8, 12].map(|at| reach(&rows, at, word)), [OUTSIDE; 3], "{word}");
        assert_eq!([0, 4].map(|at| reach(&tops, at, word)), [OUTSIDE; 2], "{word}");
    }
    assert_eq!(reach(&rows, 12, room - ELEMENT_BYTES as u32 - 1), "1 buckets, 1 rows", "to its last byte");
}

/// Traversal terminates even if a tree has empty or repeated pages.
#[test]
fn a_tree_without_an_end_is_told() {
    let same: Vec<(&[u8], u64)> = vec![(b"a", ROWS); 8];
    let told_of = |times: usize| told(&file_of_rows(&[branch(TOP, &same[..times]), leaf(ROWS, &[])]));
    // The file has five pages, and the branch uses up one of the five visits.
    assert_eq!(told_of(4), "1 buckets, 0 rows");
    assert_eq!(told_of(5), "page 4 or another one is part of the tree twice");
    let chain = |levels: u64| {
        let tops = (TOP..TOP + levels - 1).map(|pgid| branch(pgid, &[(b"a", pgid + 1)]));
        told(&file_of_rows(&tops.chain([leaf(TOP + levels - 1, &[])]).collect::<Vec<_>>()))
    };
    assert_eq!(chain(32), "1 buckets, 0 rows");
    assert_eq!(chain(33), "a tree of more levels than any file needs");
}

/// A meta page is valid only at the offset that its own page size implies.
#[test]
fn of_two_metas_the_newer_one_counts_if_it_is_in_its_place() {
    let sound = file_of_rows(&[leaf(TOP, &[(0, b"a", b"1")])]);
    let high_water = (sound.len() / PAGE_BYTES) as u64;
    // Writes `meta` over page `page_index` of the valid file, keeping `valid_metas` of its original meta pages.
    let with = |place: usize, meta: Meta, own: usize| {
        let mut file = sound.clone();
        file.resize(16 * PAGE_BYTES, 0);
        file[own * PAGE_BYTES..2 * PAGE_BYTES].fill(0);
        file[place * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(&meta.page(1)[..PAGE_BYTES]);
        told(&file)
    };
    let elsewhere = Meta { page_bytes: 4096, root: 99, high_water, txid: 7 };
    assert_eq!(with(1, elsewhere, 2), "1 buckets, 1 rows");
    let (newer, older) = (Meta { page_bytes: 1024, ..elsewhere }, Meta { page_bytes: 1024, txid: 0, ..elsewhere });
    assert_eq!(with(1, newer, 2), "page 99 is named, but there is none");
    assert_eq!(with(0, older, 2), "1 buckets, 1 rows");
    // Without the first meta page, the second is searched for at every page size.
    assert_eq!(with(4, elsewhere, 0), "page 99 is named, but there is none");
    assert!(with(1, elsewhere, 0).starts_with("no valid meta page"));
}

//! Tests the error message of each bbolt validity check, with a small file that fails only that check.

use detcd_io::bbolt::Meta;
use detcd_io::bbolt::fuzz::{Outcome, read};
use detcd_io::bbolt::page::{BRANCH, BUCKET, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF};

const PAGE_BYTES: usize = 1024;
/// Page IDs in a valid file. After the two meta pages come the root, then a bucket's branch and leaf.
const ROOT_PAGE: u64 = 2;
const BUCKET_PAGE: u64 = 3;
const LEAF_PAGE: u64 = 4;

/// Builds a page with elements in leaf layout, each given as flags, key and value.
fn page(pgid: u64, flags: u16, elements: &[(u32, &[u8], &[u8])]) -> Vec<u8> {
    let (mut element_headers, mut data) = (Vec::new(), Vec::new());
    for (index, (word, key, value)) in elements.iter().enumerate() {
        let position = ((elements.len() - index) * ELEMENT_BYTES + data.len()) as u32;
        let (key_len, value_len) = (key.len() as u32, value.len() as u32);
        element_headers.extend([*word, position, key_len, value_len].iter().flat_map(|word| word.to_le_bytes()));
        data.extend([*key, *value].concat());
    }
    let pages = (HEADER_BYTES + element_headers.len() + data.len()).div_ceil(PAGE_BYTES).max(1);
    let header = Header { pgid, flags, count: elements.len() as u16, overflow: pages as u32 - 1 };
    let mut page = [&header.encode()[..], &element_headers, &data].concat();
    page.resize(pages * PAGE_BYTES, 0);
    page
}

fn leaf(pgid: u64, elements: &[(u32, &[u8], &[u8])]) -> Vec<u8> {
    page(pgid, LEAF, elements)
}

fn branch(pgid: u64, elements: &[(&[u8], u64)]) -> Vec<u8> {
    let (mut element_headers, mut data) = (Vec::new(), Vec::new());
    for (index, (key, child)) in elements.iter().enumerate() {
        let position = ((elements.len() - index) * ELEMENT_BYTES + data.len()) as u32;
        element_headers.extend([position, key.len() as u32].iter().flat_map(|word| word.to_le_bytes()));
        element_headers.extend(child.to_le_bytes());
        data.extend(*key);
    }
    let header = Header { pgid, flags: BRANCH, count: elements.len() as u16, overflow: 0 };
    let mut page = [&header.encode()[..], &element_headers, &data].concat();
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
    let meta = |pgid| Meta { page_bytes: PAGE_BYTES as u32, root: ROOT_PAGE, high_water, txid: pgid }.page(pgid);
    [meta(0), meta(1), tree].concat()
}

/// Builds a file with one bucket, whose tree is rooted at the first of `pages`.
fn file_with_bucket(pages: &[Vec<u8>]) -> Vec<u8> {
    file(&[&[leaf(ROOT_PAGE, &[(BUCKET, b"key", &bucket(BUCKET_PAGE))])], pages].concat())
}

fn describe(file: &[u8]) -> String {
    match read(file) {
        Outcome::Refused(cause) => cause,
        Outcome::Read { buckets, rows } => format!("{buckets} buckets, {rows} rows"),
    }
}

#[test]
fn valid_file_is_read() {
    let rows = leaf(LEAF_PAGE, &[(0, b"a", b"1"), (0, b"b", b"")]);
    assert_eq!(describe(&file_with_bucket(&[branch(BUCKET_PAGE, &[(b"a", LEAF_PAGE)]), rows])), "1 buckets, 2 rows");
    let small = inline(&leaf(0, &[(0, b"a", b"1")]));
    assert_eq!(
        describe(&file(&[leaf(ROOT_PAGE, &[(BUCKET, b"key", &small), (BUCKET, b"lease", &small)])])),
        "2 buckets, 2 rows"
    );
}

#[test]
fn high_water_mark_past_end_of_file_is_reported() {
    let mut file = file_with_bucket(&[leaf(BUCKET_PAGE, &[])]);
    for high_water in [5, u64::MAX] {
        let meta = Meta { page_bytes: PAGE_BYTES as u32, root: ROOT_PAGE, high_water, txid: 7 };
        file[PAGE_BYTES..2 * PAGE_BYTES].copy_from_slice(&meta.page(1));
        assert_eq!(describe(&file), format!("the file ends before its page {high_water}"));
    }
}

#[test]
fn invalid_root_bucket_is_reported() {
    let names: Vec<[u8; 2]> = (1..=1001_u16).map(u16::to_be_bytes).collect();
    let empty = inline(&leaf(0, &[])[..HEADER_BYTES]);
    let many: Vec<(u32, &[u8], &[u8])> = names.iter().map(|name| (BUCKET, &name[..], &empty[..])).collect();
    assert_eq!(describe(&file(&[leaf(ROOT_PAGE, &many[..1000])])), "1000 buckets, 0 rows");
    assert_eq!(describe(&file(&[leaf(ROOT_PAGE, &many)])), "too many buckets");
    let with_element = |flags: u32, value: &[u8]| describe(&file(&[leaf(ROOT_PAGE, &[(flags, b"key", value)])]));
    assert_eq!(with_element(0, b"value"), "a row outside any bucket");
    assert_eq!(with_element(BUCKET, &[1; 15]), "a bucket without a root");
    assert_eq!(with_element(BUCKET, &inline(&[0; HEADER_BYTES - 1])), "truncated inline bucket");
    assert_eq!(with_element(BUCKET, &inline(&branch(0, &[]))), "inline bucket is not a leaf page");
    for root in [1, 3, u64::MAX] {
        assert_eq!(with_element(BUCKET, &bucket(root)), format!("page {root} is referenced but does not exist"));
    }
}

#[test]
fn invalid_page_is_reported() {
    let with_page = |page: Vec<u8>| describe(&file_with_bucket(&[page]));
    assert_eq!(with_page(leaf(BUCKET_PAGE + 1, &[])), "page 3 has the wrong page ID 4");
    assert_eq!(with_page(page(BUCKET_PAGE, LEAF | BRANCH, &[])), "page 3 is not a branch or leaf page: flags 0x3");
    let mut long = leaf(BUCKET_PAGE, &[]);
    long[12..16].copy_from_slice(&1_u32.to_le_bytes()); // overflow
    assert_eq!(with_page(long), "page 3 is longer than the file");
    let with_keys = |one: &[u8], next: &[u8]| with_page(leaf(BUCKET_PAGE, &[(0, one, b"v"), (0, next, b"v")]));
    assert_eq!(with_keys(b"", b"b"), "the key of element 0 is out of order");
    assert_eq!(with_keys(b"b", b"a"), "the key of element 1 is out of order");
    assert_eq!(with_keys(b"b", b"b"), "the key of element 1 is out of order");
    assert_eq!(with_page(leaf(BUCKET_PAGE, &[(BUCKET, b"b", &bucket(4))])), "nested bucket, which etcd never creates");
}

#[test]
fn out_of_bounds_element_is_reported() {
    const OUTSIDE: &str = "element 0 lies outside its page";
    let with_field = |page: &[u8], offset: usize, word: u32| {
        let mut page = page.to_vec();
        page[HEADER_BYTES + offset..HEADER_BYTES + offset + 4].copy_from_slice(&word.to_le_bytes());
        describe(&file_with_bucket(&[page, leaf(LEAF_PAGE, &[])]))
    };
    let (leaf_page, branch_page) = (leaf(BUCKET_PAGE, &[(0, b"a", b"1")]), branch(BUCKET_PAGE, &[(b"a", LEAF_PAGE)]));
    let capacity = (PAGE_BYTES - HEADER_BYTES) as u32;
    for word in [capacity + 1, u32::MAX] {
        // A leaf element has a key offset, key length and value length. A branch element has a key offset and key
        // length.
        assert_eq!([4, 8, 12].map(|offset| with_field(&leaf_page, offset, word)), [OUTSIDE; 3], "{word}");
        assert_eq!([0, 4].map(|offset| with_field(&branch_page, offset, word)), [OUTSIDE; 2], "{word}");
    }
    assert_eq!(with_field(&leaf_page, 12, capacity - ELEMENT_BYTES as u32 - 1), "1 buckets, 1 rows", "exact fit");
}

/// Traversal terminates even if a tree has empty or repeated pages.
#[test]
fn repeated_pages_and_excessive_depth_are_reported() {
    let same: Vec<(&[u8], u64)> = vec![(b"a", LEAF_PAGE); 8];
    let with_repeats =
        |times: usize| describe(&file_with_bucket(&[branch(BUCKET_PAGE, &same[..times]), leaf(LEAF_PAGE, &[])]));
    // The file has five pages, and the branch uses up one of the five visits.
    assert_eq!(with_repeats(4), "1 buckets, 0 rows");
    assert_eq!(with_repeats(5), "page 4 or another page occurs in the tree twice");
    let chain = |levels: u64| {
        let branches = (BUCKET_PAGE..BUCKET_PAGE + levels - 1).map(|pgid| branch(pgid, &[(b"a", pgid + 1)]));
        describe(&file_with_bucket(&branches.chain([leaf(BUCKET_PAGE + levels - 1, &[])]).collect::<Vec<_>>()))
    };
    assert_eq!(chain(32), "1 buckets, 0 rows");
    assert_eq!(chain(33), "tree has too many levels");
}

/// A meta page is valid only at the offset that its own page size implies.
#[test]
fn newer_meta_page_wins_if_at_correct_offset() {
    let valid = file_with_bucket(&[leaf(BUCKET_PAGE, &[(0, b"a", b"1")])]);
    let high_water = (valid.len() / PAGE_BYTES) as u64;
    // Writes `meta` over page `page_index` of the valid file, keeping `valid_metas` of its original meta pages.
    let with_meta = |page_index: usize, meta: Meta, valid_metas: usize| {
        let mut file = valid.clone();
        file.resize(16 * PAGE_BYTES, 0);
        file[valid_metas * PAGE_BYTES..2 * PAGE_BYTES].fill(0);
        file[page_index * PAGE_BYTES..][..PAGE_BYTES].copy_from_slice(&meta.page(1)[..PAGE_BYTES]);
        describe(&file)
    };
    let other_page_size = Meta { page_bytes: 4096, root: 99, high_water, txid: 7 };
    assert_eq!(with_meta(1, other_page_size, 2), "1 buckets, 1 rows");
    let (newer, older) =
        (Meta { page_bytes: 1024, ..other_page_size }, Meta { page_bytes: 1024, txid: 0, ..other_page_size });
    assert_eq!(with_meta(1, newer, 2), "page 99 is referenced but does not exist");
    assert_eq!(with_meta(0, older, 2), "1 buckets, 1 rows");
    // Without the first meta page, the second is searched for at every page size.
    assert_eq!(with_meta(4, other_page_size, 0), "page 99 is referenced but does not exist");
    assert!(with_meta(1, other_page_size, 0).starts_with("no valid meta page"));
}

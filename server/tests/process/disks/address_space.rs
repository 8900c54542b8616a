//! A member under `ulimit -v`.

use super::{count, fill, run_with_limits};
use crate::member::TestDir;

#[tokio::test]
async fn store_is_defragmented_under_an_address_space_limit() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    // glibc reserves address space for each CPU otherwise.
    let limits = "export MALLOC_ARENA_MAX=1; ulimit -v $((4096 * 1024))";
    let mut member = run_with_limits(&test_dir, limits);
    let mut client = test_dir.wait_until_serving(&mut member).await;
    for keys in 1..=3 {
        fill(&mut client, keys).await;
        let response = test_dir.request(test_dir.client_port, "POST /v3/maintenance/defragment", "", b"{}");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(count(&mut client).await, i64::from(keys));
    }
}

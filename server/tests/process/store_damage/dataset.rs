//! Known contents for a store, and every way in which a client can read them.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_io::disk::RealDisk;
use detcd_io::store::database;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::{Event, KeyValue};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::transport::Channel;

const PREFIXES: usize = 8;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes one version of about 300 keys in 24 transactions, some compressed and split. Returns the last revision.
pub(super) async fn write_round(kv: &mut KvClient<Channel>, round: usize) -> i64 {
    let mut revision = 0;
    for txn in 0..24 {
        let operation = |offset: usize| {
            let number = txn * 12 + offset;
            let key = format!("{}/{number:03}", number % PREFIXES).into();
            let (noise, repeats) = if number.is_multiple_of(40) { (4_500, 900) } else { (0, number % 30) };
            let value = (format!("{round}:{number};").repeat(repeats) + &detcd_tests::incompressible(noise)).into();
            let request = match (number + round) % 17 {
                0 => pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }),
                _ => pb::request_op::Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }),
            };
            pb::RequestOp { request: Some(request) }
        };
        // Some keys keep their first value, which a compaction then has to keep.
        let success = (0..if round == 0 { 12 } else { 8 }).map(operation).collect();
        let response = kv.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        revision = response.into_inner().header.unwrap().revision;
    }
    revision
}

/// What an undamaged member returns.
pub(super) struct Expected {
    compacted: i64,
    revision: i64,
    ranges: Vec<Vec<KeyValue>>,
    events: Vec<Event>,
    backup: BackupRows,
}

/// The rows of a backup by table and key, without those that differ between members or starts.
type BackupRows = BTreeMap<(Vec<u8>, Vec<u8>), Vec<u8>>;

impl Expected {
    pub(super) async fn read(channel: &Channel, compacted: i64, revision: i64) -> Self {
        let (mut ranges, mut events) = (Vec::new(), Vec::new());
        for prefix in 0..PREFIXES {
            ranges.push(range(channel, prefix).await.unwrap());
        }
        watch(channel, compacted + 1, revision, &mut events).await.unwrap();
        assert!(ranges.iter().all(|range| 20 < range.len()) && 100 < events.len());
        Self { compacted, revision, ranges, events, backup: backup(channel).await.unwrap() }
    }

    /// Panics on any wrong response. Returns whether all reads succeeded. `first` selects the read that comes first,
    /// since a member may stop serving after it.
    pub(super) async fn check(&self, channel: &Channel, first: usize, context: &str) -> bool {
        let mut successes = 0;
        for read in (0..3).map(|read| (first + read) % 3) {
            let check = async {
                match read {
                    0 => self.check_ranges(channel, context).await,
                    1 => self.check_watch(channel, context).await,
                    _ => backup(channel).await.map(|rows| self.check_backup(&rows, context)),
                }
            };
            successes += usize::from(matches!(tokio::time::timeout(READ_TIMEOUT, check).await, Ok(Ok(()))));
        }
        successes == 3
    }

    fn check_backup(&self, rows: &BackupRows, context: &str) {
        let names = rows.keys().chain(self.backup.keys()).filter(|name| rows.get(name) != self.backup.get(name));
        let wrong: Vec<_> =
            names.map(|(table, key)| format!("{}/{}", table.escape_ascii(), key.escape_ascii())).collect();
        assert!(wrong.is_empty(), "wrong backup: {context}: {wrong:?}");
    }

    async fn check_ranges(&self, channel: &Channel, context: &str) -> Result<(), Status> {
        let mut result = Ok(());
        for (prefix, expected) in self.ranges.iter().enumerate() {
            let read = range(channel, prefix).await;
            let checked = read.map(|kvs| assert!(kvs == *expected, "wrong range {prefix}: {context}"));
            result = result.and(checked);
        }
        result
    }

    async fn check_watch(&self, channel: &Channel, context: &str) -> Result<(), Status> {
        let mut events = Vec::new();
        let result = watch(channel, self.compacted + 1, self.revision, &mut events).await;
        let is_right = if result.is_ok() { events == self.events } else { self.events.starts_with(&events) };
        assert!(is_right, "wrong events: {context}");
        result
    }
}

async fn range(channel: &Channel, prefix: usize) -> Result<Vec<KeyValue>, Status> {
    let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
    let request = pb::RangeRequest { key, range_end, ..Default::default() };
    Ok(KvClient::new(channel.clone()).range(request).await?.into_inner().kvs)
}

async fn watch(channel: &Channel, start_revision: i64, last: i64, events: &mut Vec<Event>) -> Result<(), Status> {
    let create =
        pb::WatchCreateRequest { key: "0".into(), range_end: "9".into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
    while events.last().is_none_or(|event| event.kv.as_ref().unwrap().mod_revision < last) {
        let response = responses.message().await?.filter(|response| !response.canceled);
        events.extend(response.ok_or_else(|| Status::cancelled("the watch ended"))?.events);
    }
    Ok(())
}

async fn backup(channel: &Channel) -> Result<BackupRows, Status> {
    let mut chunks = MaintenanceClient::new(channel.clone()).snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let (file, mut bytes) = (tempfile::NamedTempFile::new().unwrap(), Vec::new());
    while let Some(chunk) = chunks.message().await? {
        bytes.extend(chunk.blob);
    }
    if bytes.len() % 512 != 32 {
        return Err(Status::data_loss("the backup has no checksum"));
    }
    std::fs::write(file.path(), bytes).unwrap();
    let mut rows = BackupRows::new();
    let mut on_row = |table: &[u8], key: &[u8], value: &[u8]| {
        if !matches!(key, b"consistent_index" | b"term" | b"confState") {
            rows.insert((table.into(), key.into()), value.into());
        }
        Ok(())
    };
    database::read(&RealDisk::default(), file.path(), &mut on_row).await.unwrap();
    Ok(rows)
}

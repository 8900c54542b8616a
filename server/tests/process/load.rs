//! A write load that records every acknowledged write, and a check that none was lost.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

const WRITERS: usize = 8;

#[derive(Clone, Debug, Eq, PartialEq)]
struct AckedWrite {
    key: String,
    value: String,
}

/// All acknowledged writes by revision, across restarts of the member.
#[derive(Default)]
pub(crate) struct Load {
    by_revision: Arc<Mutex<BTreeMap<i64, AckedWrite>>>,
    /// Each writer's sequence number. It continues across restarts, so every value is unique.
    next: Arc<Mutex<[u64; WRITERS]>>,
    checked_revision: i64,
}

impl Load {
    pub(crate) fn acknowledged(&self) -> u64 {
        self.by_revision.lock().unwrap().len() as u64
    }

    /// Writes for `duration`, then calls `kill` and stops.
    pub(crate) async fn run(&self, client: &KvClient<Channel>, duration: Duration, kill: impl FnOnce()) {
        let stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let (mut client, stop) = (client.clone(), Arc::clone(&stop));
                let (acknowledged, next) = (Arc::clone(&self.by_revision), Arc::clone(&self.next));
                tokio::spawn(async move {
                    while !stop.load(Ordering::Relaxed) {
                        let number = {
                            let mut next = next.lock().unwrap();
                            next[writer] += 1;
                            next[writer]
                        };
                        let write = AckedWrite {
                            key: format!("key-{writer}-{}", number % 5),
                            value: format!("{writer}/{number}"),
                        };
                        let (key, value) = (write.key.clone().into(), write.value.clone().into());
                        let Ok(response) = client.put(pb::PutRequest { key, value, ..Default::default() }).await else {
                            return;
                        };
                        let revision = response.into_inner().header.unwrap().revision;
                        let previous = acknowledged.lock().unwrap().insert(revision, write);
                        assert_eq!(previous, None, "revision {revision} was acknowledged twice");
                    }
                })
            })
            .collect();
        tokio::time::sleep(duration).await;
        kill();
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.await.unwrap();
        }
    }

    /// Like [`Self::check`], for the writes that survive a compaction at `compacted`.
    pub(crate) async fn check_since(&mut self, client: &KvClient<Channel>, compacted: i64) {
        self.by_revision.lock().unwrap().retain(|revision, _| compacted <= *revision);
        self.checked_revision = 0;
        self.check(client).await;
    }

    /// Asserts that acknowledged writes are readable at their revisions: all since the last check, and a sample of
    /// older ones.
    pub(crate) async fn check(&mut self, client: &KvClient<Channel>) {
        let acknowledged = self.by_revision.lock().unwrap().clone();
        let mut client = client.clone();
        let last = acknowledged.keys().last().copied().unwrap_or(1);
        for (revision, write) in &acknowledged {
            if *revision <= self.checked_revision && revision % 997 != 0 {
                continue;
            }
            let request = pb::RangeRequest { key: write.key.clone().into(), revision: *revision, ..Default::default() };
            let response = client.range(request).await.unwrap().into_inner();
            assert!(response.header.unwrap().revision >= last, "the store's revision went backwards");
            let kv = response.kvs.first().unwrap_or_else(|| panic!("revision {revision}: {write:?} is lost"));
            assert_eq!(kv.mod_revision, *revision, "{write:?}");
            assert_eq!(kv.value, write.value, "{write:?}");
        }
        self.checked_revision = last;
    }
}

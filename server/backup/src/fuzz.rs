//! The fuzz target of the archive decoder: names, listings, objects and restores.
//!
//! An input is a concatenation of unencrypted objects. Their checksums are recomputed, so that mutations get past them.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::backup::catalog::{Catalog, RestorePlan, Target, unused_revision};
use detcd_core::backup::record::Record;
use detcd_core::backup::retention::Retention;
use detcd_core::backup::times::Selection;
use futures_util::StreamExt as _;
use twox_hash::XxHash3_64;

use crate::archive::{Archive, Listed, Storage, StorageFuture};
use crate::error::BackupError;
use crate::format::{MAGIC, take_field};
use crate::inspect;
use crate::replay::{History, Replay};

const OBJECTS_MAX: usize = 12;

struct Objects(BTreeMap<String, Bytes>);

impl Storage for Objects {
    fn put(&self, _: String, _: Bytes) -> StorageFuture<'_, ()> {
        unreachable!("a restore only reads")
    }

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>> {
        Box::pin(ready(Ok(self.0.get(&name).cloned())))
    }

    fn list(&self, _: String, _: String) -> StorageFuture<'_, Vec<Listed>> {
        let listed = self.0.iter().map(|(name, object)| Listed {
            name: name.clone(),
            bytes: object.len() as u64,
            stored_millis: 0,
        });
        Box::pin(ready(Ok(listed.collect())))
    }

    fn delete(&self, _: Vec<String>) -> StorageFuture<'_, usize> {
        unreachable!("a restore only reads")
    }
}

fn named(object: &[u8]) -> Option<(String, Bytes)> {
    let (contents, _) = object.split_last_chunk::<8>()?;
    let name = str::from_utf8(take_field(&mut contents.get(MAGIC.len() + 1..)?)?).ok()?;
    assert!(Record::parse(name).is_none_or(|record| record.name() == name));
    Some((name.to_owned(), [contents, &XxHash3_64::oneshot(contents).to_be_bytes()].concat().into()))
}

/// Returns the number of restores that succeeded.
#[must_use]
pub fn restore_all(input: &[u8]) -> usize {
    let starts = (0..input.len()).filter(|start| input[*start..].starts_with(MAGIC)).take(OBJECTS_MAX);
    let bounds: Vec<usize> = starts.chain([input.len()]).collect();
    let objects = bounds.windows(2).filter_map(|bounds| named(&input[bounds[0]..bounds[1]])).collect();
    let archive = Archive { storage: Arc::new(Objects(objects)), cipher: None };
    let mut restores = pin!(async {
        let mut count = 0;
        for (timeline, catalog) in archive.timelines().await.expect("the listing is in memory") {
            count += restore_timeline(&archive, timeline, &catalog).await;
        }
        count
    });
    // The future may yield, but never waits.
    loop {
        if let Poll::Ready(count) = restores.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return count;
        }
    }
}

async fn restore_timeline(archive: &Archive, timeline: u64, catalog: &Catalog) -> usize {
    inspect::check_all(archive, timeline, catalog).count().await;
    let _ = Retention { age: Some(Duration::ZERO), snapshots: None }.expired(catalog, Duration::ZERO);
    let _ = (catalog.windows(), unused_revision([catalog].into_iter(), u64::MAX));
    let mut count = 0;
    for segment in catalog.segments() {
        let mut plans = Vec::from_iter(catalog.plan(Target::Revision(segment.revision)));
        let millis = segment.millis.saturating_sub(1);
        if let Ok(mut selection) = Selection::new(catalog, millis)
            && inspect::refine(archive, timeline, catalog, &mut selection, millis).await.is_ok()
        {
            plans.push(selection.plan);
        }
        for (plan, history) in plans.into_iter().zip([History::Uncompacted, History::Discarded]) {
            count += usize::from(restore(archive, timeline, plan, history).await.is_ok());
        }
    }
    count
}

async fn restore(archive: &Archive, timeline: u64, plan: RestorePlan, history: History) -> Result<(), BackupError> {
    Replay::open(archive.clone(), timeline, plan, history).await?.scan_keys(&mut |_, _| Ok(())).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_restore_and_no_altered_byte_panics() {
        for seed in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds/archive")).unwrap() {
            let seed = std::fs::read(seed.unwrap().path()).unwrap();
            let intact = restore_all(&seed);
            let detected = (0..seed.len()).step_by(1 + seed.len() / 500).filter(|offset| {
                let mut altered = seed.clone();
                altered[*offset] ^= 1;
                restore_all(&altered) < intact
            });
            assert!(100 < detected.count());
        }
    }
}

//! A leader's claim on a timeline. A leader that lists a higher or rival claim neither uploads nor deletes there.
//!
//! Releases of format 1 see only the legacy claim, so it is kept current while a member runs one, and replaced whenever
//! one has written it.

use std::sync::Mutex;

use detcd_core::backup::clock::Reading;
use detcd_core::backup::ownership::Claim;
use detcd_core::backup::record::{Format, Record, Records};

use crate::archive::Archive;
use crate::error::BackupError;
use crate::survey::{Survey, lock};

pub(crate) struct Fence<'a> {
    archive: &'a Archive,
    timeline: u64,
    pub(crate) claim: Claim,
    /// The legacy claim as this leader left it.
    legacy: Mutex<Option<Claim>>,
}

impl<'a> Fence<'a> {
    pub(crate) const fn new(archive: &'a Archive, timeline: u64, claim: Claim) -> Self {
        Self { archive, timeline, claim, legacy: Mutex::new(None) }
    }

    /// Claims a timeline with these claims, of which none fences this one. Returns the format to write.
    pub(crate) async fn acquire(
        &self,
        records: &Records,
        mut legacy: Option<Claim>,
        survey: &Survey,
    ) -> Result<Format, BackupError> {
        let format = records.format(legacy, &survey.formats());
        let is_foreign =
            legacy != *lock(&self.legacy) && legacy.is_some_and(|legacy| records.claims().all(|claim| claim != legacy));
        if legacy != Some(self.claim) && (format == Format::V1 || is_foreign) {
            match self.archive.set_legacy_claim(self.timeline, self.claim).await {
                Ok(()) => legacy = Some(self.claim),
                // Those releases cannot upload to write-once storage either.
                Err(error) if error.is_refusal() && legacy.is_some() => {}
                Err(error) => return Err(error),
            }
        }
        *lock(&self.legacy) = legacy;
        let record = Record::Claim(self.claim, format);
        if records.stored_millis(record).is_none() {
            self.add_timed(record, survey).await?;
        }
        Ok(format)
    }

    /// Adds a record, and takes its modification time as a reading of the storage's clock.
    pub(crate) async fn add_timed(&self, record: Record, survey: &Survey) -> Result<(), BackupError> {
        let sent = survey.now();
        self.archive.add_record(self.timeline, record).await?;
        let (received, name) = (survey.now(), record.name());
        let records = self.archive.records_after(self.timeline, &name[..name.len() - 1]).await?;
        let millis = records.stored_millis(record).ok_or(BackupError::ClaimLost)?;
        *lock(&survey.storage_clock) = Some(Reading { millis, sent, received });
        Ok(())
    }

    pub(crate) async fn check(&self) -> Result<(), BackupError> {
        let after = Record::before_claims(self.claim.term);
        let records = self.archive.records_after(self.timeline, &after);
        let (records, legacy) =
            futures_util::future::try_join(records, self.archive.legacy_claim(self.timeline)).await?;
        let is_held = records.claims().any(|claim| claim == self.claim)
            && !records.claims().any(|claim| self.claim.is_fenced_by(claim))
            && legacy == *lock(&self.legacy);
        if is_held { Ok(()) } else { Err(BackupError::ClaimLost) }
    }
}

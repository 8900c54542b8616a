//! The Diagnostics gRPC service, a detcd extension for `detcdctl diagnose`, `top`, `quota` and `backup`.
//!
//! Invariant: it serves only administrators, because log lines and watched ranges contain keys.

use std::time::Duration;

use bytes::Bytes;
use detcd_common::log::Log;
use detcd_common::status::Refused;
use detcd_core::mvcc::key_range::KeyRangeEnd;
use detcd_core::watch::WatchedRange;
use detcd_io::store::backend::Backend;
use detcd_proto::detcdpb as pb;
use detcd_proto::detcdpb::diagnostics_server::Diagnostics;
use tonic::{Request, Response, Status};

use crate::auth::Authorizer;
use crate::context::{ServerContext, respond};
use crate::maintenance::flush_backup;
use crate::read_index::read_barrier;
use crate::request::caller::Administrator;

/// A page of watched ranges ends once its keys reach this size.
const PAGE_BYTES: usize = 1 << 20;

/// Process-level information for diagnostic reports.
#[derive(Clone, Debug)]
pub struct ProcessInfo {
    /// Every flag that was set, with secrets redacted.
    pub settings: Vec<String>,
    /// The server log, which retains its recent lines.
    pub log: Log,
}

/// Implements the Diagnostics service for a member.
pub struct DiagnosticsService<B> {
    member: ServerContext<B>,
    process: ProcessInfo,
}

impl<B: Backend> DiagnosticsService<B> {
    pub const fn new(member: ServerContext<B>, process: ProcessInfo) -> Self {
        Self { member, process }
    }

    async fn require_admin<T: Sync>(&self, request: &Request<T>) -> Result<Administrator, Status> {
        Authorizer::new(&self.member).require_local_admin(self.member.check_metadata_allow_learner(request)?).await
    }
}

#[tonic::async_trait]
impl<B: Backend> Diagnostics for DiagnosticsService<B> {
    async fn report(&self, request: Request<pb::ReportRequest>) -> Result<Response<pb::ReportResponse>, Status> {
        let _admin = self.require_admin(&request).await?;
        respond(pb::ReportResponse {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            settings: self.process.settings.clone(),
            log: self.process.log.recent(),
        })
    }

    async fn quotas(&self, request: Request<pb::QuotasRequest>) -> Result<Response<pb::QuotasResponse>, Status> {
        let admin = self.require_admin(&request).await?;
        read_barrier(&self.member, admin.caller()).await?;
        let tenants = self.member.store().tenants();
        let quotas = tenants.all().iter().map(|(prefix, tenant)| pb::PrefixQuota {
            prefix: prefix.clone(),
            max_bytes: tenant.quota.bytes,
            max_keys: tenant.quota.keys,
            max_rate: tenant.quota.rate,
            bytes: tenant.used().map(|used| used.bytes.unsigned_abs()),
            keys: tenant.used().map(|used| used.keys.unsigned_abs()),
        });
        respond(pb::QuotasResponse { quotas: quotas.collect() })
    }

    async fn flush_backup(
        &self,
        request: Request<pb::FlushBackupRequest>,
    ) -> Result<Response<pb::FlushBackupResponse>, Status> {
        let admin = self.require_admin(&request).await?;
        read_barrier(&self.member, admin.caller()).await?;
        respond(flush_backup::run(&self.member, request.get_ref().snapshot).await?)
    }

    async fn writers(&self, request: Request<pb::WritersRequest>) -> Result<Response<pb::WritersResponse>, Status> {
        let _admin = self.require_admin(&request).await?;
        let window = Duration::from_secs(request.get_ref().seconds).min(Duration::from_hours(24));
        let writers =
            self.member.counters().writers.snapshot(window).into_iter().map(|((user, address), (requests, bytes))| {
                pb::Writer {
                    user,
                    address: address.map(|address| address.to_string()).unwrap_or_default(),
                    requests,
                    bytes,
                }
            });
        respond(pb::WritersResponse { writers: writers.collect() })
    }

    async fn watched_ranges(
        &self,
        request: Request<pb::WatchedRangesRequest>,
    ) -> Result<Response<pb::WatchedRangesResponse>, Status> {
        let admin = self.require_admin(&request).await?;
        let page = self.member.fanout().ranges(&admin, request.get_ref().after).await.map_err(|_| Refused::Stopped)?;
        let mut bytes = 0;
        let ranges = page.into_iter().map(encode).take_while(|range| {
            let fits = bytes < PAGE_BYTES;
            bytes += range.key.len() + range.range_end.len();
            fits
        });
        respond(pb::WatchedRangesResponse { ranges: ranges.collect() })
    }
}

fn encode(WatchedRange { id, range, watchers }: WatchedRange) -> pb::WatchedRange {
    let range_end = match range.end {
        KeyRangeEnd::One => Bytes::new(),
        KeyRangeEnd::Before(end) => end,
        KeyRangeEnd::Open => Bytes::from_static(b"\0"),
    };
    pb::WatchedRange { id, key: range.key, range_end, watchers: watchers as u64 }
}

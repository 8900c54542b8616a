//! The Maintenance service: status, hashes, alarms, defragmentation, snapshots, leadership and downgrades.

use detcd_common::program::VERSION;
use detcd_common::status::{self, Refused};
use detcd_core::alarm::{Alarm, Alarms};
use detcd_core::apply::permit::Action;
use detcd_core::command::{AlarmAction, AlarmKind};
use detcd_core::ids::MemberId;
use detcd_core::membership::Membership;
use detcd_core::reply::{Rejected, Reply};
use detcd_io::clock::Instant;
use detcd_io::codec::entry::Field;
use detcd_io::coop;
use detcd_io::limits;
use detcd_io::mutants::mutated;
use detcd_io::pacing::Pace;
use detcd_io::store::backend::Backend;
use detcd_io::store::hash::HashAll;
use detcd_io::store::metadata_digest::RECORDING_MEMBER;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::maintenance_server::Maintenance;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::snapshot;
use crate::audit::{Call, Outcome};
use crate::auth::Authorizer;
use crate::cluster::downgrade::Downgrades;
use crate::cluster::membership::Members;
use crate::context::{ServerContext, respond};
use crate::corruption::hashes::{HashError, hash_keys};
use crate::proposals::Proposer;
use crate::read_index::read_barrier;
use crate::request::caller::{Administrator, Caller};
use crate::task;

/// The number of snapshot chunks that may be queued for the client.
const SNAPSHOT_CHUNKS_MAX: usize = 2;

/// Implements the Maintenance service for a member.
pub struct MaintenanceService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> MaintenanceService<B> {
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }
}

impl<B: Backend> MaintenanceService<B> {
    /// The KV hash at a revision, or at the current one for zero.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or a fatal local error occurred.
    pub async fn kv_hash(&self, _: &Administrator, revision: i64) -> Result<pb::HashKvResponse, Status> {
        let store = self.member.store();
        let hash = match store.compaction_hash(revision) {
            Some(hash) => hash,
            None => {
                let started = Instant::now();
                let hash = hash_keys(store, revision).await.map_err(|reason| match reason {
                    HashError::Rejected(reason) => status::status(status::rejected(reason)),
                    HashError::Fault(fault) => self.member.fail(fault),
                })?;
                self.member.counters().maintenance.key_hashes.observe(started.elapsed());
                hash
            }
        };
        let mut hash_revision = hash.revision;
        if mutated!(HashAndRevisionApart) && revision == 0 {
            hash_revision = store.current();
        }
        Ok(pb::HashKvResponse {
            header: Some(self.member.header(store.current())),
            hash: hash.hash,
            compact_revision: hash.compacted,
            hash_revision,
        })
    }
}

fn alarm_member(alarm: Alarm) -> pb::AlarmMember {
    pb::AlarmMember { member_id: alarm.member.0, alarm: alarm.kind.number() }
}

fn downgrade_info(membership: &Membership) -> pb::DowngradeInfo {
    let downgrade = membership.downgrade();
    pb::DowngradeInfo { enabled: downgrade.enabled, target_version: downgrade.target.clone() }
}

/// The `errors` of a Status response. Alarms are in Go's protobuf text format.
fn status_errors(leaderless: bool, alarms: &Alarms) -> Vec<String> {
    let mut errors = Vec::new();
    if leaderless {
        errors.push("etcdserver: no leader".to_owned());
    }
    errors.extend(alarms.iter().map(|Alarm { member, kind }| {
        let member = if member.0 == 0 { String::new() } else { format!("memberID:{} ", member.0) };
        match pb::AlarmType::try_from(kind.number()) {
            Ok(kind) => format!("{member}alarm:{}", kind.as_str_name()),
            Err(_) => format!("{member}alarm:{}", kind.number()),
        }
    }));
    errors
}

impl<B: Backend> MaintenanceService<B> {
    /// Lists the active alarms with a linearizable read. Alarm requests normally go through Raft, which accepts no
    /// entries while the disk is full.
    async fn read_alarms(
        &self,
        caller: &Caller,
        request: &pb::AlarmRequest,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        read_barrier(&self.member, caller).await?;
        let store = self.member.store();
        let alarms = store.alarms().of_kind(AlarmKind::from_number(request.alarm)).map(alarm_member).collect();
        respond(pb::AlarmResponse { header: Some(self.member.header(store.current())), alarms })
    }
}

#[tonic::async_trait]
impl<B: Backend> Maintenance for MaintenanceService<B> {
    async fn status(&self, request: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        let caller = self.member.check_metadata_allow_learner(&request)?;
        let _permit = Authorizer::new(&self.member).permit(&caller, Action::Authenticated).await?;
        let store = self.member.store();
        let state = self.member.driver().state();
        let size = store.size();
        let leader = state.leader();
        let disk_full = state.is_disk_full().then(|| status::DISK_FULL.to_owned());
        respond(pb::StatusResponse {
            header: Some(self.member.header(store.current())),
            version: VERSION.to_owned(),
            db_size: i64::try_from(size.allocated).unwrap_or(i64::MAX),
            leader: leader.map_or(0, |id| id.0),
            raft_index: state.committed().0,
            raft_term: state.term().0,
            raft_applied_index: state.applied().0,
            errors: status_errors(leader.is_none(), &store.alarms()).into_iter().chain(disk_full).collect(),
            db_size_in_use: i64::try_from(size.in_use).unwrap_or(i64::MAX),
            is_learner: self.member.is_learner(),
            storage_version: store.storage_version().map_or(String::new(), |version| version.to_string()),
            db_size_quota: self.member.limits().quota_bytes,
            downgrade_info: Some(downgrade_info(&store.membership())),
        })
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> Result<Response<pb::HashKvResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let admin = Authorizer::new(&self.member).require_local_admin(caller).await?;
        respond(self.kv_hash(&admin, request.get_ref().revision).await?)
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let _admin = Authorizer::new(&self.member).require_local_admin(caller).await?;
        let store = self.member.store();
        let started = Instant::now();
        let mut hasher = HashAll::new(store);
        let hash = loop {
            match hasher.advance(limits::READ_KEYS_PER_STEP).map_err(|fault| self.member.fail(fault))? {
                Some(hash) => break hash,
                None => coop::yield_now().await,
            }
        };
        self.member.counters().maintenance.hashes.observe(started.elapsed());
        respond(pb::HashResponse { header: Some(self.member.header(store.current())), hash })
    }

    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let mut request = request.into_inner();
        let is_get = AlarmAction::from_number(request.action) == AlarmAction::Get;
        // A list ignores the member, but this one would make apply scan all leases.
        if is_get && request.member_id == RECORDING_MEMBER.0 {
            request.member_id = 0;
        }
        let authorizer = Authorizer::new(&self.member);
        if is_get {
            let _permit = authorizer.permit(&caller, Action::Authenticated).await?;
        } else {
            authorizer.require_admin(caller.clone()).await?;
        }
        // etcd proposes an unknown action and then panics.
        if let AlarmAction::Unknown(number) = AlarmAction::from_number(request.action) {
            return Err(Status::invalid_argument(format!("etcdserver: unknown alarm action {number}")));
        }
        let is_disarming = AlarmAction::from_number(request.action) == AlarmAction::Deactivate
            && AlarmKind::from_number(request.alarm) == AlarmKind::Corrupt;
        if is_disarming && self.member.driver().state().store_health().is_read_only() {
            return Err(Status::failed_precondition("the store is still corrupt; restore a backup or salvage it"));
        }
        if is_get && self.member.driver().state().is_disk_full() {
            return self.read_alarms(&caller, &request).await;
        }
        let applied = Proposer::new(&self.member).propose(&caller, Field::Alarm, &request).await?;
        let reply = applied.reply.map_err(|reason| status::status(status::rejected(reason)))?;
        let Reply::Alarms(alarms) = reply else { unreachable!("expected an Alarms reply, got {reply:?}") };
        let alarms = alarms.into_iter().map(alarm_member).collect();
        respond(pb::AlarmResponse { header: Some(self.member.header(applied.revision)), alarms })
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let admin = Authorizer::new(&self.member).require_local_admin(caller).await?;
        if self.member.driver().state().store_health().is_read_only() {
            return Err(status::status(status::rejected(Rejected::Corrupt)));
        }
        let maintenance = self.member.maintenance().clone();
        let guard = self.member.limits().stop_grpc_on_defrag.then(|| maintenance.report_not_serving());
        let mut record = Authorizer::new(&self.member).audit(&admin, Call::new("Defragment", None)).await;
        let admin = admin.clone();
        // A separate task, so that defragmentation continues if the client cancels.
        let task = task::spawn(async move {
            let _guard = guard;
            maintenance.defragment(&admin).await
        });
        let result = task::join(task).await.ok_or(Refused::Stopped)?;
        record.finish(result.as_ref().map_or_else(|cause| Outcome::Failed(cause), |()| Outcome::Succeeded));
        result.map_err(Status::unknown)?;
        respond(pb::DefragmentResponse { header: None })
    }

    type SnapshotStream = ReceiverStream<Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = self.member.check_metadata_allow_learner(&request)?;
        let admin = snapshot::catch_up_and_authorize(&self.member, caller).await?;
        Authorizer::new(&self.member).audit(&admin, Call::new("Snapshot", None)).await.finish(Outcome::Succeeded);
        let member = self.member.clone();
        let (chunks, stream) = mpsc::channel(SNAPSHOT_CHUNKS_MAX);
        task::spawn(async move {
            let version = member.store().storage_version().map_or(String::new(), |version| version.to_string());
            let (started, pace) = (Instant::now(), Pace::start(member.driver().shared_state()));
            let result = tokio::select! {
                result = snapshot::create(&member, &admin) => result,
                // A client that disconnects while waiting needs no snapshot.
                () = chunks.closed() => return,
            };
            match result {
                Ok(store_copy) => {
                    snapshot::send(store_copy, version, chunks, pace).await;
                    member.counters().maintenance.snapshots.observe(started.elapsed());
                }
                Err(status) => drop(chunks.send(Err(status)).await),
            }
        });
        respond(ReceiverStream::new(stream))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let admin = Authorizer::new(&self.member).require_local_admin(caller).await?;
        let transferee = MemberId(request.get_ref().target_id);
        let mut record = Authorizer::new(&self.member).audit(&admin, Call::new("MoveLeader", Some(transferee))).await;
        let result = Members::new(&self.member).move_leader(&admin, transferee).await;
        record.finish(result.as_ref().map_or_else(|status| Outcome::Failed(status.message()), |()| Outcome::Succeeded));
        result?;
        // etcd omits the header here.
        respond(pb::MoveLeaderResponse { header: None })
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let admin = Authorizer::new(&self.member).require_admin(caller).await?;
        let pb::DowngradeRequest { action, version } = request.get_ref();
        let version = match pb::downgrade_request::DowngradeAction::try_from(*action) {
            Ok(pb::downgrade_request::DowngradeAction::Validate) => {
                Downgrades::new(&self.member).validate_downgrade(&admin, version).await?
            }
            Ok(pb::downgrade_request::DowngradeAction::Enable) => {
                Downgrades::new(&self.member).enable_downgrade(&admin, version).await?
            }
            Ok(pb::downgrade_request::DowngradeAction::Cancel) => {
                Downgrades::new(&self.member).cancel_downgrade(&admin).await
            }
            Err(_) => return Err(Refused::UnknownMethod.into()),
        };
        respond(pb::DowngradeResponse { header: Some(self.member.header(self.member.store().current())), version })
    }
}

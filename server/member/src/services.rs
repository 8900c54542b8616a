//! The gRPC services that every host offers to clients.

use std::sync::Arc;

use detcd_io::store::backend::Backend;
use detcd_services::context::ServerContext;
use detcd_services::grpc::auth::AuthService;
use detcd_services::grpc::cluster::ClusterService;
use detcd_services::grpc::election::ElectionService;
use detcd_services::grpc::health::HealthService;
use detcd_services::grpc::kv::KvService;
use detcd_services::grpc::lease::LeaseService;
use detcd_services::grpc::lock::LockService;
use detcd_services::grpc::maintenance::MaintenanceService;
use detcd_services::grpc::watch::WatchService;

/// Hosts destructure this, so that a service that one of them omits is a compile error.
pub struct Services<B> {
    pub auth: Arc<AuthService<B>>,
    pub cluster: Arc<ClusterService<B>>,
    pub election: Arc<ElectionService<B>>,
    pub health: Arc<HealthService<B>>,
    pub kv: Arc<KvService<B>>,
    pub lease: Arc<LeaseService<B>>,
    pub lock: Arc<LockService<B>>,
    pub maintenance: Arc<MaintenanceService<B>>,
    pub watch: Arc<WatchService<B>>,
}

impl<B: Backend> Services<B> {
    #[must_use]
    pub fn new(member: &ServerContext<B>) -> Self {
        Self {
            auth: Arc::new(AuthService::new(member.clone())),
            cluster: Arc::new(ClusterService::new(member.clone())),
            election: Arc::new(ElectionService::new(member.clone())),
            health: Arc::new(HealthService::new(member.clone())),
            kv: Arc::new(KvService::new(member.clone())),
            lease: Arc::new(LeaseService::new(member.clone())),
            lock: Arc::new(LockService::new(member.clone())),
            maintenance: Arc::new(MaintenanceService::new(member.clone())),
            watch: Arc::new(WatchService::new(member.clone())),
        }
    }
}

//! The kinds of run.

/// The kind of simulation run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// Driver, Raft engine, WAL and store. Clients call the services in-process.
    Engine,
    /// The whole server, with generated gRPC clients over a simulated network.
    Server,
    /// Several members, each as in an engine run, connected by a faulty network.
    Cluster,
    /// A cluster of whole servers, with generated gRPC clients on a separate simulated network.
    Services,
    /// A cluster run with authentication enabled. Most clients have limited permissions.
    Users,
    /// A cluster run with `--auto-cluster`, lost volumes, scaling and stale DNS, under a light load.
    Auto,
    /// A cluster run that draws all features and faults independently.
    Swarm,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 7] =
        [Self::Engine, Self::Server, Self::Cluster, Self::Services, Self::Users, Self::Auto, Self::Swarm];

    /// The name used on the command line and in the ledger.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Engine => "engine",
            Self::Server => "server",
            Self::Cluster => "cluster",
            Self::Services => "services",
            Self::Users => "users",
            Self::Auto => "auto",
            Self::Swarm => "swarm",
        }
    }

    /// Whether the run has several members.
    #[must_use]
    pub const fn is_multi_member(self) -> bool {
        matches!(self, Self::Cluster | Self::Services | Self::Users | Self::Auto | Self::Swarm)
    }

    /// Whether clients connect over a network.
    #[must_use]
    pub const fn has_network(self) -> bool {
        matches!(self, Self::Server | Self::Services)
    }

    /// Looks up a kind by name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

//! Why a backup or a restore failed, and what to do about it.

use detcd_io::Fault;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The message includes the remedy.
    #[error("{0}")]
    Config(String),
    #[error("access to the archive was denied: {0}")]
    Denied(String),
    #[error("no credentials for the archive were found: {0}")]
    NoCredentials(String),
    #[error("the bucket or directory does not exist: {0}")]
    NoBucket(String),
    #[error("the request to the archive failed: {0}")]
    Unavailable(String),
    #[error("the storage rejected the request: {0}")]
    Rejected(String),
    #[error("the storage rejects requests because of clock skew (RequestTimeTooSkewed)")]
    ClockSkew,
    #[error("the backup is encrypted, but this member has no --backup-recipients")]
    NoRecipients,
    #[error("an object is missing or corrupt, or a verification has failed")]
    Damaged,
    #[error("object {0} is missing")]
    Missing(String),
    #[error("object {name} is corrupt: {cause}")]
    Corrupt { name: String, cause: String },
    #[error("object {name} has format version {version}")]
    Version { name: String, version: u8 },
    #[error("object {0} is encrypted")]
    NoKey(String),
    #[error("wrong key: object {0} was encrypted to a different public key")]
    WrongKey(String),
    #[error("the changes after revision {0} were compacted before they were uploaded")]
    Compacted(i64),
    #[error("the claim on the timeline was superseded or deleted")]
    ClaimLost,
    #[error("the member cannot confirm its leadership or commit its store")]
    NotReady,
    #[error("the disk hangs or is full, so the store has committed only up to revision {0}")]
    Uncommitted(i64),
    #[error("no disk space for a temporary compressed copy")]
    NoSpace,
    #[error(transparent)]
    Local(#[from] Fault),
}

impl BackupError {
    /// The next step, unless the message has it.
    #[must_use]
    pub const fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Config(_) | Self::Local(_) | Self::Uncommitted(_) => return None,
            Self::Denied(_) => "check the credentials, and their permission to list, read, write and delete objects",
            Self::NoCredentials(_) => {
                "set the provider's variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            Self::NoBucket(_) => "check the URL, and that the bucket exists or the directory is mounted",
            Self::Unavailable(_) => {
                "check the endpoint (https unless it says http://), the region and the network, or the directory's file system"
            }
            Self::Missing(_) | Self::Corrupt { .. } => {
                "detcdutl backup verify --all finds all damage; a running cluster then uploads a new snapshot"
            }
            Self::ClockSkew => {
                "synchronize this host's clock; meanwhile, detcdctl move-leader lets another member upload"
            }
            Self::Rejected(_) => "check the region, and the bucket's policy and its settings for encryption and locks",
            Self::NoRecipients => {
                "set the flag on all members; to stop encrypting, remove it from all and change --backup-url"
            }
            Self::Damaged => {
                "a new snapshot follows; run detcdutl backup verify --all, and check what else writes to the archive"
            }
            Self::Version { .. } => "use the release that wrote it, or a later one",
            Self::NoKey(_) | Self::WrongKey(_) => "pass the private key for --backup-recipients as --identity FILE",
            Self::Compacted(_) => "a full snapshot follows; retain more history to avoid gaps",
            Self::ClaimLost | Self::NotReady => "this is expected during a failover, and the leader retries",
            Self::NoSpace => "free space on the file system of the data directory",
        })
    }

    /// The object that cannot be restored, if that is the error.
    #[must_use]
    pub fn damaged_object(&self) -> Option<&str> {
        match self {
            Self::Missing(name) | Self::Corrupt { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Whether the storage refused, as it does for a change to a locked object.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(self, Self::Denied(_) | Self::Rejected(_))
    }

    pub(crate) fn corrupt(name: &str, cause: impl Into<String>) -> Self {
        Self::Corrupt { name: name.to_owned(), cause: cause.into() }
    }
}

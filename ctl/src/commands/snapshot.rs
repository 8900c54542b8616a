//! The `snapshot save` command.
//!
//! Invariant: the file is renamed into place only when it is complete, verified and durable. Until then, an existing
//! backup with that name is untouched.
//!
//! A member without a quorum still sends its data, because a recovery needs it. The command then succeeds, and warns.

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::try_join;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Context;
use super::process::Interrupt;
use crate::client::Client;
use crate::client::error::CallError;
use crate::failure::{Exit, Outcome};
use crate::new_file::NewFile;
use crate::output::print_line;
use crate::output::progress::Progress;
use crate::text::eprint_line;

/// How long each request about the member's state may take. They run during the download.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Takes backups. Use detcdutl to restore them.
#[derive(Subcommand)]
pub(super) enum Snapshot {
    /// Saves a snapshot of one member to a file, without blocking its clients.
    #[command(alias = "s")]
    Save { file: PathBuf },
    #[command(hide = true, alias = "status")]
    Restore {
        #[arg(allow_hyphen_values = true)]
        rest: Vec<OsString>,
    },
}

impl Snapshot {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let Self::Save { file } = self else {
            return Err(Exit::ERROR
                .with_message("this command is provided by detcdutl")
                .hint("run detcdutl with the same arguments"));
        };
        let version = save(context, &file).await.map_err(|failure| Exit::INTERRUPTED.wrap(failure))?;
        print_line(format!("Snapshot saved at {}", file.display()))?;
        if version.is_empty() { Ok(()) } else { print_line(format!("Server version {version}")) }
    }
}

async fn save(context: &Context, path: &Path) -> Outcome<String> {
    if context.endpoints.len() > 1 {
        let names: Vec<&str> = context.endpoints.iter().map(|endpoint| endpoint.name.as_str()).collect();
        let message = format!("snapshot must be requested to one selected node, not multiple [{}]", names.join(" "));
        return Err(Exit::ERROR
            .with_message(message)
            .hint("specify one endpoint in --endpoints, or in ETCDCTL_ENDPOINTS if that is set"));
    }
    let client = context.client().await?;
    let (on_started, started) = oneshot::channel();
    let saving = client.with_timeout(client.config.limits.command_timeout, download(&client, path, on_started));
    let checking = async {
        // The download waits for a member that is not running yet, and the check must not time out meanwhile.
        let _ = started.await;
        Ok(why_stale(&client).await)
    };
    let (version, cause) = Interrupt::listen()?.run_cancellable(try_join(saving, checking)).await?;
    if let Some(cause) = cause {
        eprint_line(format!(
            "Warning: {} {cause}, so the snapshot may lack recent writes. Unless the cluster has lost its quorum, save one from another member",
            client.name()
        ));
    }
    Ok(version)
}

/// Uses only requests that etcd serves too. An error such as a missing permission says nothing about the data.
async fn why_stale(client: &Client) -> Option<&'static str> {
    let status = timeout(CHECK_TIMEOUT, client.call_untimed(pb::StatusRequest {})).await;
    match status {
        Ok(Ok(status)) if status.leader == 0 => return Some("has no leader"),
        // A learner serves no linearizable request.
        Ok(Ok(status)) if status.is_learner => return None,
        _ => {}
    }
    // A member can lag, and one that was just cut off still names a leader.
    let barrier = timeout(CHECK_TIMEOUT, client.call_untimed(pb::MemberListRequest { linearizable: true })).await;
    barrier.is_err().then_some("could not confirm with a quorum that it is current")
}

async fn download(client: &Client, path: &Path, on_started: oneshot::Sender<()>) -> Outcome<String> {
    let write_failure = |error| Exit::IO.with_message(format!("cannot write {}: {error}", path.display()));
    let new_file = NewFile::create(path).map_err(write_failure)?;
    let mut stream = client.stream(pb::SnapshotRequest {}).await.map_err(CallError::with_code)?;
    let _ = on_started.send(());
    let mut last = pb::SnapshotResponse::default();
    let mut progress = Progress::new("saving");
    let mut hasher = Sha256::new();
    let mut written = 0;
    progress.show(|| "waiting for the member to create the snapshot".to_owned());
    while let Some(chunk) = stream.next().await.map_err(CallError::with_code)? {
        new_file.file().write_all(&chunk.blob).map_err(write_failure)?;
        written += chunk.blob.len() as u64;
        progress.bytes(written, written.saturating_add(chunk.remaining_bytes));
        // Hash one chunk behind: the last chunk is the checksum of all the others.
        hasher.update(std::mem::replace(&mut last, chunk).blob);
    }
    if last.blob != hasher.finalize()[..] {
        return Err(Exit::ERROR.with_message("the snapshot does not match its sha256 checksum").hint("retry the save"));
    }
    new_file.commit().map_err(write_failure)?;
    Ok(last.version)
}

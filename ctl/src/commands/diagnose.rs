//! The `diagnose` command.
//!
//! It is needed most when the cluster is broken, so it sends no request that needs a leader, and it records what it
//! could not collect.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use detcd_io::clock::wall_millis;
use detcd_proto::{detcdpb, etcdserverpb as pb};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;

use super::Context;
use super::findings::{Observed, findings};
use crate::client::endpoint::Endpoint;
use crate::failure::{Exit, Outcome};
use crate::new_file::NewFile;
use crate::output::{json, note, print_line};

/// Collects the status, metrics, settings and recent logs of members into one archive for a bug report.
///
/// The archive contains no values, passwords or private keys. Logs may mention keys, users and addresses.
#[derive(Args)]
pub(super) struct Diagnose {
    /// Path of the archive to write.
    #[arg(default_value = "detcd-diagnose.tar.gz")]
    file: PathBuf,
    /// Uses all cluster members instead of only --endpoints.
    #[arg(long)]
    cluster: bool,
}

/// The data collected from one endpoint.
#[derive(Default)]
struct Collected {
    files: Vec<(&'static str, String)>,
    observed: Option<Observed>,
}

impl Diagnose {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let endpoints = context.members(self.cluster).await?;
        let collecting = endpoints.iter().map(|endpoint| async move {
            let mut collected = Collected::default();
            (collected.fill(context, endpoint).await, collected)
        });
        let (mut files, mut observed, mut notes) = (Vec::new(), Vec::new(), Vec::new());
        for (endpoint, (outcome, collected)) in endpoints.iter().zip(join_all(collecting).await) {
            let folder = endpoint.name.replace("://", "-").replace(|letter: char| !letter.is_alphanumeric(), "-");
            files.extend(collected.files.into_iter().map(|(name, text)| (format!("{folder}/{name}"), text)));
            observed.extend(collected.observed);
            if let Err(failure) = outcome {
                let hint = failure.hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
                notes.push(format!("{} did not tell everything: {}{hint}", endpoint.name, failure.message));
            }
        }
        notes.extend(findings(&observed));
        notes.iter().for_each(|finding| note(format!("Note: {finding}")));
        if observed.is_empty() {
            return Err(Exit::ERROR.because("no member has answered"));
        }
        files.push(("findings.txt".to_owned(), lines(&notes)));
        let name = self.file.display();
        archive(&self.file, &files).map_err(|error| Exit::IO.because(format!("cannot write {name}: {error}")))?;
        print_line(format!("Report of {} of {} endpoints saved at {name}", observed.len(), endpoints.len()))
    }
}

impl Collected {
    async fn fill(&mut self, context: &Context, endpoint: &Endpoint) -> Outcome {
        let client = context.client_of(endpoint).await?;
        let observed = self.observed.insert(Observed::new(&client, client.call(pb::StatusRequest {}).await?).await);
        self.files.push(("status.json", json::message(&observed.status) + "\n"));
        self.files.extend(observed.metrics.iter().map(|metrics| ("metrics.txt", metrics.text.clone())));
        if !observed.status.is_learner {
            let members = client.call(pb::MemberListRequest { linearizable: false }).await?;
            self.files.push(("members.json", format!("{}\n", json::object(&members, true))));
        }
        let report = match client.call(detcdpb::ReportRequest {}).await {
            Err(error) if error.is_unimplemented() => {
                return Err(Exit::ERROR.because("it is etcd, or an older detcd: add its settings and log by hand"));
            }
            report => report?,
        };
        self.files.push(("settings.txt", format!("# detcd {}\n{}", report.version, lines(&report.settings))));
        self.files.push(("log.txt", report.log));
        Ok(())
    }
}

fn lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

fn archive(path: &Path, files: &[(String, String)]) -> io::Result<()> {
    let new = NewFile::create(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(new.file(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(wall_millis() / 1000);
        archive.append_data(&mut header, format!("detcd-diagnose/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?;
    new.commit()
}

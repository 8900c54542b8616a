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
use super::findings::{MemberState, findings};
use crate::client::endpoint::Endpoint;
use crate::failure::{Exit, Outcome};
use crate::new_file::NewFile;
use crate::output::{json, print_line};
use crate::text::eprint_line;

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
struct EndpointReport {
    files: Vec<(&'static str, String)>,
    state: Option<MemberState>,
}

impl Diagnose {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let endpoints = context.members(self.cluster).await?;
        let collecting = endpoints.iter().map(|endpoint| async move {
            let mut report = EndpointReport::default();
            (report.collect_from(context, endpoint).await, report)
        });
        let (mut files, mut states, mut notes) = (Vec::new(), Vec::new(), Vec::new());
        for (endpoint, (outcome, report)) in endpoints.iter().zip(join_all(collecting).await) {
            let folder = endpoint.name.replace("://", "-").replace(|ch: char| !ch.is_alphanumeric(), "-");
            files.extend(report.files.into_iter().map(|(name, text)| (format!("{folder}/{name}"), text)));
            states.extend(report.state);
            if let Err(failure) = outcome {
                let hint = failure.hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
                notes.push(format!("incomplete report from {}: {}{hint}", endpoint.name, failure.message));
            }
        }
        notes.extend(findings(&states));
        notes.iter().for_each(|finding| eprint_line(format!("Note: {finding}")));
        if states.is_empty() {
            return Err(Exit::ERROR.with_message("no member responded"));
        }
        files.push(("findings.txt".to_owned(), join_lines(&notes)));
        let name = self.file.display();
        write_archive(&self.file, &files)
            .map_err(|error| Exit::IO.with_message(format!("cannot write {name}: {error}")))?;
        print_line(format!("Report of {} of {} endpoints saved at {name}", states.len(), endpoints.len()))
    }
}

impl EndpointReport {
    async fn collect_from(&mut self, context: &Context, endpoint: &Endpoint) -> Outcome {
        let client = context.client_for(endpoint).await?;
        let state = self.state.insert(MemberState::new(&client, client.call(pb::StatusRequest {}).await?).await);
        self.files.push(("status.json", json::message(&state.status) + "\n"));
        self.files.extend(state.metrics.iter().map(|metrics| ("metrics.txt", metrics.text.clone())));
        if !state.status.is_learner {
            let members = client.call(pb::MemberListRequest { linearizable: false }).await?;
            self.files.push(("members.json", format!("{}\n", json::object(&members, true))));
        }
        let report = match client.call(detcdpb::ReportRequest {}).await {
            Err(error) if error.is_unimplemented() => {
                return Err(
                    Exit::ERROR.with_message("it runs etcd or an older detcd: add its settings and log manually")
                );
            }
            report => report?,
        };
        self.files.push(("settings.txt", format!("# detcd {}\n{}", report.version, join_lines(&report.settings))));
        self.files.push(("log.txt", report.log));
        Ok(())
    }
}

fn join_lines(lines: &[String]) -> String {
    lines.iter().flat_map(|line| [line, "\n"]).collect()
}

fn write_archive(path: &Path, files: &[(String, String)]) -> io::Result<()> {
    let new_file = NewFile::create(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(new_file.file(), Compression::default()));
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
    new_file.commit()
}

//! The `endpoint` command. Endpoints are queried concurrently and printed in the order given.

use std::time::Instant;

use clap::{Args, Subcommand};
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;

use super::Context;
use super::findings::{Observed, findings};
use crate::client::Client;
use crate::client::endpoint::Endpoint;
use crate::client::rpc::Rpc;
use crate::command_line::number;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::fields::Fields;
use crate::output::json::{self, Described, Object};
use crate::output::{Format, Printer, note, text};

const STATUS_HEAD: [&str; 16] = [
    "endpoint",
    "id",
    "version",
    "storage version",
    "db size",
    "in use",
    "percentage not in use",
    "quota",
    "is leader",
    "is learner",
    "raft term",
    "raft index",
    "raft applied index",
    "errors",
    "downgrade target version",
    "downgrade enabled",
];

/// Reports the health and status of members, with hints on fixing problems.
#[derive(Args)]
pub(super) struct Endpoints {
    /// Uses all cluster members instead of only --endpoints.
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    question: Question,
}

#[derive(Subcommand)]
enum Question {
    /// Checks that each endpoint can serve a linearizable read and has no alarm.
    Health,
    /// Prints version, database size and Raft state. On a terminal, also reports problems.
    Status {
        /// Always reports problems on stderr: lagging members, a nearly full quota, slow disks, clock skew and version
        /// mismatches.
        #[arg(long)]
        explain: bool,
    },
    /// Prints the hash of each endpoint's key history. Hashes at the same revision must match.
    Hashkv {
        /// Hashes up to this revision; 0 means the latest.
        #[arg(long, default_value_t = 0, value_parser = number::<i64>)]
        rev: i64,
    },
}

struct Health {
    endpoint: String,
    took: String,
    failure: Option<Failure>,
}

impl Endpoints {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let printer = context.printer;
        let is_for_people = printer.is_terminal && matches!(printer.format, Format::Simple | Format::Table);
        let explains = matches!(self.question, Question::Status { explain } if explain || is_for_people);
        let endpoints =
            if explains { context.members(self.cluster).await? } else { context.endpoints(self.cluster).await? };
        match self.question {
            Question::Health => {
                print_health(printer, &join_all(endpoints.iter().map(|one| health(context, one))).await)
            }
            Question::Status { explain } => {
                let (answers, failure) = ask_all(context, &endpoints, "status", pb::StatusRequest {}).await?;
                print_status(printer, &answers)?;
                if explains {
                    let observing = answers.iter().map(|(client, status)| Observed::new(client, status.clone()));
                    let found = findings(&join_all(observing).await);
                    found.iter().for_each(|finding| note(format!("Note: {finding}")));
                    if explain && found.is_empty() && failure.is_none() {
                        note("Note: nothing wrong was found");
                    }
                }
                failure.map_or(Ok(()), |failure| Err(failure.exit.silently()))
            }
            Question::Hashkv { rev } => {
                let (answers, failure) =
                    ask_all(context, &endpoints, "hash", pb::HashKvRequest { revision: rev }).await?;
                print_hashes(printer, &answers)?;
                failure.map_or(Ok(()), Err)
            }
        }
    }
}

/// Queries all endpoints concurrently. Returns the responses and the last failure, which has already been printed.
async fn ask_all<R: Rpc + Copy>(
    context: &Context,
    endpoints: &[Endpoint],
    what: &str,
    request: R,
) -> Outcome<(Vec<(Client, R::Response)>, Option<Failure>)> {
    let asking = endpoints.iter().map(|endpoint| async move {
        let client = context.client_of(endpoint).await?;
        let response = client.call(request).await?;
        Outcome::Ok((client, response))
    });
    let (mut answers, mut last) = (Vec::new(), None);
    for (endpoint, answer) in endpoints.iter().zip(join_all(asking).await) {
        match answer {
            Ok(answer) => answers.push(answer),
            Err(failure) if failure.exit == Exit::BAD_CONNECTION && endpoints.len() == 1 => return Err(failure),
            Err(failure) => {
                last = Some(failure.exit.because(&failure.message));
                failure.context(format!("Failed to get the {what} of endpoint {}", endpoint.name)).tell();
            }
        }
    }
    Ok((answers, last))
}

fn list<M: Described>(field: &'static str, answers: &[(Client, M)]) -> String {
    let one = |(client, response): &(Client, M)| {
        Object::default().with_text("Endpoint", client.name()).with(field, json::message(response))
    };
    json::array_or_null(answers.iter().map(one))
}

async fn health(context: &Context, endpoint: &Endpoint) -> Health {
    let mut took = String::new();
    let checking = async {
        let (client, began) = (context.client_of(endpoint).await?, Instant::now());
        let read = client.call(pb::RangeRequest { key: "health".into(), ..Default::default() }).await;
        took = text::duration(began.elapsed());
        // A permission error also proves that the read reached a quorum.
        if let Some(error) = read.err().filter(|error| !error.is(Rejected::PermissionDenied)) {
            return Err(error.into());
        }
        let raised = client.call(pb::AlarmRequest::default()).await;
        let raised =
            raised.map_err(|error| Exit::ERROR.because("Unable to fetch the alarm list").hint(error.to_string()))?;
        let names: String = raised.alarms.iter().flat_map(|alarm| [alarm.alarm().as_str_name(), " "]).collect();
        if names.is_empty() { Ok(()) } else { Err(Exit::ERROR.because(format!("Active Alarm(s): {names}"))) }
    };
    Health { failure: checking.await.err(), endpoint: endpoint.name.clone(), took }
}

fn print_health(printer: Printer, all: &[Health]) -> Outcome {
    let error = |one: &Health| one.failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default();
    let row =
        |one: &Health| vec![one.endpoint.clone(), one.failure.is_none().to_string(), one.took.clone(), error(one)];
    let object = |one: &Health| {
        let object = Object::default().with_text("endpoint", &one.endpoint).with("health", one.failure.is_none());
        let object = object.with_text("took", &one.took);
        if one.failure.is_none() { object } else { object.with_text("error", &error(one)) }
    };
    printer
        .answer()
        .simple(|out| {
            for Health { endpoint, took, failure } in all {
                match failure {
                    None => out.line(format!("{endpoint} is healthy: successfully committed proposal: took = {took}")),
                    Some(failure) => {
                        note(format!("{endpoint} is unhealthy: failed to commit proposal: {}", failure.message))
                    }
                }
            }
        })
        .rows(&["endpoint", "health", "took", "error"], &Vec::from_iter(all.iter().map(row)))
        .fields(|out| {
            for one in all {
                out.quoted("Endpoint", &one.endpoint);
                out.plain("Health", one.failure.is_none());
                out.plain("Took", &one.took);
                out.plain("Error", error(one));
                out.line("");
            }
        })
        .json(|| json::array_or_null(all.iter().map(object)))
        .print()?;
    let first = all.iter().find_map(|one| one.failure.as_ref());
    first.map_or(Ok(()), |first| Err(Failure { hint: first.hint.clone(), ..Exit::ERROR.because("unhealthy cluster") }))
}

fn print_status(printer: Printer, answers: &[(Client, pb::StatusResponse)]) -> Outcome {
    let rows: Vec<_> = answers.iter().map(|(client, status)| status_row(client.name(), status)).collect();
    let answer = printer.answer().rows(&STATUS_HEAD, &rows).json(|| list("Status", answers));
    answer.fields(|out| answers.iter().for_each(|(client, status)| status_fields(out, client.name(), status))).print()
}

fn status_row(endpoint: &str, status: &pb::StatusResponse) -> Vec<String> {
    let (id, downgrade) =
        (status.header.unwrap_or_default().member_id, status.downgrade_info.clone().unwrap_or_default());
    let size = |bytes: i64| text::size(bytes.cast_unsigned());
    vec![
        endpoint.to_owned(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        format!("{}%", 100 - status.db_size_in_use * 100 / status.db_size.max(1)),
        size(status.db_size_quota),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

fn status_fields(out: &mut Fields, endpoint: &str, status: &pb::StatusResponse) {
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    out.header(status.header);
    out.quoted("Version", &status.version);
    out.quoted("StorageVersion", &status.storage_version);
    out.plain("DBSize", status.db_size);
    out.plain("DBSizeInUse", status.db_size_in_use);
    out.plain("DBSizeQuota", status.db_size_quota);
    out.plain("Leader", status.leader);
    out.plain("IsLearner", status.is_learner);
    out.plain("RaftIndex", status.raft_index);
    out.plain("RaftAppliedIndex", status.raft_applied_index);
    out.plain("Errors", format!("[{}]", status.errors.join(" ")));
    out.quoted("Endpoint", endpoint);
    out.quoted("DowngradeTargetVersion", &downgrade.target_version);
    out.plain("DowngradeEnabled", downgrade.enabled);
    out.line("");
}

fn print_hashes(printer: Printer, answers: &[(Client, pb::HashKvResponse)]) -> Outcome {
    let rows = answers
        .iter()
        .map(|(client, hash)| vec![client.name().to_owned(), hash.hash.to_string(), hash.hash_revision.to_string()]);
    printer
        .answer()
        .rows(&["endpoint", "hash", "hash revision"], &Vec::from_iter(rows))
        .json(|| list("HashKV", answers))
        .fields(|out| {
            for (client, hash) in answers {
                out.header(hash.header);
                out.quoted("Endpoint", client.name());
                out.plain("Hash", hash.hash);
                out.plain("HashRevision", hash.hash_revision);
                out.line("");
            }
        })
        .print()
}

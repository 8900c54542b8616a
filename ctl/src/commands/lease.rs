//! The `lease` command.

use std::time::Duration;

use clap::Subcommand;
use detcd_common::status;
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::client::Client;
use crate::client::error::CallError;
use crate::client::session::keep_alive;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::fields::Fields;
use crate::output::json::{self, Object};
use crate::output::{Format, Printer, print_line};
use crate::text;

/// Manages leases. Keys attached to a lease are deleted when it expires.
#[derive(Subcommand)]
pub(super) enum Lease {
    /// Creates a lease.
    Grant {
        /// Time to live, in seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys.
    Revoke {
        #[arg(value_parser = parse_id)]
        id: i64,
    },
    /// Prints the remaining TTL of a lease.
    Timetolive {
        #[arg(value_parser = parse_id)]
        id: i64,
        /// Also lists the attached keys.
        #[arg(long)]
        keys: bool,
    },
    /// Lists all leases.
    List,
    /// Keeps a lease alive by renewing it periodically.
    KeepAlive {
        #[arg(value_parser = parse_id)]
        id: i64,
        /// Renews the lease once and exits.
        #[arg(long)]
        once: bool,
    },
}

pub(super) fn parse_id(text: &str) -> Result<i64, &'static str> {
    let id = i64::from_str_radix(text.trim().trim_start_matches("0x"), 16);
    id.map_err(|_| "expecting ID in Hex, as printed by lease list; convert an ID from JSON with printf %x")
}

impl Lease {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let printer = context.printer;
        // etcdctl uses this exit code for every failure of these subcommands.
        let to_failure = |error: CallError| Exit::BAD_CONNECTION.wrap(error);
        match self {
            Self::Grant { ttl } => {
                let result = client.call(pb::LeaseGrantRequest { ttl, id: 0 }).await;
                print_granted(printer, &result.map_err(|error| Failure::from(error).context("failed to grant lease"))?)
            }
            Self::Revoke { id } => {
                let response = client.call(pb::LeaseRevokeRequest { id }).await;
                let response = response.map_err(|error| Failure::from(error).context("failed to revoke lease"))?;
                let output = printer.output().line(format!("lease {} revoked", text::lease(id)));
                output.fields(|out| out.header(response.header)).message(&response).print()
            }
            Self::Timetolive { id, keys } => print_time_to_live(
                printer,
                &client.call_no_default_timeout(pb::LeaseTimeToLiveRequest { id, keys }).await.map_err(to_failure)?,
                keys,
            ),
            Self::List => print_list(
                printer,
                &client.call_no_default_timeout(pb::LeaseLeasesRequest {}).await.map_err(to_failure)?,
            ),
            Self::KeepAlive { id, once: true } => {
                match client.call_no_default_timeout(pb::LeaseKeepAliveRequest { id }).await {
                    Ok(response) if response.ttl <= 0 => {
                        Err(to_failure(status::status(status::rejected(Rejected::LeaseNotFound)).into()))
                    }
                    result => print_renewed(printer, &result.map_err(to_failure)?),
                }
            }
            Self::KeepAlive { id, once: false } => run_keep_alive(&client, printer, id).await,
        }
    }
}

async fn run_keep_alive(client: &Client, printer: Printer, id: i64) -> Outcome {
    let first =
        client.call(pb::LeaseKeepAliveRequest { id }).await.map_err(|error| Exit::BAD_CONNECTION.wrap(error))?;
    if first.ttl > 0 {
        keep_alive(client, id, Duration::from_secs(first.ttl.unsigned_abs()), |response| {
            print_renewed(printer, response)
        })
        .await?;
    }
    match printer.format {
        Format::Simple => print_line(format!("lease {} expired or revoked.", text::lease(id))),
        _ => Ok(()),
    }
}

/// In lease JSON output, the header's fields are flattened into the top-level object.
fn flattened_header(header: Option<pb::ResponseHeader>) -> Object {
    let pb::ResponseHeader { cluster_id, member_id, revision, raft_term } = header.unwrap_or_default();
    let header_fields = [
        ("cluster_id", cluster_id),
        ("member_id", member_id),
        ("revision", revision.unsigned_abs()),
        ("raft_term", raft_term),
    ];
    header_fields
        .into_iter()
        .filter(|(_, number)| *number != 0)
        .fold(Object::default(), |object, (name, number)| object.with(name, number))
}

fn fields(out: &mut Fields, header: Option<pb::ResponseHeader>, id: i64, ttl: i64) {
    out.header(header);
    out.lease("ID", id);
    out.plain("TTL", ttl);
}

fn print_granted(printer: Printer, response: &pb::LeaseGrantResponse) -> Outcome {
    let pb::LeaseGrantResponse { header, id, ttl, ref error } = *response;
    printer
        .output()
        .line(format!("lease {} granted with TTL({ttl}s)", text::lease(id)))
        .fields(|out| fields(out, header, id, ttl))
        .json(|| flattened_header(header).with("ID", id).with("TTL", ttl).with_text("Error", error).to_string())
        .message(response)
        .print()
}

fn print_renewed(printer: Printer, response: &pb::LeaseKeepAliveResponse) -> Outcome {
    let pb::LeaseKeepAliveResponse { header, id, ttl } = *response;
    printer
        .output()
        .line(format!("lease {} keepalived with TTL({ttl})", text::lease(id)))
        .fields(|out| fields(out, header, id, ttl))
        .json(|| flattened_header(header).with("ID", id).with("TTL", ttl).to_string())
        .message(response)
        .print()
}

fn print_time_to_live(printer: Printer, response: &pb::LeaseTimeToLiveResponse, with_keys: bool) -> Outcome {
    let pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, ref keys } = *response;
    let summary = format!("lease {} granted with TTL({granted_ttl}s), remaining({ttl}s)", text::lease(id));
    let line = match (granted_ttl, ttl, with_keys) {
        (0, -1, _) => format!("lease {} already expired", text::lease(id)).into(),
        (_, _, true) => [summary.as_bytes(), b", attached keys([", &keys.join(&b' '), b"])"].concat(),
        (_, _, false) => summary.into(),
    };
    printer
        .output()
        .line(line)
        .fields(|out| {
            fields(out, header, id, ttl);
            out.plain("GrantedTTL", granted_ttl);
            keys.iter().for_each(|key| out.quoted("Key", key));
        })
        .json(|| {
            let keys = json::array_or_null(keys.iter().map(|key| json::bytes(key)));
            flattened_header(header)
                .with("id", id)
                .with("ttl", ttl)
                .with("granted-ttl", granted_ttl)
                .with("keys", keys)
                .to_string()
        })
        .message(response)
        .print()
}

fn print_list(printer: Printer, response: &pb::LeaseLeasesResponse) -> Outcome {
    let ids = || response.leases.iter().map(|lease| lease.id);
    printer
        .output()
        .simple(|out| {
            out.line(format!("found {} leases", ids().len()));
            ids().for_each(|id| out.line(text::lease(id)));
        })
        .fields(|out| {
            out.header(response.header);
            ids().for_each(|id| out.lease("ID", id));
        })
        .json(|| {
            flattened_header(response.header)
                .with("leases", json::array(ids().map(|id| Object::default().with("id", id))))
                .to_string()
        })
        .message(response)
        .print()
}

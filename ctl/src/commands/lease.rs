//! The `lease` command.

use std::time::Duration;

use clap::Subcommand;
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use detcd_server::status;

use super::Context;
use crate::client::Client;
use crate::client::error::CallError;
use crate::client::session::keep_alive;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::fields::Fields;
use crate::output::json::{self, Object};
use crate::output::{Format, Printer, print_line, text};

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
    id.map_err(|_| "expecting ID in Hex, as lease list prints it; printf %x makes that of one from JSON")
}

impl Lease {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let (client, printer) = (context.client().await?, context.printer);
        // etcdctl uses this exit code for every failure of these subcommands.
        let failed = |error: CallError| Exit::BAD_CONNECTION.instead(error);
        match self {
            Self::Grant { ttl } => {
                let granted = client.call(pb::LeaseGrantRequest { ttl, id: 0 }).await;
                print_granted(printer, &granted.map_err(|error| Failure::from(error).context("failed to grant lease"))?)
            }
            Self::Revoke { id } => {
                let revoked = client.call(pb::LeaseRevokeRequest { id }).await;
                let revoked = revoked.map_err(|error| Failure::from(error).context("failed to revoke lease"))?;
                let answer = printer.answer().line(format!("lease {} revoked", text::lease(id)));
                answer.fields(|out| out.header(revoked.header)).message(&revoked).print()
            }
            Self::Timetolive { id, keys } => print_time(
                printer,
                &client.call_patiently(pb::LeaseTimeToLiveRequest { id, keys }).await.map_err(failed)?,
                keys,
            ),
            Self::List => print_list(printer, &client.call_patiently(pb::LeaseLeasesRequest {}).await.map_err(failed)?),
            Self::KeepAlive { id, once: true } => match client.call_patiently(pb::LeaseKeepAliveRequest { id }).await {
                Ok(gone) if gone.ttl <= 0 => {
                    Err(failed(status::status(status::rejected(Rejected::LeaseNotFound)).into()))
                }
                renewed => print_renewed(printer, &renewed.map_err(failed)?),
            },
            Self::KeepAlive { id, once: false } => keep(&client, printer, id).await,
        }
    }
}

async fn keep(client: &Client, printer: Printer, id: i64) -> Outcome {
    let first =
        client.call(pb::LeaseKeepAliveRequest { id }).await.map_err(|error| Exit::BAD_CONNECTION.instead(error))?;
    if first.ttl > 0 {
        keep_alive(client, id, Duration::from_secs(first.ttl.unsigned_abs()), |renewed| {
            print_renewed(printer, renewed)
        })
        .await?;
    }
    match printer.format {
        Format::Simple => print_line(format!("lease {} expired or revoked.", text::lease(id))),
        _ => Ok(()),
    }
}

/// In lease JSON output, the header's fields are flattened into the top-level object.
fn flat(header: Option<pb::ResponseHeader>) -> Object {
    let pb::ResponseHeader { cluster_id, member_id, revision, raft_term } = header.unwrap_or_default();
    let all = [
        ("cluster_id", cluster_id),
        ("member_id", member_id),
        ("revision", revision.unsigned_abs()),
        ("raft_term", raft_term),
    ];
    all.into_iter()
        .filter(|(_, number)| *number != 0)
        .fold(Object::default(), |flat, (name, number)| flat.with(name, number))
}

fn fields(out: &mut Fields, header: Option<pb::ResponseHeader>, id: i64, ttl: i64) {
    out.header(header);
    out.lease("ID", id);
    out.plain("TTL", ttl);
}

fn print_granted(printer: Printer, response: &pb::LeaseGrantResponse) -> Outcome {
    let pb::LeaseGrantResponse { header, id, ttl, ref error } = *response;
    printer
        .answer()
        .line(format!("lease {} granted with TTL({ttl}s)", text::lease(id)))
        .fields(|out| fields(out, header, id, ttl))
        .json(|| flat(header).with("ID", id).with("TTL", ttl).with_text("Error", error).to_string())
        .message(response)
        .print()
}

fn print_renewed(printer: Printer, response: &pb::LeaseKeepAliveResponse) -> Outcome {
    let pb::LeaseKeepAliveResponse { header, id, ttl } = *response;
    printer
        .answer()
        .line(format!("lease {} keepalived with TTL({ttl})", text::lease(id)))
        .fields(|out| fields(out, header, id, ttl))
        .json(|| flat(header).with("ID", id).with("TTL", ttl).to_string())
        .message(response)
        .print()
}

fn print_time(printer: Printer, response: &pb::LeaseTimeToLiveResponse, with_keys: bool) -> Outcome {
    let pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, ref keys } = *response;
    let times = format!("lease {} granted with TTL({granted_ttl}s), remaining({ttl}s)", text::lease(id));
    let line = match (granted_ttl, ttl, with_keys) {
        (0, -1, _) => format!("lease {} already expired", text::lease(id)).into(),
        (_, _, true) => [times.as_bytes(), b", attached keys([", &keys.join(&b' '), b"])"].concat(),
        (_, _, false) => times.into(),
    };
    printer
        .answer()
        .line(line)
        .fields(|out| {
            fields(out, header, id, ttl);
            out.plain("GrantedTTL", granted_ttl);
            keys.iter().for_each(|key| out.quoted("Key", key));
        })
        .json(|| {
            let keys = json::array_or_null(keys.iter().map(|key| json::bytes(key)));
            flat(header).with("id", id).with("ttl", ttl).with("granted-ttl", granted_ttl).with("keys", keys).to_string()
        })
        .message(response)
        .print()
}

fn print_list(printer: Printer, response: &pb::LeaseLeasesResponse) -> Outcome {
    let ids = || response.leases.iter().map(|lease| lease.id);
    printer
        .answer()
        .simple(|out| {
            out.line(format!("found {} leases", ids().len()));
            ids().for_each(|id| out.line(text::lease(id)));
        })
        .fields(|out| {
            out.header(response.header);
            ids().for_each(|id| out.lease("ID", id));
        })
        .json(|| {
            flat(response.header)
                .with("leases", json::array(ids().map(|id| Object::default().with("id", id))))
                .to_string()
        })
        .message(response)
        .print()
}

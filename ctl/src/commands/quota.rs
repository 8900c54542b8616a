//! The `quota` command, which manages per-prefix quotas.

use bytes::Bytes;
use clap::{ArgGroup, Args, Subcommand};
use detcd_common::size;
use detcd_core::quota::tenant::{QUOTAS, Quota};
use detcd_io::codec::quota::encode;
use detcd_proto::detcdpb::{PrefixQuota, QuotasRequest};
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::client::Client;
use crate::command_line::RawArg;
use crate::failure::{Exit, Outcome};
use crate::output::json::{self, Object};
use crate::output::table;
use crate::text::{self, eprint_line};

/// Manages per-prefix quotas, so that several teams can share one cluster.
#[derive(Subcommand)]
pub(super) enum Quotas {
    /// Sets the limits of a prefix. Limits that are not specified are unchanged.
    Set(Set),
    /// Limits Kubernetes events, so that a flood of them cannot fill the store or delay node leases.
    Kubernetes {
        /// The --etcd-prefix of kube-apiserver.
        #[arg(long, default_value = "/registry")]
        etcd_prefix: String,
    },
    /// Lists the prefixes that have a quota, with their usage.
    List,
    /// Removes the quota of a prefix. Its keys are not deleted.
    #[command(alias = "delete")]
    Remove { prefix: RawArg },
}

#[derive(Args)]
#[command(group = ArgGroup::new("limits").args(["bytes", "keys", "rate"]).multiple(true).required(true))]
pub(super) struct Set {
    prefix: RawArg,
    /// Maximum total size of keys and values, excluding history: 500MB, 1.5GiB, or none.
    #[arg(long, value_parser = parse_limit)]
    bytes: Option<Limit>,
    /// Maximum number of keys: 10000, 10k, or none.
    #[arg(long, value_parser = parse_limit)]
    keys: Option<Limit>,
    /// Maximum requests per second on each member, or none.
    #[arg(long, value_parser = parse_limit)]
    rate: Option<Limit>,
}

#[derive(Clone, Copy)]
struct Limit(Option<u64>);

impl Quotas {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        match self {
            Self::List => print(context, &list(&client).await?),
            Self::Kubernetes { etcd_prefix } => limit_events(context, &client, &etcd_prefix).await,
            Self::Set(Set { prefix, bytes, keys, rate }) => {
                let old = list(&client).await?.into_iter().find(|old| old.prefix == prefix.0).unwrap_or_default();
                let merge = |new: Option<Limit>, old| new.map_or(old, |new| new.0);
                let quota = Quota {
                    bytes: merge(bytes, old.max_bytes),
                    keys: merge(keys, old.max_keys),
                    rate: merge(rate, old.max_rate),
                };
                let put = pb::PutRequest { key: quota_key(&prefix), value: encode(quota).into(), ..Default::default() };
                let response = client.call(put).await?;
                match prefix.0.last() {
                    None => eprint_line("Warning: the empty prefix applies to all keys, including health check keys"),
                    Some(b'*') => {
                        eprint_line("Warning: * is not a wildcard; omit it to match all keys with this prefix")
                    }
                    Some(_) => {}
                }
                context
                    .printer
                    .output()
                    .line(format!("Quota of {} set", text::quoted(&prefix.0)))
                    .message(&response)
                    .print()
            }
            Self::Remove { prefix } => {
                let response =
                    client.call(pb::DeleteRangeRequest { key: quota_key(&prefix), ..Default::default() }).await?;
                let name = text::quoted(&prefix.0);
                if response.deleted == 0 {
                    return Err(Exit::ERROR
                        .with_message(format!("{name} has no quota"))
                        .hint("see detcdctl quota list"));
                }
                context.printer.output().line(format!("Quota of {name} removed")).message(&response).print()
            }
        }
    }
}

async fn limit_events(context: &Context, client: &Client, etcd_prefix: &str) -> Outcome {
    // Fails on etcd, which would store the quota without enforcing it.
    list(client).await?;
    let backend_quota = client.call(pb::StatusRequest {}).await?.db_size_quota;
    let quota = events_quota(u64::try_from(backend_quota).ok().filter(|bytes| 0 < *bytes).unwrap_or(8 << 30));
    // kube-apiserver normalizes its prefix in the same way.
    let segments: Vec<_> = etcd_prefix.split('/').filter(|segment| !segment.is_empty()).chain(["events"]).collect();
    let key = [QUOTAS, b"/", segments.join("/").as_bytes(), b"/"].concat().into();
    client.call(pb::PutRequest { key, value: encode(quota).into(), ..Default::default() }).await?;
    print(context, &list(client).await?)
}

/// Gives live events an eighth of the backend quota, and their history a quarter.
fn events_quota(backend_bytes: u64) -> Quota {
    // Three members accept events of 1 KiB, and Kubernetes keeps up to 600 s of history.
    const HISTORY_BYTES_PER_RATE: u64 = 3 * 1024 * 600;
    let rate = (backend_bytes / 4 / HISTORY_BYTES_PER_RATE).clamp(10, 1000);
    Quota { bytes: Some(backend_bytes / 8), keys: None, rate: Some(rate) }
}

fn quota_key(prefix: &RawArg) -> Bytes {
    [QUOTAS, &prefix.0[..]].concat().into()
}

async fn list(client: &Client) -> Outcome<Vec<PrefixQuota>> {
    match client.call(QuotasRequest {}).await {
        Err(error) if error.is_unimplemented() => Err(Exit::ERROR
            .with_message("this member does not support prefix quotas")
            .hint("it runs etcd or an older detcd: use another member in --endpoints")),
        result => Ok(result?.quotas),
    }
}

fn print(context: &Context, quotas: &[PrefixQuota]) -> Outcome {
    const HEADER: [&str; 6] = ["bytes", "max bytes", "keys", "max keys", "max rate", "prefix"];
    let row = |quota: &PrefixQuota| {
        let size = |bytes: Option<u64>, placeholder: &str| bytes.map_or_else(|| placeholder.to_owned(), text::size);
        vec![
            size(quota.bytes, "counting"),
            size(quota.max_bytes, "none"),
            format_count(quota.keys, "counting"),
            format_count(quota.max_keys, "none"),
            format_count(quota.max_rate, "none"),
            text::one_line(&quota.prefix),
        ]
    };
    let object = |PrefixQuota { prefix, max_bytes, max_keys, max_rate, bytes, keys }: &PrefixQuota| {
        let values = [
            ("bytes", bytes),
            ("max_bytes", max_bytes),
            ("keys", keys),
            ("max_keys", max_keys),
            ("max_rate", max_rate),
        ];
        let base = Object::default().with_text("prefix", &text::one_line(prefix));
        values.into_iter().fold(base, |object, (name, value)| object.with(name, format_count(*value, "null")))
    };
    let rows: Vec<_> = quotas.iter().map(row).collect();
    let output = context.printer.output().line(table::bare(&HEADER, &rows).trim_end());
    output.table(|| table::boxed(&HEADER, &rows)).json(|| json::array(quotas.iter().map(object))).print()
}

fn format_count(value: Option<u64>, placeholder: &str) -> String {
    value.map_or_else(|| placeholder.to_owned(), |value| value.to_string())
}

fn parse_limit(text: &str) -> Result<Limit, &'static str> {
    const INVALID: &str = "expected an integer, a number with the suffix k, M, G, T, Ki, Mi, Gi or Ti, or none";
    let text = text.to_ascii_lowercase().replace([' ', '_'], "");
    if text == "none" {
        return Ok(Limit(None));
    }
    size::parse(text.trim_end_matches("/s")).map(|amount| Limit(Some(amount))).ok_or(INVALID)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_accept_units_and_reject_malformed_numbers() {
        for (text, expected) in
            [("0", 0), ("10_000", 10_000), ("1.5 GiB", 3 << 29), ("500mb", 500_000_000), ("2k/s", 2_000)]
        {
            assert_eq!(parse_limit(text).unwrap().0, Some(expected), "{text}");
        }
        for text in ["", "-1", "1,5G", "1.000", "k", "3x", "99999999999TB"] {
            assert!(parse_limit(text).is_err(), "{text}");
        }
    }
}

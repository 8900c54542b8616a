//! The `get` command.

use clap::Args;
use detcd_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};

use super::key_range::KeyRange;
use super::{Context, input};
use crate::client::Client;
use crate::command_line::{RawArg, number};
use crate::failure::{Exit, Outcome};
use crate::output::fields::Fields;
use crate::output::{Format, Printer};

/// Reads a key or a range of keys. On a terminal, JSON and Kubernetes objects are pretty-printed.
#[derive(Args)]
pub(super) struct Get {
    #[command(flatten)]
    range: KeyRange,
    #[arg(hide = true)]
    extra: Vec<RawArg>,
    /// l: linearizable, confirmed by a quorum. s: serializable, served from the member's local state.
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Sort order: ASCEND or DESCEND.
    #[arg(long)]
    order: Option<String>,
    /// Sort target: KEY, CREATE, MODIFY, VALUE or VERSION.
    #[arg(long)]
    sort_by: Option<String>,
    /// Maximum number of keys; 0 means no limit.
    #[arg(long, default_value_t = 0, value_parser = number::<i64>)]
    limit: i64,
    /// Reads at this revision; 0 means the latest.
    #[arg(long, default_value_t = 0, value_parser = number::<i64>)]
    rev: i64,
    /// Prints only the keys.
    #[arg(long)]
    keys_only: bool,
    /// Prints only the number of keys. Requires -w fields.
    #[arg(long)]
    count_only: bool,
    /// Prints only the values.
    #[arg(long)]
    print_value_only: bool,
    #[command(flatten)]
    revisions: Revisions,
    /// Streams the range in chunks, which reduces the member's memory use.
    #[arg(long)]
    stream: bool,
}

#[derive(Args)]
struct Revisions {
    /// Returns only keys created at or after this revision.
    #[arg(long, value_name = "REV", value_parser = number::<i64>)]
    min_create_rev: Option<i64>,
    /// Returns only keys created at or before this revision.
    #[arg(long, value_name = "REV", value_parser = number::<i64>)]
    max_create_rev: Option<i64>,
    /// Returns only keys last modified at or after this revision.
    #[arg(long, value_name = "REV", value_parser = number::<i64>)]
    min_mod_rev: Option<i64>,
    /// Returns only keys last modified at or before this revision.
    #[arg(long, value_name = "REV", value_parser = number::<i64>)]
    max_mod_rev: Option<i64>,
}

impl Get {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let request = self.request()?;
        let printer = context.printer;
        if self.count_only && printer.format != Format::Fields {
            return Err(Exit::BAD_ARGUMENTS.with_message("--count-only is only for `--write-out=fields`"));
        }
        if self.print_value_only && printer.format != Format::Simple {
            return Err(Exit::BAD_ARGUMENTS.with_message("print-value-only is only for `--write-out=simple`"));
        }
        let client = context.client().await?;
        let response = match self.stream {
            true => {
                client
                    .with_timeout(Some(client.config.limits.command()), collect_range_stream(&client, &request))
                    .await?
            }
            false => client.call(request).await?,
        };
        if self.print_value_only {
            return printer.output().simple(|lines| response.kvs.iter().for_each(|kv| lines.value(&kv.value))).print();
        }
        print(printer, &response)
    }

    pub(super) fn request(&self) -> Outcome<pb::RangeRequest> {
        let (key, range_end) = self.range.resolve()?;
        if self.keys_only && self.count_only {
            let conflict = "`--keys-only` and `--count-only` cannot be set at the same time, choose one";
            return Err(Exit::BAD_ARGUMENTS.with_message(conflict));
        }
        input::warn_extra_args(&self.extra);
        let (target, order) = self.sorting()?;
        let Revisions { min_create_rev, max_create_rev, min_mod_rev, max_mod_rev } = self.revisions;
        let (min_create_revision, max_create_revision) = revision_bounds("create", min_create_rev, max_create_rev)?;
        let (min_mod_revision, max_mod_revision) = revision_bounds("mod", min_mod_rev, max_mod_rev)?;
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: is_serializable(&self.consistency)?,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        })
    }

    fn sorting(&self) -> Outcome<(SortTarget, SortOrder)> {
        let (target, order) = (self.sort_by.as_deref().unwrap_or_default(), self.order.as_deref().unwrap_or_default());
        let bad = |flag: &str, value: &str, hint: &str| {
            Exit::UNSUPPORTED.with_message(format!("bad sort {flag} {value}")).hint(hint)
        };
        let target = match target.to_uppercase().as_str() {
            "" | "KEY" => SortTarget::Key,
            "CREATE" => SortTarget::Create,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => return Err(bad("target", target, "use KEY, CREATE, MODIFY, VALUE or VERSION")),
        };
        let order = match (order.to_uppercase().as_str(), target) {
            // Keys are already in ascending order, and an explicit sort makes the member read the whole range.
            ("", _) | ("ASCEND", SortTarget::Key) => SortOrder::None,
            ("ASCEND", _) => SortOrder::Ascend,
            ("DESCEND", _) => SortOrder::Descend,
            _ => return Err(bad("order", order, "use ASCEND or DESCEND")),
        };
        Ok((target, order))
    }
}

fn revision_bounds(kind: &str, min: Option<i64>, max: Option<i64>) -> Outcome<(i64, i64)> {
    let (min, max) = (min.unwrap_or(0).max(0), max.unwrap_or(0).max(0));
    if 0 < max && max < min {
        return Err(
            Exit::UNSUPPORTED.with_message(format!("--min-{kind}-rev {min} is greater than --max-{kind}-rev {max}"))
        );
    }
    Ok((min, max))
}

pub(super) fn is_serializable(consistency: &str) -> Outcome<bool> {
    match consistency.to_lowercase().as_str() {
        "l" | "linearizable" => Ok(false),
        "s" | "serializable" => Ok(true),
        _ => {
            Err(Exit::UNSUPPORTED.with_message(format!("unknown consistency flag {consistency:?}")).hint("use l or s"))
        }
    }
}

async fn collect_range_stream(client: &Client, request: &pb::RangeRequest) -> Outcome<pb::RangeResponse> {
    let mut stream = client.range_stream(request).await?;
    let mut response = pb::RangeResponse::default();
    while let Some(chunk) = stream.next().await? {
        let mut chunk = chunk.range_response.unwrap_or_default();
        response.kvs.append(&mut chunk.kvs);
        // Only the last chunk carries the header and the count.
        response = pb::RangeResponse { kvs: response.kvs, ..chunk };
    }
    Ok(response)
}

pub(super) fn print(printer: Printer, response: &pb::RangeResponse) -> Outcome {
    let output = printer.output().simple(|lines| response.kvs.iter().for_each(|kv| lines.key_value(kv)));
    output.fields(|out| fields(out, response)).message(response).print()
}

pub(super) fn fields(out: &mut Fields, response: &pb::RangeResponse) {
    out.header(response.header);
    response.kvs.iter().for_each(|kv| out.key_value("", kv));
    out.plain("More", response.more);
    out.plain("Count", response.count);
}

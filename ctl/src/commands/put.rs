//! The `put` command.

use clap::Args;
use detcd_proto::etcdserverpb as pb;

use super::{Context, input, lease};
use crate::command_line::RawArg;
use crate::failure::{Exit, Outcome};
use crate::output::Lines;
use crate::output::fields::Fields;

/// Writes a key.
#[derive(Args)]
pub(super) struct Put {
    /// The key to write.
    key: RawArg,
    /// The value; read from stdin if omitted. Put -- before a value that begins with a dash.
    value: Option<RawArg>,
    #[arg(hide = true)]
    extra: Vec<RawArg>,
    /// ID of the lease to attach the key to, in hexadecimal.
    #[arg(long, default_value = "0", hide_default_value = true)]
    lease: String,
    /// Also prints the previous key and value.
    #[arg(long)]
    prev_kv: bool,
    /// Keeps the key's current value.
    #[arg(long)]
    ignore_value: bool,
    /// Keeps the key's current lease.
    #[arg(long)]
    ignore_lease: bool,
}

impl Put {
    pub(super) async fn run(mut self, context: &Context) -> Outcome {
        if self.value.is_none() && !self.ignore_value {
            self.value = Some(RawArg(input::value()?.into())).filter(|value| !value.0.is_empty());
        }
        let request = self.request()?;
        let response = context.client().await?.call(request).await?;
        let output = context.printer.output().simple(|out| simple(out, &response));
        output.fields(|out| fields(out, &response)).message(&response).print()
    }

    pub(super) fn request(self) -> Outcome<pb::PutRequest> {
        let Self { key, value, extra, lease, prev_kv, ignore_value, ignore_lease } = self;
        if value.is_some() == ignore_value {
            return Err(Exit::BAD_ARGUMENTS.with_message(match ignore_value {
                true => "put command needs only 1 argument when 'ignore-value' is set",
                false => "put command needs 1 argument and input from stdin or 2 arguments",
            }));
        }
        input::warn_extra_args(&extra);
        let lease = lease::parse_id(&lease)
            .map_err(|cause| Exit::BAD_ARGUMENTS.with_message(format!("--lease {lease:?}: {cause}")))?;
        Ok(pb::PutRequest {
            key: key.0,
            value: value.unwrap_or_default().0,
            lease,
            prev_kv,
            ignore_value,
            ignore_lease,
        })
    }
}

pub(super) fn simple(out: &mut Lines, response: &pb::PutResponse) {
    out.line("OK");
    response.prev_kv.iter().for_each(|kv| out.key_value(kv));
}

pub(super) fn fields(out: &mut Fields, response: &pb::PutResponse) {
    out.header(response.header);
    response.prev_kv.iter().for_each(|kv| out.key_value("Prev", kv));
}

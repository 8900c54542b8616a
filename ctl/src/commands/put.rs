//! The `put` command.

use clap::Args;
use detcd_proto::etcdserverpb as pb;

use super::{Context, input, lease};
use crate::command_line::Word;
use crate::failure::{Exit, Outcome};
use crate::output::Lines;
use crate::output::fields::Fields;

/// Writes a key.
#[derive(Args)]
pub(super) struct Put {
    /// The key to write.
    key: Word,
    /// The value; read from stdin if omitted. Put -- before a value that begins with a dash.
    value: Option<Word>,
    #[arg(hide = true)]
    extra: Vec<Word>,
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
            self.value = Some(Word(input::value()?.into())).filter(|value| !value.0.is_empty());
        }
        let request = self.request()?;
        let response = context.client().await?.call(request).await?;
        let answer = context.printer.answer().simple(|out| simple(out, &response));
        answer.fields(|out| fields(out, &response)).message(&response).print()
    }

    pub(super) fn request(self) -> Outcome<pb::PutRequest> {
        let Self { key, value, extra, lease, prev_kv, ignore_value, ignore_lease } = self;
        if value.is_some() == ignore_value {
            return Err(Exit::BAD_ARGUMENTS.because(match ignore_value {
                true => "put command needs only 1 argument when 'ignore-value' is set",
                false => "put command needs 1 argument and input from stdin or 2 arguments",
            }));
        }
        input::warn_of_extra(&extra);
        let lease = lease::parse_id(&lease)
            .map_err(|cause| Exit::BAD_ARGUMENTS.because(format!("--lease {lease:?}: {cause}")))?;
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

//! The `del` command.

use std::time::Duration;

use clap::Args;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use super::key_range::KeyRange;
use crate::failure::Outcome;
use crate::output::Lines;
use crate::output::fields::Fields;
use crate::text::{eprint_line, quoted};

/// Deletes a key, or a range of keys.
#[derive(Args)]
pub(super) struct Del {
    #[command(flatten)]
    keys: KeyRange,
    /// Also prints the deleted keys and values.
    #[arg(long)]
    prev_kv: bool,
    /// Confirms that two keys mean a range, which skips the warning and the two-second delay.
    #[arg(long)]
    range: bool,
}

impl Del {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let request = self.request()?;
        let response = context.client().await?.call(request).await?;
        let output = context.printer.output().simple(|out| simple(out, &response));
        output.fields(|out| fields(out, &response)).message(&response).print()
    }

    pub(super) fn request(&self) -> Outcome<pb::DeleteRangeRequest> {
        let (key, range_end) = self.keys.resolve()?;
        if self.keys.range_end.is_some() && !self.range {
            let (first, end) = (quoted(&key), quoted(&range_end));
            eprint_line(format!(
                "Warning: deleting all keys between {first} and {end} in 2 seconds. Ctrl-C aborts; --range skips this delay."
            ));
            std::thread::sleep(Duration::from_secs(2));
        }
        Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }
}

pub(super) fn simple(out: &mut Lines, response: &pb::DeleteRangeResponse) {
    out.line(response.deleted.to_string());
    response.prev_kvs.iter().for_each(|kv| out.key_value(kv));
}

pub(super) fn fields(out: &mut Fields, response: &pb::DeleteRangeResponse) {
    out.header(response.header);
    out.plain("Deleted", response.deleted);
    response.prev_kvs.iter().for_each(|kv| out.key_value("Prev", kv));
}

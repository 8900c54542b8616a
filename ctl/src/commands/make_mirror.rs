//! The `make-mirror` command.

use std::cell::Cell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use detcd_io::boot::url::escape_non_utf8;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use pb::request_op::Request;

use super::Context;
use super::globals::{credentials, identity, non_empty};
use crate::client::Client;
use crate::client::config::Config;
use crate::client::endpoint::Endpoint;
use crate::client::tls::{Tls, TlsOptions};
use crate::client::watcher::Watcher;
use crate::command_line::{RawArg, number};
use crate::failure::{Exit, Outcome};
use crate::output::print_line;
use crate::output::progress::Progress;

/// Copies keys to another cluster, then replicates their changes. Prints the number of mirrored writes every 30
/// seconds.
#[derive(Args)]
pub(super) struct MakeMirror {
    /// Mirrors only keys with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: RawArg,
    /// Replaces the prefix with this one at the destination.
    #[arg(long, default_value = "", hide_default_value = true)]
    dest_prefix: RawArg,
    /// Strips the prefix at the destination.
    #[arg(long)]
    no_dest_prefix: bool,
    /// Skips the initial copy and mirrors changes from this revision onward.
    #[arg(long, default_value_t = 0, value_parser = number::<i64>)]
    rev: i64,
    /// Maximum number of operations per transaction; 0 puts each revision in one transaction.
    #[arg(long, default_value_t = 128, value_parser = number::<usize>)]
    max_txn_ops: usize,
    #[command(flatten)]
    to: Destination,
}

#[derive(Args, Clone)]
struct Destination {
    /// An endpoint of the destination cluster.
    destination: OsString,
    /// Like --cacert, for the destination.
    #[arg(long, value_name = "FILE")]
    dest_cacert: Option<OsString>,
    /// Like --cert, for the destination.
    #[arg(long, value_name = "FILE")]
    dest_cert: Option<OsString>,
    /// Like --key, for the destination.
    #[arg(long, value_name = "FILE")]
    dest_key: Option<OsString>,
    /// Like --insecure-transport, for the destination.
    #[arg(long, default_value = "true")]
    dest_insecure_transport: bool,
    /// Like --user, for the destination.
    #[arg(long, value_name = "NAME")]
    dest_user: Option<String>,
    /// Like --password, for the destination.
    #[arg(long, value_name = "PASSWORD")]
    dest_password: Option<String>,
}

impl Destination {
    async fn client(self, source: &Config) -> Outcome<Client> {
        let tls = Tls::new(TlsOptions {
            identity: identity(self.dest_cert, self.dest_key)?,
            ca_file: non_empty(self.dest_cacert).map(PathBuf::from),
            is_required: !self.dest_insecure_transport,
            ..TlsOptions::default()
        })?;
        let credentials = credentials(self.dest_user, self.dest_password, "Destination Password: ")?;
        let config = Config { tls, credentials, limits: source.limits.clone(), is_traced: source.is_traced };
        Client::new(Rc::new(config), vec![Endpoint::parse(&escape_non_utf8(&self.destination))?]).await
    }
}

impl MakeMirror {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        if self.no_dest_prefix && !self.dest_prefix.0.is_empty() {
            let conflict = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Exit::BAD_ARGUMENTS.with_message(conflict));
        }
        let destination = self.to.clone().client(&context.config).await?;
        let source = context.client().await?;
        let count = Cell::new(0);
        tokio::select! {
            failed = self.mirror(&source, &destination, &count) => failed,
            failed = report(&count) => failed,
        }
    }

    /// A write with an unknown outcome stops the mirror. If it were retried, the first attempt could be applied after
    /// later writes.
    async fn mirror(&self, source: &Client, destination: &Client, count: &Cell<usize>) -> Outcome {
        let copy =
            async |kv: KeyValue| destination.call_untimed(self.put(&kv)).await.map(|_| count.set(count.get() + 1));
        let start = if self.rev > 1 { self.rev } else { source.scan(&self.prefix.0, copy).await? + 1 };
        let mut watcher = Watcher::for_prefix(source, &self.prefix.0, start);
        let ops_max = if self.max_txn_ops == 0 { usize::MAX } else { self.max_txn_ops };
        loop {
            let changes: Vec<KeyValue> = watcher.events().await?.into_iter().filter_map(|event| event.kv).collect();
            let revisions = changes.chunk_by(|left, right| left.mod_revision == right.mod_revision);
            for batch in revisions.flat_map(|revision| revision.chunks(ops_max)) {
                let success = batch.iter().map(|kv| self.to_operation(kv)).collect();
                destination.call_untimed(pb::TxnRequest { success, ..Default::default() }).await?;
                count.set(count.get() + batch.len());
            }
        }
    }

    fn to_operation(&self, kv: &KeyValue) -> pb::RequestOp {
        // A deleted key has version 0.
        let request = match kv.version {
            0 => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: self.destination_key(&kv.key),
                ..Default::default()
            }),
            _ => Request::RequestPut(self.put(kv)),
        };
        pb::RequestOp { request: Some(request) }
    }

    fn put(&self, kv: &KeyValue) -> pb::PutRequest {
        pb::PutRequest { key: self.destination_key(&kv.key), value: kv.value.clone(), ..Default::default() }
    }

    fn destination_key(&self, key: &Bytes) -> Bytes {
        match key.strip_prefix(&self.prefix.0[..]) {
            Some(rest) if self.no_dest_prefix || !self.dest_prefix.0.is_empty() => {
                [&self.dest_prefix.0, rest].concat().into()
            }
            _ => key.clone(),
        }
    }
}

async fn report(count: &Cell<usize>) -> Outcome {
    loop {
        let mut progress = Progress::new("mirrored");
        for _ in 0..30 {
            progress.show(|| format!("{} keys and changes", count.get()));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        drop(progress);
        print_line(count.get().to_string())?;
    }
}

//! The `watch` command.

use std::ffi::OsString;

use clap::{Args, Parser};
use detcd_proto::etcdserverpb as pb;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::{Context, input, process};
use crate::client::keys::{prefix_range, revision};
use crate::client::watcher::{Watcher, cancel_error};
use crate::command_line::{RawArg, number};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::json::{self, Object};
use crate::output::{Printer, print_line};
use crate::text::{eprint_line, quoted, sanitize};

/// Prints changes to a key or range as they happen. On a terminal, values are pretty-printed.
#[derive(Args)]
pub(super) struct Watch {
    /// The key to watch. Defaults to ETCDCTL_WATCH_KEY.
    key: Option<RawArg>,
    /// The exclusive end of the range. Defaults to ETCDCTL_WATCH_RANGE_END.
    range_end: Option<RawArg>,
    /// Program to run for each event, with ETCD_WATCH_REVISION, _EVENT_TYPE, _KEY and _VALUE set.
    #[arg(last = true)]
    program: Vec<OsString>,
    /// Watches all keys with the prefix KEY.
    #[arg(long)]
    prefix: bool,
    /// Starts at this revision; 0 means the next one.
    #[arg(long, default_value_t = 0, value_parser = number::<i64>)]
    rev: i64,
    /// Also prints the previous key and value.
    #[arg(long)]
    prev_kv: bool,
    /// Periodically prints the current revision while there are no events.
    #[arg(long)]
    progress_notify: bool,
    /// Reads commands from stdin: "watch" with these arguments, or "progress".
    #[arg(short, long)]
    interactive: bool,
}

#[derive(Parser)]
enum InteractiveCommand {
    Watch(Watch),
    Progress,
}

impl Watch {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        if self.interactive {
            input::warn_extra_args(self.key.as_slice());
            return run_interactive(context).await;
        }
        if self.program.is_empty() && std::env::args_os().any(|arg| arg == "--") {
            return Err(
                Exit::BAD_ARGUMENTS.with_message("bad number of arguments (found separator --, but no commands)")
            );
        }
        let request = self.request()?;
        run_watcher(context.printer, Watcher::new(&context.client().await?, request), self.program).await?;
        Err(Exit::INTERRUPTED.with_message("watch is canceled by the server"))
    }

    fn request(&self) -> Outcome<pb::WatchCreateRequest> {
        let env_var = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(RawArg::from);
        let bad = |message: &str| Err(Exit::BAD_ARGUMENTS.with_message(message));
        let (key, end) = match (&self.key, env_var("ETCDCTL_WATCH_KEY"), env_var("ETCDCTL_WATCH_RANGE_END")) {
            (Some(key), None, None) => (key.clone(), self.range_end.clone()),
            (None, Some(key), end) => (key, end),
            (_, None, Some(_)) => return bad("ETCDCTL_WATCH_RANGE_END requires ETCDCTL_WATCH_KEY"),
            (Some(_), Some(_), _) => return bad("a key argument and ETCDCTL_WATCH_KEY cannot be used together"),
            (None, None, None) => return bad("missing key; to watch all keys, use \"\" --prefix"),
        };
        let (key, range_end) = match (self.prefix, end) {
            (true, Some(_)) => return bad("`range_end` and `--prefix` are mutually exclusive"),
            (true, None) => prefix_range(&key.0),
            (false, end) => (key.0, end.unwrap_or_default().0),
        };
        let Self { rev: start_revision, prev_kv, progress_notify, .. } = *self;
        Ok(pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, progress_notify, ..Default::default() })
    }
}

async fn run_interactive(context: &Context) -> Outcome {
    let client = context.client().await?;
    let progress = watch::Sender::new(());
    let mut watchers = FuturesUnordered::new();
    let mut reading = spawn_blocking(input::line);
    loop {
        let line = tokio::select! {
            line = &mut reading => line.expect("stdin reader panicked")?,
            Some(ended) = watchers.next() => {
                ended?;
                continue;
            }
        };
        let line = line.ok_or_else(|| Exit::INVALID_INPUT.with_message("error reading watch request line: EOF"))?;
        reading = spawn_blocking(input::line);
        let invalid = |cause: String| eprint_line(format!("Invalid command {} ({cause})", sanitize(&line)));
        match input::parse(&line) {
            Ok(InteractiveCommand::Progress) => progress.send_replace(()),
            Ok(InteractiveCommand::Watch(watch)) => match watch.request() {
                Ok(request) => {
                    let watcher = Watcher::new(&client, request).with_progress(progress.subscribe());
                    watchers.push(run_watcher(context.printer, watcher, watch.program));
                }
                Err(failure) => invalid(failure.message),
            },
            Err(cause) => invalid(cause),
        }
    }
}

/// Prints the watcher's responses until the member cancels the watch.
async fn run_watcher(printer: Printer, mut watcher: Watcher<'_>, program: Vec<OsString>) -> Outcome {
    let canceled =
        pb::WatchResponse { header: Some(pb::ResponseHeader::default()), canceled: true, ..Default::default() };
    let (cause, last) = loop {
        let response = match watcher.next().await {
            Err(error) => break (Failure::from(error), canceled),
            Ok(rejected) if rejected.created => break (Exit::ERROR.with_message(rejected.cancel_reason), canceled),
            Ok(last) if last.canceled => break (cancel_error(&last).into(), last),
            Ok(response) => response,
        };
        if response.events.is_empty() {
            print_line(format!("progress notify: {}", revision(response.header)))?;
        }
        print(printer, &response)?;
        if !program.is_empty() {
            run_for_each_event(&program, &response).await?;
        }
    };
    cause.context("watch was canceled").report();
    print(printer, &last)
}

async fn run_for_each_event(program: &[OsString], response: &pb::WatchResponse) -> Outcome {
    for event in &response.events {
        let kv = event.kv.clone().unwrap_or_default();
        let env_vars = [
            ("ETCD_WATCH_REVISION", revision(response.header).to_string().into()),
            ("ETCD_WATCH_EVENT_TYPE", quoted(event.r#type().as_str_name()).into()),
            ("ETCD_WATCH_KEY", quoted(kv.key).into()),
            ("ETCD_WATCH_VALUE", quoted(kv.value).into()),
        ];
        let result = process::run(program, &env_vars).await;
        result.map_err(|failure| Exit::ERROR.wrap(failure).context(format!("command {program:?} error")))?;
    }
    Ok(())
}

fn print(printer: Printer, response: &pb::WatchResponse) -> Outcome {
    printer
        .output()
        .simple(|out| {
            for event in &response.events {
                out.line(event.r#type().as_str_name());
                event.prev_kv.iter().chain(&event.kv).for_each(|kv| out.key_value(kv));
            }
        })
        .fields(|out| {
            out.header(response.header);
            for event in &response.events {
                out.plain("Type", event.r#type().as_str_name());
                event.prev_kv.iter().for_each(|kv| out.key_value("Prev", kv));
                event.kv.iter().for_each(|kv| out.key_value("", kv));
            }
        })
        .json(|| {
            let wire = json::object(response, false);
            Object::default()
                .with("Header", wire.get("header").unwrap_or("{}"))
                .with("Events", wire.get("events").unwrap_or("null"))
                .with("CompactRevision", response.compact_revision)
                .with("Canceled", response.canceled)
                .with("Created", response.created)
                .with_text("CancelReason", &response.cancel_reason)
                .to_string()
        })
        .message(&pb::WatchResponse { watch_id: 0, ..response.clone() })
        .print()
}

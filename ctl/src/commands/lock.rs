//! The `lock` command, and the acquire-and-hold logic that it shares with `elect`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::pin::pin;

use bytes::Bytes;
use clap::Args;

use super::process::{self, Interrupt};
use super::{Context, get};
use crate::client::keys::revision;
use crate::client::session::Session;
use crate::command_line::{RawArg, number};
use crate::failure::{Exit, Outcome};
use crate::output::Printer;
use crate::text::eprint_line;

/// The default session TTL in seconds, as in etcd's client.
pub(super) const SESSION_TTL: i64 = 60;

/// Acquires a lock, and holds it until Ctrl-C or while a program runs.
#[derive(Args)]
pub(super) struct Lock {
    /// Name of the lock.
    name: RawArg,
    /// Program to run with ETCD_LOCK_KEY and ETCD_LOCK_REV set; its exit code is passed on. Put -- before a program
    /// that takes flags.
    program: Vec<OsString>,
    /// Session TTL in seconds. If this process dies, the lock is released after this time.
    #[arg(long, default_value_t = 10, value_parser = number::<i64>)]
    ttl: i64,
}

/// A request to acquire a lock or win an election, and then to hold it.
pub(super) struct LockRequest {
    pub(super) name: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: i64,
    /// Runs while the lock is held. If empty, the lock is held until a signal arrives.
    pub(super) program: Vec<OsString>,
    /// The error message for a session that expires early.
    pub(super) expired_message: &'static str,
}

impl Lock {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let ttl = if self.ttl > 0 { self.ttl } else { SESSION_TTL };
        LockRequest {
            name: self.name.0,
            value: Bytes::new(),
            ttl,
            program: self.program,
            expired_message: "session expired",
        }
        .run(context)
        .await
    }
}

impl LockRequest {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let session = Session::new(&client, self.ttl).await?;
        let result = self.hold(&session, context.printer).await;
        result.and(session.close().await)
    }

    async fn hold(self, session: &Session<'_>, printer: Printer) -> Outcome {
        let mut interrupt = Interrupt::listen()?;
        let mut lost = pin!(async {
            session.keep_alive().await.and_then(|()| Err(Exit::ERROR.with_message(self.expired_message)))
        });
        let acquired = tokio::select! {
            biased;
            lost = &mut lost => return lost,
            acquired = interrupt.run_cancellable(session.acquire(&self.name, self.value)) => acquired?,
        };
        if self.program.is_empty() {
            get::print(printer, &acquired)?;
            return tokio::select! {
                lost = lost => lost,
                () = interrupt.wait() => Ok(()),
            };
        }
        let env_vars = [
            ("ETCD_LOCK_KEY", OsString::from_vec(acquired.kvs[0].key.to_vec())),
            ("ETCD_LOCK_REV", revision(acquired.header).to_string().into()),
        ];
        // Signals do not release the lock while the program is running.
        let mut running = pin!(process::run(&self.program, &env_vars));
        tokio::select! {
            result = &mut running => result,
            _ = lost => {
                eprint_line("Warning: the lock was lost; another client may acquire it while the program is running");
                running.await
            }
        }
    }
}

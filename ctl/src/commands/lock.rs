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
use crate::command_line::{Word, number};
use crate::failure::{Exit, Outcome};
use crate::output::{Printer, note};

/// The default session TTL in seconds, as in etcd's client.
pub(super) const SESSION_TTL: i64 = 60;

/// Acquires a lock, and holds it until Ctrl-C or while a program runs.
#[derive(Args)]
pub(super) struct Lock {
    /// Name of the lock.
    name: Word,
    /// Program to run with ETCD_LOCK_KEY and ETCD_LOCK_REV set; its exit code is passed on. Put -- before a program
    /// that takes flags.
    program: Vec<OsString>,
    /// Session TTL in seconds. If this process dies, the lock is released after this time.
    #[arg(long, default_value_t = 10, value_parser = number::<i64>)]
    ttl: i64,
}

/// A request to acquire a lock or win an election, and then to hold it.
pub(super) struct Claim {
    pub(super) name: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: i64,
    /// Runs while the lock is held. If empty, the lock is held until a signal arrives.
    pub(super) program: Vec<OsString>,
    /// The error message for a session that expires early.
    pub(super) expired: &'static str,
}

impl Lock {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let ttl = if self.ttl > 0 { self.ttl } else { SESSION_TTL };
        Claim { name: self.name.0, value: Bytes::new(), ttl, program: self.program, expired: "session expired" }
            .run(context)
            .await
    }
}

impl Claim {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let session = Session::new(&client, self.ttl).await?;
        let held = self.hold(&session, context.printer).await;
        held.and(session.close().await)
    }

    async fn hold(self, session: &Session<'_>, printer: Printer) -> Outcome {
        let mut interrupt = Interrupt::listen()?;
        let mut lost = pin!(async { session.keep_alive().await.and_then(|()| Err(Exit::ERROR.because(self.expired))) });
        let own = tokio::select! {
            biased;
            lost = &mut lost => return lost,
            own = interrupt.cancels(session.acquire(&self.name, self.value)) => own?,
        };
        if self.program.is_empty() {
            get::print(printer, &own)?;
            return tokio::select! {
                lost = lost => lost,
                () = interrupt.wait() => Ok(()),
            };
        }
        let variables = [
            ("ETCD_LOCK_KEY", OsString::from_vec(own.kvs[0].key.to_vec())),
            ("ETCD_LOCK_REV", revision(own.header).to_string().into()),
        ];
        // Signals do not release the lock while the program is running.
        let mut running = pin!(process::run(&self.program, &variables));
        tokio::select! {
            ended = &mut running => ended,
            _ = lost => {
                note("Warning: the lock is lost, and others may hold it while the program goes on");
                running.await
            }
        }
    }
}

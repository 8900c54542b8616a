//! The command line of `detcdutl`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use detcd_io::boot::inspect::MemberPaths;

use super::restore::arguments::RestoreArguments;
use super::source::Source;
use super::{defrag, export, hashkv, history, migrate, now, status, top};
use crate::command_line::{About, duration, flags_last, lenient, refusal};
use crate::failure::{self, Exit, Outcome};
use crate::output::{Printer, print_line};

/// Works on backups, and on the data directory of a stopped detcd or etcd. It takes the commands and flags of etcdutl.
#[derive(Parser)]
#[command(name = "detcdutl", version)]
struct Arguments {
    /// The format of the output: simple, fields, json or table.
    #[arg(short, long, global = true, default_value = "simple", value_name = "FORMAT")]
    write_out: String,
    /// How long a member that still runs is waited for; 0 for any time.
    #[arg(long, global = true, default_value = "10s", value_parser = duration, value_name = "TIME")]
    timeout: Duration,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Restores a backup, also to an earlier or later moment, or tells what it holds.
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// The same as snapshot restore.
    #[command(hide = true)]
    Restore(Box<RestoreArguments>),
    Top(top::Top),
    History(history::History),
    Hashkv(hashkv::HashKv),
    Defrag(defrag::Defrag),
    #[command(alias = "m")]
    Migrate(migrate::Migrate),
    /// Writes a stopped member's directory as one that etcd 3.7 starts on.
    Export {
        /// The member's data directory. With --output-dir, nothing of it changes but lock files.
        #[arg(long)]
        data_dir: PathBuf,
        /// The directory of its log, if that lies apart. The export has it in the usual place.
        #[arg(long)]
        wal_dir: Option<PathBuf>,
        /// Where etcd's data directory is to be: absent or empty.
        #[arg(long)]
        output_dir: Option<PathBuf>,
        /// Write member/snap/db into the data directory itself. Both etcd and detcd then start on it.
        #[arg(long)]
        in_place: bool,
    },
    #[command(flatten)]
    About(About),
}

#[derive(Subcommand)]
enum Snapshot {
    /// Makes the data directory of one member of a new cluster from a backup. detcd and etcd both start on it.
    Restore(Box<RestoreArguments>),
    /// Prints hash, revision, keys, size and version.
    Status {
        /// A backup, or a data directory.
        file: PathBuf,
    },
}

/// Runs `detcdutl`.
#[must_use]
pub fn main() -> ExitCode {
    failure::finish(run())
}

fn run() -> Outcome {
    let tool = || lenient(Arguments::command());
    let parsed = tool()
        .try_get_matches_from(flags_last(&tool(), std::env::args_os()))
        .and_then(|matches| Arguments::from_arg_matches(&matches));
    let Arguments { write_out, timeout, command } = parsed.map_err(|error| refusal(&error, Exit::BAD_ARGUMENTS))?;
    let printer = Printer::new(&write_out, false, false)?;
    match command {
        Command::Snapshot(Snapshot::Restore(restore)) | Command::Restore(restore) => restore.run(timeout),
        Command::Snapshot(Snapshot::Status { file }) => status::run(&Source::open(&file, timeout)?, printer),
        Command::Top(top) => top.run(timeout, printer),
        Command::History(history) => history.run(timeout, printer),
        Command::Hashkv(hashkv) => hashkv.run(timeout, printer),
        Command::Defrag(defrag) => defrag.run(timeout),
        Command::Migrate(migrate) => migrate.run(timeout),
        Command::Export { data_dir, wal_dir, output_dir: None, in_place: true } => {
            let digest = now(export::export_in_place(&MemberPaths::new(data_dir.clone(), wal_dir)))?;
            print_line(format!(
                "exported {} in place: {} rows (hash {:x})",
                data_dir.display(),
                digest.rows,
                digest.hash
            ))
        }
        Command::Export { output_dir: None, .. } | Command::Export { in_place: true, .. } => {
            Err(Exit::BAD_ARGUMENTS.because("give either --output-dir or --in-place"))
        }
        Command::Export { data_dir, wal_dir, output_dir: Some(output_dir), .. } => {
            let done = now(export::export(&MemberPaths::new(data_dir.clone(), wal_dir), &output_dir))?;
            print_line(format!(
                "exported {} to {}: {} rows (hash {:x}) up to entry {}, {} log files, {} .snap files",
                data_dir.display(),
                output_dir.display(),
                done.digest.rows,
                done.digest.hash,
                done.applied,
                done.logs,
                done.snaps
            ))
        }
        Command::About(about) => about.run(tool()),
    }
}

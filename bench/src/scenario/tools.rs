//! Scenarios for the command-line tools, which are found next to their server's binary. Both sets of tools use the same
//! server and the same backup file. A server may come without its tools, and then has no figures.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::context::sync_disks;
use super::dataset::Contents;
use super::{Context, Measured, Scenario};
use crate::cluster::Kind;
use crate::host::process::peak_bytes;
use crate::report::results::{Goal, figure};

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let script = format!("{} sequential runs of detcdctl or etcdctl against the same member.", context.clients);
    let backup = format!("detcdutl or etcdutl restore the same {} keys of 1.7 kB.", context.options.dataset);
    vec![
        Scenario::new("tools, a loop of puts", script, |kind| puts(context, kind)).at_most_of_etcd("all puts, s", 0.5),
        Scenario::new("tools, a backup", backup, |kind| restore(context, kind))
            .at_most_of_etcd("restored, s", 0.5)
            .goal("peak memory, MB", Goal::AtMost(200.0)),
    ]
}

/// Starts one process per put, as a script would.
async fn puts(context: &Context<'_>, kind: Kind) -> Measured {
    let Some(client) = find_tool(context, kind, "ctl") else { return Ok(Vec::new()) };
    let server = context.cluster(context.either(Kind::Detcd, Kind::Etcd), 1).await?;
    let temp_dir = tempfile::tempdir_in(&context.options.directory)?;
    let endpoint = format!("--endpoints={}", server.address());
    let started = Instant::now();
    for _ in 0..context.clients {
        wait_for_tool(spawn_tool(&client, &[&endpoint, "put", "key", "value"], temp_dir.path())?, temp_dir.path())?;
    }
    Ok(vec![figure("all puts, s", 2, started.elapsed().as_secs_f64())])
}

async fn restore(context: &Context<'_>, kind: Kind) -> Measured {
    let source = context.either(Kind::Detcd, Kind::Etcd);
    let tools = find_tool(context, source, "ctl").zip(find_tool(context, kind, "utl"));
    let Some((client, utility)) = tools else { return Ok(Vec::new()) };
    let data = context.dataset(source, Contents::Large).await?.path();
    let backup = std::path::absolute(data.with_file_name("backup"))?;
    let file = backup.to_string_lossy();
    let temp_dir = tempfile::tempdir_in(&context.options.directory)?;
    if !backup.exists() {
        let (server, _) = context.start_on(source, &data).await?;
        let endpoint = format!("--endpoints={}", server.address());
        wait_for_tool(spawn_tool(&client, &[&endpoint, "snapshot", "save", &file], temp_dir.path())?, temp_dir.path())?;
    }
    sync_disks(context.options.size());
    let started = Instant::now();
    let mut peak = 0;
    let mut child = spawn_tool(&utility, &["snapshot", "restore", &file], temp_dir.path())?;
    while child.try_wait()?.is_none() {
        peak = peak_bytes(child.id()).unwrap_or(peak);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    wait_for_tool(child, temp_dir.path())?;
    Ok(vec![
        figure("restored, s", 2, started.elapsed().as_secs_f64()),
        figure("peak memory, MB", 0, peak as f64 / 1e6),
        figure("backup size, MB", 0, backup.metadata()?.len() as f64 / 1e6),
    ])
}

fn find_tool(context: &Context<'_>, kind: Kind, suffix: &str) -> Option<PathBuf> {
    Some(context.program(kind).with_file_name(format!("{kind}{suffix}"))).filter(|path| path.exists())
}

fn spawn_tool(tool: &Path, args: &[&str], temp_dir: &Path) -> io::Result<Child> {
    let log = File::create(temp_dir.join("log"))?;
    let mut command = Command::new(std::path::absolute(tool)?);
    command.args(args).env_clear().current_dir(temp_dir).stdout(Stdio::null()).stderr(log).spawn()
}

fn wait_for_tool(mut tool: Child, temp_dir: &Path) -> io::Result<()> {
    if tool.wait()?.success() { Ok(()) } else { Err(io::Error::other(fs::read_to_string(temp_dir.join("log"))?)) }
}

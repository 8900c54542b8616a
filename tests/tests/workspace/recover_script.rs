//! Tests `deploy/recover.sh` against `scripted_kubectl.sh`, in situations that one real Kubernetes node cannot stage.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A running pod of a cluster without quorum.
const UNREADY: &str = "False ContainersNotReady false then";
/// The node controller has changed the Ready condition, and the dead kubelet has left the container's status.
const READY_WHEN_ITS_NODE_DIED: &str = "False - true then";

const HEADER: &str = "NAME     STATE    CLUSTER           GENERATION   TERM       INDEX  RECORD\n";
const SURVIVOR: &str = "detcd-1  intact   5c8f0e4a1d7b9326           0      2         412  GEN 9f3c2a71e0b4d856\n";
const ARCHIVE: &str = "(backup) archive  -                          -      2         400\n";
const VERDICT: &str = "detcd-0  unreachable\ndetcd-2  unreachable\n\nBest survivor: detcd-1\n";
const HAS_BACKUP: (&str, &str) = ("ARGS", "--backup-url=s3://backups");
const POWER_OFF: (&str, &str) = ("POWER_OFF", "1");
const NODES_FORBIDDEN: (&str, &str) = ("NODES_FORBIDDEN", "1");

/// The files of the scripted cluster.
struct Kubernetes(PathBuf);

struct Run {
    is_success: bool,
    output: String,
    /// The ConfigMap's record afterwards.
    record: String,
}

impl Kubernetes {
    /// `detcd-1` runs on a live node. The other two pods have the status `others`, on the nodes `n0` and `n2`.
    fn new(name: &str, others: &str) -> Self {
        let kubernetes = Self(std::env::temp_dir().join(format!("detcd-recover-{name}-{}", std::process::id())));
        fs::create_dir_all(&kubernetes.0).unwrap();
        kubernetes.write("pods", &format!("detcd-0 u0 n0 {others}\ndetcd-1 u1 n1 {UNREADY}\ndetcd-2 u2 n2 {others}\n"));
        kubernetes.write("ranking", &[HEADER, SURVIVOR, VERDICT].concat());
        for file in ["dead", "deleted", "record"] {
            kubernetes.write(file, "");
        }
        kubernetes
    }

    fn with_dead_nodes(name: &str, others: &str) -> Self {
        let kubernetes = Self::new(name, others);
        kubernetes.write("dead", "n0\nn2\n");
        kubernetes
    }

    /// Two pods are pending, and the ranking ends with this verdict on the archive.
    fn with_backup(name: &str, verdict: &str) -> Self {
        let kubernetes = Self::new(name, UNREADY);
        kubernetes.write("pods", &format!("detcd-0 u0 - - - - -\ndetcd-1 u1 n1 {UNREADY}\ndetcd-2 u2 - - - - -\n"));
        kubernetes.write("ranking", &[HEADER, SURVIVOR, VERDICT, verdict].concat());
        kubernetes
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.0.join(file), text).unwrap();
    }

    /// Runs the script with `--yes`. The file `answers`, if there is one, is its input.
    fn recover(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Run {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut command = Command::new("bash");
        command.arg(tests.join("../deploy/recover.sh")).args(["detcd", "--yes"]).args(arguments);
        command.env("BASH_ENV", tests.join("tests/workspace/scripted_kubectl.sh")).envs(variables.iter().copied());
        command.stdin(fs::File::open(self.0.join("answers")).map_or_else(|_| Stdio::null(), Stdio::from));
        let result = command.current_dir(&self.0).output().unwrap();
        let read = |file| fs::read_to_string(self.0.join(file)).unwrap_or_default();
        assert_eq!(read("unexpected"), "");
        let output = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
        Run { is_success: result.status.success(), output, record: read("record").trim().to_owned() }
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Run {
    fn has_ticket(&self) -> bool {
        self.record.contains(' ')
    }

    #[track_caller]
    fn assert_forced(&self) {
        assert!(self.is_success && self.has_ticket(), "{}", self.output);
    }

    #[track_caller]
    fn assert_stopped(&self, cause: &str) {
        assert!(!self.is_success && !self.has_ticket() && self.output.contains(cause), "{}", self.output);
    }
}

#[test]
fn survivor_is_forced_once_the_dead_nodes_are_deleted() {
    for status in [READY_WHEN_ITS_NODE_DIED, UNREADY] {
        Kubernetes::with_dead_nodes("deleted", status).recover(&[], &[POWER_OFF]).assert_forced();
    }
    let kubernetes = Kubernetes::with_dead_nodes("deleted", READY_WHEN_ITS_NODE_DIED);
    kubernetes.recover(&[], &[POWER_OFF, NODES_FORBIDDEN]).assert_forced();
}

#[test]
fn nothing_is_forced_while_a_pod_on_an_unreachable_node_may_run() {
    let kubernetes = Kubernetes::with_dead_nodes("unreachable", READY_WHEN_ITS_NODE_DIED);
    let run = kubernetes.recover(&[], &[]);
    run.assert_stopped("a pod has not stopped");
    assert!(run.output.contains("detcd-0 may still run on n0"), "{}", run.output);
    assert!(!run.record.is_empty(), "the fence stays");
    kubernetes.recover(&[], &[POWER_OFF]).assert_forced();
}

#[test]
fn cluster_with_quorum_is_not_fenced_even_if_a_sidecar_or_a_readiness_gate_fails() {
    for status in ["True - true then", "False ContainersNotReady true then", "False ReadinessGatesNotReady true then"] {
        for variables in [&[][..], &[NODES_FORBIDDEN]] {
            let run = Kubernetes::new("quorum", status).recover(&[], variables);
            run.assert_stopped("detcd-0 is ready, so the cluster has quorum");
            assert_eq!(run.record, "");
        }
    }
}

#[test]
fn nothing_is_forced_until_every_pod_of_a_live_node_is_ranked() {
    Kubernetes::new("unranked", UNREADY).recover(&[], &[]).assert_stopped("no ranking covers detcd-2");
}

#[test]
fn pod_whose_volume_moves_to_another_node_is_awaited() {
    let run = Kubernetes::with_dead_nodes("moved", UNREADY).recover(&[], &[POWER_OFF, ("RESCHEDULE", "1")]);
    run.assert_stopped("no ranking covers detcd-2");
}

#[test]
fn yes_stops_unless_the_archive_is_known_not_to_be_ahead() {
    // An earlier image prints no verdict.
    for verdict in ["Backup: ahead. Why.\n", "Backup: possibly ahead. Why.\n", "Backup: not read. Why.\n", ""] {
        let run = Kubernetes::with_backup("ahead", verdict).recover(&[], &[HAS_BACKUP]);
        run.assert_stopped("Warning: the backup");
        assert_eq!(run.record, "", "the fence is withdrawn");
    }
    Kubernetes::with_backup("ahead", "Backup: not ahead. Why.\n").recover(&[], &[HAS_BACKUP]).assert_forced();
}

#[test]
fn operator_can_give_up_the_writes_in_the_archive() {
    let kubernetes = Kubernetes::with_backup("confirmed", "Backup: ahead. Why.\n");
    kubernetes.write("answers", "y\n");
    kubernetes.recover(&[], &[HAS_BACKUP]).assert_forced();
}

#[test]
fn ranking_waits_for_the_archive() {
    let kubernetes = Kubernetes::with_backup("pending", "Backup: not ahead. Why.\n");
    kubernetes.write("pods", &format!("detcd-1 u1 n1 {UNREADY}\n"));
    kubernetes.write("ranking.first", &[HEADER, SURVIVOR, VERDICT, "Backup: not read. Why.\n"].concat());
    kubernetes.recover(&[], &[HAS_BACKUP]).assert_forced();
}

#[test]
fn yes_stops_if_the_chosen_survivor_ranks_below_the_archive() {
    let kubernetes = Kubernetes::with_backup("chosen", "");
    let behind = SURVIVOR.replace("detcd-1", "detcd-3").replace("412", "390");
    kubernetes.write("ranking", &[HEADER, SURVIVOR, ARCHIVE, &behind, VERDICT, "Backup: not ahead. Why.\n"].concat());
    kubernetes.recover(&["--survivor", "detcd-3"], &[HAS_BACKUP]).assert_stopped("Warning: the backup");
    kubernetes.recover(&["--survivor", "detcd-1"], &[HAS_BACKUP]).assert_forced();
}

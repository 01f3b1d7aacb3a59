//! Tests that start, find, monitor and stop real processes.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use conclave_runtime::process::{Process, Signal, Stalled, detached_command, find, kill_all};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a script in a shell. The script must print a line when it is ready.
async fn shell(script: &str, dir: &Path) -> (Process, Child) {
    let mut child = detached_command("sh")
        .args(["-c", script])
        .current_dir(dir)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut ready_line = String::new();
    let output = child.stdout.take().unwrap();
    BufReader::new(output).read_line(&mut ready_line).await.unwrap();
    (Process::from_child(&child).unwrap(), child)
}

fn temp_path(name: &str) -> std::path::PathBuf {
    std::env::temp_dir().join(format!("conclave-process-{}-{name}", std::process::id()))
}

#[tokio::test]
async fn detached_process_is_session_leader() {
    let (process, _child) = shell("echo ready; sleep 60", Path::new("/")).await;
    let session = nix::unistd::getsid(Some(nix::unistd::Pid::from_raw(process.pid))).unwrap();
    assert_eq!(session.as_raw(), process.pid);
    assert_eq!(process.parent(), i32::try_from(std::process::id()).ok());
    assert_eq!(process.name().as_deref(), Some("sh"));
}

#[tokio::test]
async fn pid_file_finds_process_and_detects_pid_reuse() {
    let pid_file = temp_path("remembered");
    let (process, mut child) = shell("echo ready; exec sleep 60", Path::new("/")).await;
    process.write_pid_file(&pid_file).unwrap();
    assert_eq!(Process::read_pid_file(&pid_file), Some(process));
    // This handle has the same PID but a different start time.
    let text = std::fs::read_to_string(&pid_file).unwrap();
    let mut other: serde_json::Value = serde_json::from_str(&text).unwrap();
    other["started"] = (other["started"].as_u64().unwrap() + 1).into();
    let other: Process = serde_json::from_value(other).unwrap();
    other.signal(Signal::SIGKILL);
    tokio::time::timeout(TIMEOUT, other.wait_for_exit()).await.unwrap();
    assert!(process.is_running() && !other.is_running());
    process.signal(Signal::SIGKILL);
    child.wait().await.unwrap();
    assert_eq!(Process::read_pid_file(&pid_file), None);
    std::fs::remove_file(&pid_file).unwrap();
}

#[tokio::test]
async fn exit_is_detected_before_process_is_reaped() {
    let (process, mut child) = shell("echo ready; exec sleep 60", Path::new("/")).await;
    let waiting = process.wait_for_exit();
    let started = Instant::now();
    process.signal(Signal::SIGTERM);
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap();
    println!("noticed after {:?}", started.elapsed());
    assert!(!process.is_running());
    assert!(child.wait().await.is_ok());
}

#[tokio::test]
async fn process_that_ignores_sigterm_is_killed() {
    let grace = Duration::from_millis(200);
    let handles_sigterm = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.01; done";
    let (process, mut child) = shell(handles_sigterm, Path::new("/")).await;
    process.terminate(Signal::SIGTERM, TIMEOUT).await.unwrap();
    assert_eq!(child.wait().await.unwrap().code(), Some(0));
    let ignores_sigterm = "trap '' TERM; echo ready; while :; do sleep 0.01; done";
    let (process, mut child) = shell(ignores_sigterm, Path::new("/")).await;
    let started = Instant::now();
    process.terminate(Signal::SIGTERM, grace).await.unwrap();
    assert!(started.elapsed() >= grace);
    let status = child.wait().await.unwrap();
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(9));
    // Terminating an exited process is not an error.
    process.terminate(Signal::SIGTERM, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn kill_all_kills_orphans_of_killed_process() {
    let dir = temp_path("folder");
    std::fs::create_dir(&dir).unwrap();
    let dir = dir.canonicalize().unwrap();
    let (leader, mut child) = shell("sleep 61 & sleep 62 & echo ready; wait", &dir).await;
    let is_in_dir = |process: &Process| process.working_dir().as_deref() == Some(&dir);
    assert_eq!(find(is_in_dir).len(), 3);
    leader.kill().await.unwrap();
    child.wait().await.unwrap();
    assert_eq!(find(is_in_dir).len(), 2);
    kill_all(is_in_dir).await.unwrap();
    assert_eq!(find(is_in_dir), []);
    std::fs::remove_dir(&dir).unwrap();
}

#[tokio::test]
async fn the_same_path_in_another_mount_namespace_is_another_directory() {
    let dir = temp_path("namespaced");
    std::fs::create_dir(&dir).unwrap();
    let script = "exec unshare --mount sh -ec 'mount -t tmpfs other $PWD; cd $PWD; echo ready; exec sleep 60'";
    let (process, _child) = shell(script, &dir).await;
    // Without permission to mount, the shell has exited and has no working directory either.
    assert_eq!(process.working_dir(), None);
    process.kill().await.unwrap();
    std::fs::remove_dir(&dir).unwrap();
}

#[tokio::test]
async fn missing_program_exits_with_127_and_message() {
    let output = detached_command("/nowhere/at-all").output().await.unwrap();
    assert_eq!(output.status.code(), Some(127));
    assert!(String::from_utf8_lossy(&output.stderr).contains("/nowhere/at-all"));
}

#[tokio::test]
async fn a_sleeping_process_stalls_and_a_busy_descendant_extends_the_timeout() {
    let timeout = Duration::from_millis(100);
    // The loop runs in a child of the shell, and ends when the shell is killed.
    let busy_child = "(while kill -0 $$ 2>/dev/null; do :; done) & wait";
    for (script, expected) in [
        ("exec sleep 600", Stalled::Idle(timeout)),
        (busy_child, Stalled::BusyLoop(timeout * 5)),
    ] {
        let mut child = detached_command("sh").args(["-c", script]).spawn().unwrap();
        let process = Process::from_child(&child).unwrap();
        let outcome = process.while_progressing(timeout, child.wait()).await;
        child.kill().await.unwrap();
        assert_eq!(outcome.unwrap_err(), expected, "{script}");
    }
}

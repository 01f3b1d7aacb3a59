//! A freshly installed machine on one of the simulated hosts, with its own `/etc`, host name and processes. A script
//! stands in for systemd.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{package_dir, poll_until, program, wait_for};
use serde_json::Value;
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_secs(150);
/// The first process of a machine. It runs in the machine's directory, and `$0` is the host name.
const BOOT: &str = r#"
mkdir etc etc.work
mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=etc.work none /etc
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/systemd/system /etc/conclave
cp node.yaml /etc/conclave
hostname "$0"
touch booted
while sleep 3600; do :; done
"#;
const SYSTEMCTL: &str = r#"#!/bin/sh
case "$*" in
    "show --value --property LoadState conclave.service") echo loaded ;;
    "show --value --property UnitFileState conclave.service") [ ! -e /run/started ] || echo enabled ;;
    "show --value --property ActiveState conclave.service") [ ! -e /run/started ] || echo active ;;
    "enable --now conclave.service")
        touch /run/started
        setsid -f sh -c 'conclave manager; rm /run/started' >> "$MACHINE/manager.log" 2>&1 < /dev/null ;;
    show*) ;;
    *) exit 1 ;;
esac
"#;

/// Dropping the value cuts the machine's power, and discards its disk.
pub(super) struct Machine {
    power: Child,
    dir: tempfile::TempDir,
}

/// A script that runs on a machine.
pub(super) struct Script {
    process: Child,
    errors: PathBuf,
}

fn write_executable(path: &Path, content: &str) {
    std::fs::write(path, content).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
}

impl Machine {
    pub(super) async fn boot(hosts: &Hosts, number: u8, name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        std::fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        let packaged = std::fs::read_to_string(package_dir().join("../deploy/distribution/node.yaml")).unwrap();
        let config = packaged.replace("/var/lib/conclave", path.join("data").to_str().unwrap());
        std::fs::write(path.join("node.yaml"), config + "testing: {database_only: true}\n").unwrap();
        std::fs::create_dir(path.join("bin")).unwrap();
        write_executable(&path.join("bin/systemctl"), SYSTEMCTL);
        std::os::unix::fs::symlink(program(), path.join("bin/conclave")).unwrap();

        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", hosts.namespace(number).display()));
        command.args(["unshare", "--pid", "--uts", "--ipc", "--mount-proc", "--kill-child"]);
        command.args(["sh", "-ec", BOOT, name]).current_dir(path);
        let power = command.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        wait_for("the boot", TIMEOUT, || async {
            path.join("booted").exists().then_some(())
        })
        .await;
        Self { power, dir }
    }

    pub(super) fn identity_file(&self, name: &str) -> PathBuf {
        self.dir.path().join("data/identity").join(name)
    }

    pub(super) fn start(&self, script: &str) -> Script {
        let dir = self.dir.path();
        let namespaces = format!("/proc/{}/ns", self.power.id().unwrap());
        let mut command = Command::new("nsenter");
        for (option, file) in [
            ("net", "net"),
            ("mount", "mnt"),
            ("uts", "uts"),
            ("ipc", "ipc"),
            ("pid", "pid_for_children"),
        ] {
            command.arg(format!("--{option}={namespaces}/{file}"));
        }
        let search_path = format!("{}/bin:{}", dir.display(), std::env::var("PATH").unwrap());
        command
            .args(["sh", "-ec", script])
            .env("PATH", search_path)
            .env("MACHINE", dir);
        let errors = dir.join("errors");
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command.stderr(File::create(&errors).unwrap());
        let process = command.kill_on_drop(true).spawn().unwrap();
        Script { process, errors }
    }

    pub(super) async fn run(&self, script: &str) -> Result<Value, String> {
        self.start(script).finish().await
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("manager.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("{}\n", lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}

impl Script {
    pub(super) async fn wait_for_message(&self, text: &str) {
        let read = || std::fs::read_to_string(&self.errors).unwrap();
        let found = poll_until(TIMEOUT, || async { read().contains(text).then_some(()) }).await;
        assert!(found.is_some(), "expected {text:?} in: {}", read());
    }

    /// Returns the JSON on the standard output, or the standard error of a script that has failed.
    pub(super) async fn finish(self) -> Result<Value, String> {
        let output = tokio::time::timeout(TIMEOUT, self.process.wait_with_output()).await;
        let errors = std::fs::read_to_string(&self.errors).unwrap();
        let output = output
            .unwrap_or_else(|_| panic!("the script has not ended: {errors}"))
            .unwrap();
        if !output.status.success() {
            return Err(errors);
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    }
}

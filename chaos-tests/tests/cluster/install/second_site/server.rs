//! A machine that has the package's paths, so that the manual's commands run on it as written.

use std::path::{Path, PathBuf};

use conclave_chaos_tests::agent_host::Machine;
use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{program, python_program, wait_for};
use serde_json::Value;

use super::TIMEOUT;
use super::page::Block;

const ENVIRONMENT: &str = "export PATH=/usr/local/sbin:$PATH HOME=/home/root LANG=C.UTF-8";

pub(super) struct Server {
    pub(super) machine: Machine,
    name: &'static str,
    /// The machine's directory, whose parent has the directory that all machines mount at `/mnt`.
    dir: PathBuf,
}

impl Server {
    pub(super) async fn new(hosts: &Hosts, number: u8, pool: &Path, name: &'static str) -> Self {
        let machine = Machine::new(hosts, number, pool).await;
        let dir = pool.join(&machine.address);
        std::fs::write(dir.join("systemctl"), include_str!("systemctl.sh")).unwrap();
        let server = Self { machine, name, dir };
        server.finish_boot();
        server
    }

    pub(super) async fn boot(&mut self) {
        self.machine.boot().await;
        self.finish_boot();
    }

    /// Mounts the machine's own directories, and starts the manager if its service is enabled.
    fn finish_boot(&self) {
        let dir = self.dir.display();
        let conclave = program();
        let agent = conclave.with_file_name("conclave-agent");
        let cfy = python_program("cloudify-7.0.5", "cfy");
        self.run(&format!(
            "cd {dir}; mkdir -p lib bin /etc/conclave /etc/cron.d /run/systemd/system; chmod 755 lib bin
            install systemctl bin; ln -sf {} {} {} bin
            mount --bind lib /var/lib; mount --bind bin /usr/local/sbin; mount --bind ../shared /mnt
            echo {} > /etc/machine-name
            if [ -e /etc/conclave/enabled ]; then systemctl enable --now conclave; fi",
            conclave.display(),
            agent.display(),
            cfy.display(),
            self.name
        ));
    }

    /// Runs a script that must succeed, and returns its standard output.
    pub(super) fn run(&self, script: &str) -> String {
        self.machine.run(&format!("{ENVIRONMENT}; cd /home/root; {script}"))
    }

    pub(super) fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.run(&format!("conclave {arguments} --json"))).unwrap()
    }

    /// Runs a block of the manual, checks the output that the block shows, and returns the standard output.
    pub(super) fn follow(&self, block: &Block) -> String {
        eprintln!("{:.0} {}: {}", conclave_runtime::clock::now(), self.name, block.text);
        let output = self.run(&block.text);
        assert!(block.matches(&output), "the manual shows another output:\n{output}");
        output
    }

    /// Starts a block of the manual in the background. [`Self::wait_for_output`] reads its output and exit code.
    pub(super) fn start(&self, block: &Block) {
        let script = &block.text;
        self.run(&format!(
            "(set +e; {script}; echo \"exit code $?\") > /home/command.log 2>&1 &"
        ));
    }

    pub(super) async fn wait_for_output(&self, text: &str) -> String {
        let has_text = || async { Some(self.read("home/command.log")).filter(|output| output.contains(text)) };
        wait_for(&format!("{text:?} on {}", self.name), TIMEOUT, has_text).await
    }

    pub(super) fn log(&self) -> String {
        self.read("home/manager.log")
    }

    pub(super) fn ca_file(&self) -> PathBuf {
        self.dir.join("lib/conclave/identity/ca.pem")
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.dir.join(path)).unwrap_or_default()
    }

    /// Waits until the status that root sees on this machine meets a condition.
    pub(super) async fn wait_for_status(&self, description: &str, condition: impl Fn(&Value) -> bool) -> Value {
        eprintln!("{:.0} waiting for {description}", conclave_runtime::clock::now());
        let poll = || async {
            tokio::time::sleep(super::POLL_INTERVAL).await;
            // The command fails until the manager listens, and when the cluster is unavailable.
            let output = self.run("conclave status --json > /home/status.json || true; cat /home/status.json");
            serde_json::from_str(&output).ok().filter(&condition)
        };
        wait_for(description, TIMEOUT, poll).await
    }

    /// Makes the broker fail, and keeps it from starting again on this machine.
    pub(super) fn break_broker(&self) {
        let process: Value = serde_json::from_str(&self.read("lib/conclave/rabbitmq.json")).unwrap();
        self.run(&format!(
            "for beam in $(find /usr/lib/erlang -name beam.smp); do mount --bind /bin/false $beam; done
            kill -KILL {}",
            process["pid"]
        ));
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(40)..].join("\n");
            let status: Value = serde_json::from_str(&self.read("home/status.json")).unwrap_or_default();
            let command = self.read("home/command.log");
            eprintln!("--- {}\n{tail}\n{}\n{command}", self.name, status["causes"]);
        }
    }
}

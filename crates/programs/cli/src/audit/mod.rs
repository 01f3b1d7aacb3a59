//! Records administrative commands for the audit log (docs/security/audit-log.md#commands-on-a-node).
//!
//! The record goes to a queue on this node's disk, so a command needs neither the database nor a running manager.

mod commands;

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::ArgMatches;
use conclave_audit::{AuditQueue, RunningCommand};
use conclave_cluster_state::{Origin, Trigger};
use conclave_config::NodeConfig;
use conclave_consensus::identity_dir;
use conclave_net::NodeIdentity;
use conclave_runtime::clock;
use conclave_store::{AuditRecord, KeyedAuditRecord};
use nix::unistd::{Uid, User};

use crate::Command;
use commands::Invocation;

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ACCOUNT_BYTES: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The audit entry of the command that this process runs.
pub(crate) struct CommandAudit {
    invocation: Invocation,
    config_file: PathBuf,
    started_at: jiff::Timestamp,
    /// This is absent if the node had no identity at the start, or if the queue could not be written.
    running: Option<RunningCommand>,
}

impl CommandAudit {
    /// Records the start of a command. Returns `None` for one that changes nothing and shows no credential.
    pub(crate) fn start(command: &Command, matches: &ArgMatches) -> Option<Self> {
        let (name, arguments) = commands::subcommand(matches);
        let invocation = Invocation::of(&name, arguments)?;
        let config_file = match command {
            Command::Drill(drill) => drill.find_node().ok()?.0,
            _ => arguments.get_one::<PathBuf>("config")?.clone(),
        };
        let mut audit = Self {
            invocation,
            config_file,
            started_at: clock::now(),
            running: None,
        };
        conclave_consensus::set_process_origin(audit.origin());
        if let Some(config) = audit.existing_node() {
            let started = AuditQueue::new(&config.data_dir).start_command(audit.record(&config));
            audit.running = started.inspect_err(warn).ok();
        }
        // A node that has left its cluster cannot deliver anything.
        if name == "cluster leave"
            && let Some(running) = &audit.running
        {
            wait_for_delivery(running);
        }
        Some(audit)
    }

    pub(crate) fn finish(mut self, has_succeeded: bool) {
        let status = if has_succeeded { 200 } else { 500 };
        let written = match (self.running.take(), self.existing_node()) {
            (Some(running), _) => running.finish(status),
            // The command may have created the node, or freed the space for the record.
            (None, Some(config)) => {
                let mut keyed = self.record(&config);
                keyed.record.status = status;
                AuditQueue::new(&config.data_dir).push(&keyed)
            }
            (None, None) => Ok(()),
        };
        if let Err(error) = written {
            warn(&error);
        }
    }

    /// Returns the origin that the cluster's history shows. It omits the arguments, because the history is public.
    fn origin(&self) -> Origin {
        let mut command = format!("conclave {}", self.invocation.name);
        if let Ok(config) = conclave_config::load(&self.config_file) {
            command = format!("{command} on {}", config.node.name);
        }
        Origin::new(Trigger::Command).by(&calling_account()).because(command)
    }

    /// Returns the configuration if the node belongs to a cluster. The command itself reports an invalid one.
    fn existing_node(&self) -> Option<NodeConfig> {
        let config = conclave_config::load(&self.config_file).ok()?;
        NodeIdentity::exists(&identity_dir(&config.data_dir)).then_some(config)
    }

    fn record(&self, config: &NodeConfig) -> KeyedAuditRecord {
        let invocation = &self.invocation;
        // No user can have this name, because a login cannot contain a colon.
        let creator = format!("{}:{}", config.node.name, account_name());
        let source = IpAddr::from(Ipv4Addr::LOCALHOST);
        let mut record = AuditRecord::new(&creator, invocation.action, invocation.kind, source);
        record.request = format!("conclave {}", invocation.name);
        record.identifier.id = Some(invocation.subject.clone().unwrap_or_else(|| config.node.name.clone()));
        record.changes = invocation.arguments.clone();
        if let Ok(user) = std::env::var("SUDO_USER") {
            record.changes.insert("sudo_user".into(), user.into());
        }
        KeyedAuditRecord::new(record, self.started_at)
    }
}

/// Returns the account that has called `sudo`, or else the current account.
pub(crate) fn calling_account() -> String {
    let is_name = |name: &String| (1..=MAX_ACCOUNT_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    let caller = std::env::var("SUDO_USER").ok().filter(is_name);
    caller.unwrap_or_else(account_name)
}

fn account_name() -> String {
    let id = Uid::current();
    let user = User::from_uid(id).ok().flatten();
    user.map_or_else(|| id.to_string(), |user| user.name)
}

/// A full disk must not stop the command that repairs it.
fn warn(error: &std::io::Error) {
    eprintln!("conclave: warning: failed to record this command for the audit log: {error}");
}

fn wait_for_delivery(running: &RunningCommand) {
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    while !running.is_start_delivered() {
        if Instant::now() >= deadline {
            eprintln!("conclave: warning: the audit entry of this command has not reached the database");
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

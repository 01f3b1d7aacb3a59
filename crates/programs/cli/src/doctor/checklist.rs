//! The checklist for production, with which `conclave doctor` ends. It does not affect the exit code.

use conclave_config::NodeConfig;
use conclave_status::{ClusterStatus, NodeReport, VirtualIpStatus};
use serde::Serialize;

/// The state of one item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Done,
    Open,
    /// The item is a choice, or depends on something that Conclave cannot see.
    Review,
}

#[derive(Debug, Serialize)]
pub(crate) struct Item {
    name: &'static str,
    state: State,
    /// The evidence, or the next step.
    detail: String,
}

/// Builds the checklist. `status` is absent if this node does not respond, and `drill_passed` if no drill is known.
pub(crate) fn build(config: &NodeConfig, status: Option<&ClusterStatus>, drill_passed: Option<bool>) -> Vec<Item> {
    let items = match status {
        None => vec![(
            "cluster",
            open("this node does not respond: start it with `conclave setup`"),
        )],
        Some(status) if status.minority => vec![(
            "cluster",
            open("this node has no quorum, so it cannot check the cluster: see `conclave status`"),
        )],
        Some(status) => vec![
            ("redundancy", redundancy(status)),
            ("one address", one_address(config, status)),
            ("backups", backups(config, status)),
            ("trial restore", trial_restore(config, status)),
            ("drill", drill(config, drill_passed)),
            ("alerts", alerts(config)),
            ("certificate", certificate(config)),
            ("retention", retention(config)),
        ],
    };
    items
        .into_iter()
        .map(|(name, (state, detail))| Item { name, state, detail })
        .collect()
}

pub(crate) fn format(items: &[Item]) -> String {
    let mut lines = vec!["Checklist for production:".to_owned()];
    for item in items {
        let state = match item.state {
            State::Done => "done",
            State::Open => "open",
            State::Review => "review",
        };
        lines.push(format!("{state:8} {:14} {}", item.name, item.detail));
    }
    lines.join("\n")
}

type Finding = (State, String);

fn done(detail: impl Into<String>) -> Finding {
    (State::Done, detail.into())
}

fn open(detail: impl Into<String>) -> Finding {
    (State::Open, detail.into())
}

fn review(detail: impl Into<String>) -> Finding {
    (State::Review, detail.into())
}

fn redundancy(status: &ClusterStatus) -> Finding {
    match (status.failure_tolerance, status.nodes.len()) {
        (0, ..3) => open("a cluster needs three nodes: `conclave setup` prints the commands that join them"),
        (0, _) => open("the cluster tolerates no further failure: see `conclave status`"),
        (tolerance, nodes) => done(format!("{tolerance} of {nodes} nodes can fail")),
    }
}

fn one_address(config: &NodeConfig, status: &ClusterStatus) -> Finding {
    let problem = status.causes.iter().find(|cause| cause.what.ends_with("/virtual_ip"));
    if let Some(cause) = problem {
        return open(format!("{}: {}", cause.what, cause.why));
    }
    match &status.virtual_ip {
        Some(address) if address.holder.is_none() => open("no node holds the virtual IP: see `conclave status`"),
        Some(address) if !address.reachable_ports.contains(&config.ports.rest) => {
            review("no other node has reached the virtual IP yet: request it from a user's machine")
        }
        Some(address) => match other_address_of_name(address) {
            Some(finding) => review(&finding),
            None => done(format!("{}, and the other nodes reach it", address.describe())),
        },
        None if config.trusted_proxies.is_empty() => {
            open("run `conclave cluster settings set virtual_ip.address ADDRESS`, or use a load balancer")
        }
        None => review("trusted_proxies names a load balancer: make sure that it is redundant"),
    }
}

/// Describes the virtual IP's name if this machine's DNS does not resolve it to the address. The users' DNS may differ.
fn other_address_of_name(virtual_ip: &VirtualIpStatus) -> Option<String> {
    let name = virtual_ip.name.as_ref()?;
    let address = virtual_ip.address;
    let is_correct = conclave_net::resolve_uncached(name).is_ok_and(|found| found.contains(&address));
    (!is_correct).then(|| format!("{name} does not resolve to {address} on this machine: check the users' DNS"))
}

fn backups(config: &NodeConfig, status: &ClusterStatus) -> Finding {
    let Some(backup) = &config.backup else {
        return open("there are no backups: run `conclave backup configure TARGET`");
    };
    let archives = status.reports().filter_map(NodeReport::archive);
    let newest = archives.filter_map(|archive| archive.backup.created_at).max();
    // A failover delays the first recovery point. The status has a cause if that point is late.
    let evidence = if let Some(point) = status.recovery_point {
        format!("restorable up to {point:.0}")
    } else if let Some(time) = newest {
        format!("last taken at {time:.0}")
    } else {
        return open("no backup has finished yet: see `conclave status`, or run `conclave backup create`");
    };
    let mut archives = status.reports().filter_map(NodeReport::archive);
    if let Some(cause) = status.causes.iter().find(|cause| is_about_backups(&cause.what)) {
        open(format!("{}: see `conclave status`", cause.why))
    } else if !archives.any(|archive| archive.encrypted == Some(true)) {
        open("the backups are not known to be encrypted: run `conclave backup configure` with a new target")
    } else if backup.schedule.is_none() {
        open("no backups are scheduled: set backup.schedule")
    } else if config.external_database.is_some() {
        review("the files and keys are backed up: back up the external database with its own tools")
    } else {
        done(format!("encrypted, scheduled, and {evidence}"))
    }
}

fn is_about_backups(subject: &str) -> bool {
    subject.ends_with("archive") || subject.starts_with("cluster/backup") || subject == "cluster/second_backup"
}

fn trial_restore(config: &NodeConfig, status: &ClusterStatus) -> Finding {
    let archives = status.reports().filter_map(NodeReport::archive);
    let trials = archives.filter_map(|archive| archive.verification.as_ref());
    match trials.max_by_key(|trial| trial.at) {
        Some(trial) if trial.passed && config.external_database.is_some() => {
            review("the files and keys have passed: also restore a backup of the external database")
        }
        Some(trial) if trial.passed => done(format!("passed at {:.0}", trial.at)),
        Some(_) => open("the latest one failed: run `conclave backup verify`"),
        None => open("no backup has been restored yet: run `conclave backup verify`"),
    }
}

fn drill(config: &NodeConfig, passed: Option<bool>) -> Finding {
    match passed {
        Some(true) => done("the latest drill passed"),
        Some(false) => open("the latest drill has not passed: read its report, and run `conclave drill` again"),
        None if config.external_database.is_some() => review("test a failover of the external database"),
        None => open("no drill report was found: run `conclave drill`"),
    }
}

fn alerts(config: &NodeConfig) -> Finding {
    if config.status_api.webhooks.is_empty() {
        return review("load the packaged alerts into Prometheus, or set status_api.webhooks");
    }
    done("the cluster sends its events to a webhook")
}

fn certificate(config: &NodeConfig) -> Finding {
    match config.tls {
        Some(_) => done("users get your own certificate"),
        None => review("give ca.pem to all users, or run `conclave cluster certificates install`"),
    }
}

fn retention(config: &NodeConfig) -> Finding {
    match config.retention.executions_days {
        0 => review("executions are kept forever: to limit that, set retention.executions_days"),
        days => done(format!("executions are kept for {days} days")),
    }
}

#[cfg(test)]
mod tests {
    use conclave_config::BackupSection;
    use conclave_status::example::assessed;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_production_checklist_needs_evidence_and_not_only_settings() {
        let minimal = json!({"node": {"name": "node1", "address": "192.0.2.1"}, "data_dir": "/data"});
        let mut config: NodeConfig = serde_json::from_value(minimal).unwrap();
        config.backup = Some(BackupSection::new("/backups"));
        config.virtual_ip.address = Some([192, 0, 2, 10].into());
        let done_items = |nodes, drill_passed| -> Vec<&str> {
            let status = assessed(nodes, |_, _| {});
            let items = build(&config, Some(&status), drill_passed).into_iter();
            items
                .filter(|item| item.state == State::Done)
                .map(|item| item.name)
                .collect()
        };
        assert!(done_items(1, None).is_empty());
        assert_eq!(done_items(3, Some(false)), ["redundancy"]);
        assert_eq!(done_items(3, Some(true)), ["redundancy", "drill"]);
        assert!(format(&build(&config, None, None)).contains("conclave setup"));

        let mut after_failover = json!(assessed(3, |_, _| {}));
        let time = jiff::Timestamp::UNIX_EPOCH;
        let details = json!({"encrypted": true, "backup": {"created_at": time}});
        let archive = json!({"healthy": true, "since": time, "details": details});
        after_failover["nodes"][0]["report"]["parts"]["archive"] = archive;
        let (_, detail) = backups(&config, &serde_json::from_value(after_failover).unwrap());
        assert!(!detail.contains("no backup has finished"), "{detail}");

        let mut isolated = assessed(3, |_, _| {});
        isolated.minority = true;
        assert!(format(&build(&config, Some(&isolated), None)).contains("no quorum"));
    }
}

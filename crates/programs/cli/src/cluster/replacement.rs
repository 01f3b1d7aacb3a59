//! Shows the progress of a replacement. The new node's manager does the work, so this may be interrupted.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::NodeId;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, identity_dir};
use conclave_runtime::durable;
use conclave_status::{Cause, CauseCode, ClusterStatus, Severity};

use super::{NodeArgs, fetch_status, identity};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive requests that this node may fail, for example while it restarts.
const MAX_FAILURES: u32 = 60;

/// The file in the identity directory that names the node that this one has joined to replace.
const REPLACED_FILE: &str = "replaces";

/// Records which node a join is about to replace, if any.
pub(super) fn begin(config: &NodeConfig, old: Option<&str>) -> Result<()> {
    let directory = identity_dir(&config.data_dir);
    let file = directory.join(REPLACED_FILE);
    let written = match old {
        Some(old) => {
            eprintln!(
                "joining in the place of {old}; if it is down, the cluster checks its files and removes it first …"
            );
            std::fs::create_dir_all(&directory).and_then(|()| durable::write(&file, old.as_bytes(), 0o644))
        }
        None if file.exists() => std::fs::remove_file(&file),
        None => Ok(()),
    };
    written.with_context(|| format!("failed to update {}", file.display()))
}

/// Fails unless this node has joined to replace `old`.
pub(super) fn check_repeated(config: &NodeConfig, old: &str) -> Result<()> {
    let file = identity_dir(&config.data_dir).join(REPLACED_FILE);
    let recorded = match std::fs::read_to_string(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => "no node".to_owned(),
        read => read.with_context(|| format!("failed to read {}", file.display()))?,
    };
    ensure!(
        recorded == old,
        "--replace {old}: this node is already a member, and has joined to replace {recorded}"
    );
    Ok(())
}

/// Waits until this node counts, and the node named `old` has been removed.
pub(super) async fn follow(node: &NodeArgs, old: &str) -> Result<()> {
    let (config, admin) = node.connect()?;
    let me = NodeId(identity(&config)?.node_id);
    let mut last_step = String::new();
    let mut failures = 0;
    loop {
        let step = match fetch_status(&config).await {
            Ok(status) => {
                failures = 0;
                if is_complete(&admin, me, old).await? {
                    return Ok(());
                }
                describe(&config, &status)
            }
            Err(error) if failures >= MAX_FAILURES => {
                bail!("{error:#}. The replacement continues when the manager runs; repeat this command to follow it")
            }
            Err(_) => {
                failures += 1;
                "waiting for this node's manager".to_owned()
            }
        };
        if step != last_step {
            eprintln!("{step} …");
            last_step = step;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn is_complete(admin: &AdminClient, me: NodeId, old: &str) -> Result<bool> {
    // The status describes a cluster that cannot be inspected.
    let Ok(inspection) = admin.inspect().await else {
        return Ok(false);
    };
    let data_nodes = &inspection.data_nodes;
    let predecessor = inspection.nodes.iter().find(|node| node.name == old && node.id != me);
    if let Some(predecessor) = predecessor {
        ensure!(
            data_nodes.replacement_of(predecessor.id) == Some(me),
            "--replace: this node has joined without replacing {old}: run `conclave cluster remove {old}`"
        );
        return Ok(false);
    }
    let has_vote = inspection.voters.is_some_and(|voters| voters.contains(&me));
    Ok(has_vote && data_nodes.holders.contains(&me) && !data_nodes.replacements.contains_key(&me))
}

fn describe(config: &NodeConfig, status: &ClusterStatus) -> String {
    // Only the operator may be able to end this wait, so it comes with its remedy.
    let waits_for_agents = |cause: &&Cause| cause.code == CauseCode::ReplacementWaitsForAgents;
    if let Some(cause) = status.causes.iter().find(waits_for_agents) {
        return format!("{}: {}. {}", cause.what, cause.why, cause.remedy.trim_end_matches('.'));
    }
    let is_relevant = |code: CauseCode, subject: &str| {
        let is_own = subject.split('/').next() == Some(config.node.name.as_str());
        let is_copy = matches!(code, CauseCode::ReplicationChange | CauseCode::FilesMissing);
        code == CauseCode::MembershipChange || code.severity() == Severity::Critical || (is_own && is_copy)
    };
    let causes = status
        .causes
        .iter()
        .filter(|cause| is_relevant(cause.code, &cause.what));
    let steps: Vec<String> = causes.map(|cause| format!("{}: {}", cause.what, cause.why)).collect();
    if steps.is_empty() {
        return "waiting for the cluster".to_owned();
    }
    steps.join("; ")
}

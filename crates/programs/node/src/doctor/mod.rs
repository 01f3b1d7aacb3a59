//! Checks whether a machine and its network can run a node. It works before and after the installation, and without
//! quorum.

mod database;
mod links;
mod machine;
mod network;

use std::path::Path;

use anyhow::Result;
use conclave_config::NodeConfig;
use serde::Serialize;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// The node runs, but a feature or a protection is missing.
    Warning,
    /// The node does not run, or cannot take part in the cluster.
    Failed,
}

/// One finding.
#[derive(Debug, Clone, Serialize)]
pub struct Check {
    pub name: String,
    pub verdict: Verdict,
    /// What was found, and the fix for a problem.
    pub detail: String,
}

impl Check {
    pub fn new(name: impl Into<String>, verdict: Verdict, detail: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            verdict,
            detail: detail.into(),
        }
    }

    /// Returns a passed check, or one with the verdict `on_error`.
    fn from_result(name: &str, on_error: Verdict, result: Result<String>) -> Self {
        match result {
            Ok(detail) => Self::new(name, Verdict::Ok, detail),
            Err(error) => Self::new(name, on_error, format!("{error:#}")),
        }
    }
}

/// Checks the connections to a member of the cluster that this machine is about to join.
pub async fn examine_peer(config: &NodeConfig, host: &str) -> Vec<Check> {
    network::peer(config, host, false).await
}

/// Runs all checks. `peers` are checked besides the known members, and `program` is the path of this executable.
///
/// # Errors
/// Fails if this account may not read the data directory.
pub async fn examine(config: &NodeConfig, peers: &[String], program: &Path) -> Result<Vec<Check>> {
    let is_running = crate::running_manager(&config.data_dir)?.is_some();
    let identity = crate::check_config(config);
    let own_identity = identity.as_ref().ok().cloned().flatten();
    let mut members = Vec::new();
    let valid = identity.and_then(|identity| {
        if let Some(identity) = identity {
            let known = conclave_consensus::known_members(&config.data_dir, &identity).into_iter();
            members.extend(
                known
                    .filter(|(id, _)| *id != identity.node_id)
                    .map(|(_, address)| address),
            );
            crate::check_known_address(config, &identity)?;
        }
        Ok("valid".into())
    });
    let mut checks = vec![Check::from_result("configuration", Verdict::Failed, valid)];
    checks.extend(machine::certificate(config));
    checks.extend(network::ports(config, is_running).await);
    checks.extend(machine::programs(config));
    if let Some(section) = &config.external_database {
        checks.push(database::examine(section, own_identity.as_ref()).await);
    }
    checks.extend(machine::disk(config));
    checks.push(machine::clock());
    checks.extend(machine::sandbox(config, program));
    let others = peers
        .iter()
        .filter(|peer| !members.contains(peer))
        .map(|peer| (peer, false));
    let peers = members.iter().map(|member| (member, true)).chain(others);
    let results =
        futures::future::join_all(peers.map(|(host, is_member)| network::peer(config, host, is_member))).await;
    checks.extend(results.into_iter().flatten());
    if let Some(identity) = &own_identity {
        checks.extend(links::examine(config, identity, is_running).await);
    }
    Ok(checks)
}

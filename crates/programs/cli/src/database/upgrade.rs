//! `conclave database upgrade`: upgrades PostgreSQL to a newer major version.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_cluster_state::Command;
use conclave_cluster_state::database::DatabaseCommand;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Inspection, IrreversibleStep, StepKind, StoppedNode};
use conclave_postgres::{StoppedDatabase, superuser_password};
use conclave_runtime::Retry;
use conclave_runtime::account::Account;
use conclave_status::{ClusterStatus, Component, NodeReport};
use serde_json::json;

use crate::cluster::{NodeArgs, fetch_status, identity, lock_stopped_data_dir};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for the cluster to respond again after contact was lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(node: &NodeArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    if config.external_database.is_some() {
        bail!("this cluster uses an external database: upgrade it with its own tools");
    }
    let started = Instant::now();
    let upgraded = match fetch_status(&config).await {
        Ok(status) if has_newest_version(&status) => None,
        Ok(status) => Some(upgrade_through_standby(&config, &admin, &status).await?),
        Err(_not_running) => upgrade_single_node(&config).await?,
    };
    let Some((version, text)) = upgraded else {
        let text = "the database already uses the newest PostgreSQL that was found. To upgrade it, install a newer one \
                    on all nodes, or add it to postgres_bin_dir, and run `conclave cluster restart --rolling`";
        node.print_change(false, json!({"version": null}), text);
        return Ok(());
    };
    let elapsed = started.elapsed();
    node.print_change(
        true,
        json!({"version": version, "milliseconds": elapsed.as_millis() as u64}),
        &format!(
            "upgraded the database to PostgreSQL {version} in {:.1} s; the old data is in postgres/data.old*. \
             {text}, and create a new backup",
            elapsed.as_secs_f64()
        ),
    );
    Ok(())
}

/// Returns whether the primary has no newer version, and no other node hints at an installation that it has missed.
fn has_newest_version(status: &ClusterStatus) -> bool {
    let primary = status
        .primary()
        .and_then(|primary| primary.report.as_ref()?.managed_postgres());
    let mut servers = status.reports().filter_map(NodeReport::managed_postgres);
    primary.is_some() && servers.all(|server| server.newer_version.is_none())
}

/// Returns the version to upgrade to. All nodes must be healthy and have the same newer version installed.
fn common_version(status: &ClusterStatus) -> Result<u32> {
    let mut common = None;
    for node in &status.nodes {
        let name = &node.name;
        let is_healthy = |report: &&NodeReport| Component::is_healthy(report.parts.postgres.as_ref());
        let Some(server) = node
            .report
            .as_ref()
            .filter(is_healthy)
            .and_then(NodeReport::managed_postgres)
        else {
            bail!("PostgreSQL on {name} is not healthy: `conclave cluster status` shows the cause");
        };
        let Some(version) = server.newer_version else {
            bail!(
                "{name} has no newer PostgreSQL: install one on all nodes, or add it to postgres_bin_dir, and run \
                 `conclave cluster restart --rolling`"
            );
        };
        let (first, expected) = *common.get_or_insert((name, version));
        if version != expected {
            bail!(
                "the newest PostgreSQL is {expected} on {first}, but on {name} it is {version}: install the same \
                 version on all nodes"
            );
        }
    }
    Ok(common.context("the status lists no nodes")?.1)
}

/// Upgrades a running cluster: a standby takes over and upgrades its copy. The other nodes keep the old database until
/// a quorum has the upgraded one.
async fn upgrade_through_standby(
    config: &NodeConfig,
    admin: &AdminClient,
    status: &ClusterStatus,
) -> Result<(u32, String)> {
    let version = common_version(status)?;
    let before = admin.inspect().await?;
    let successor = before
        .database
        .replication_config
        .as_ref()
        .and_then(|replication| before.successor(replication.primary));
    let Some(successor) = successor else {
        bail!(
            "no standby can take over: join more nodes, or, in a single-node cluster, stop the node and run this \
             again"
        );
    };
    let command = DatabaseCommand::Upgrade {
        to: successor.id,
        version,
    };
    let action = format!("an operator is upgrading the database to PostgreSQL {version}");
    let evidence = "every node reported a healthy database, and has that version installed";
    let step = IrreversibleStep::new(StepKind::DatabaseUpgraded, &successor.name, &action, evidence);
    admin.propose(step.command()).await?;
    admin.propose(Command::Database(command)).await?;
    if wait_for_change_to_finish(admin).await?.database.system_id == before.database.system_id {
        let reason = upgrade_failure(config, &successor.name).await;
        bail!(
            "{} failed to upgrade the database, which keeps running unchanged: {reason}",
            successor.name
        );
    }
    let text = format!("{} is the primary; wait until all nodes are healthy", successor.name);
    Ok((version, text))
}

/// Waits until no change of the replication configuration is in progress. The coordinator aborts a change that takes
/// too long.
async fn wait_for_change_to_finish(admin: &AdminClient) -> Result<Inspection> {
    let retry = Retry::with_interval(POLL_INTERVAL).give_up_after(RESPONSE_TIMEOUT);
    loop {
        let inspection = retry.run(|| admin.inspect(), |_| true).await.context(
            "lost contact with the cluster; the upgrade continues in the background: see `conclave cluster status`",
        )?;
        if inspection.database.change.is_none() {
            return Ok(inspection);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn upgrade_failure(config: &NodeConfig, name: &str) -> String {
    let status = fetch_status(config).await.ok();
    let server = status
        .as_ref()
        .and_then(|status| status.report(name)?.managed_postgres());
    let reason = server.and_then(|server| server.upgrade_failure.as_deref());
    reason.unwrap_or("see its log").to_owned()
}

/// Upgrades a stopped single-node cluster. As in a restore, the new database is built next to the current one and only
/// replaces it when it is complete. Returns `None` if no newer version is installed.
#[expect(clippy::disallowed_methods, reason = "this is part of the step `DatabaseUpgraded`")]
async fn upgrade_single_node(config: &NodeConfig) -> Result<Option<(u32, String)>> {
    let password = superuser_password(&identity(config)?);
    let _dir = lock_stopped_data_dir(config).await?;
    let mut stopped = StoppedNode::open(&config.data_dir).await?;
    if !stopped.other_nodes().is_empty() {
        bail!("this node is part of a multi-node cluster: start it, and run this while the cluster is healthy");
    }
    let account = Account::for_children(&config.accounts.postgres)?;
    let mut database = StoppedDatabase::open(&config.data_dir, config.postgres_bin_dir.as_deref(), account)?;
    if !database.has_newer_version() {
        return Ok(None);
    }
    let upgraded = database.upgrade(password).await?;
    let action = format!("an operator upgraded the database to PostgreSQL {}", upgraded.version);
    let evidence = "the cluster has no other member, and the upgraded copy is complete";
    stopped.apply(IrreversibleStep::new(StepKind::DatabaseUpgraded, &config.node.name, &action, evidence).command())?;
    database.begin_replacing()?;
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    stopped
        .recover_with_database(&peer_address, upgraded.system_id, 1)
        .await?;
    database.replace(&upgraded.data)?;
    Ok(Some((upgraded.version, "Start this node".into())))
}

#[cfg(test)]
mod tests {
    use conclave_status::details::{ManagedPostgres, PostgresDetails};
    use conclave_status::example;

    use super::*;

    #[test]
    fn all_nodes_need_the_same_newer_version() {
        let check = |second: Option<u32>, is_running: bool| {
            let mut status = example::assessed(2, |_, _| ());
            for (node, newer_version) in status.nodes.iter_mut().zip([Some(17), second]) {
                let server = ManagedPostgres {
                    newer_version,
                    ..ManagedPostgres::default()
                };
                node.report.as_mut().unwrap().parts.postgres =
                    example::component(PostgresDetails::Managed(server.into()));
            }
            if !is_running {
                example::stop(&mut status, 2);
            }
            common_version(&status).map_err(|error| error.to_string())
        };
        assert_eq!(check(Some(17), true), Ok(17));
        assert!(check(Some(17), false).unwrap_err().contains("node2 is not healthy"));
        assert!(check(Some(16), true).unwrap_err().contains("on node2 it is 16"));
        assert!(check(None, true).unwrap_err().contains("node2 has no newer"));
    }
}

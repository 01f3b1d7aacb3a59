//! `conclave database upgrade`: a newer major version of PostgreSQL.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_catalog::Command;
use conclave_catalog::database::DatabaseCommand;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Inspection, StoppedNode};
use conclave_postgres::{StoppedDatabase, superuser_password};
use conclave_runtime::account::Account;
use serde_json::{Value, json};

use crate::cluster::{Node, fetch_status, identity, take_stopped};

const POLL: Duration = Duration::from_millis(100);
/// For the cluster to answer again after a loss, and for a node's report to come round.
const ANSWER_DEADLINE: Duration = Duration::from_secs(30);

pub(super) async fn run(node: &Node) -> Result<()> {
    let (config, admin) = node.connect()?;
    if config.external_database.is_some() {
        bail!("this cluster uses an external database: upgrade it with its own tools");
    }
    let began = Instant::now();
    let (version, text) = match fetch_status(&config).await {
        Ok(status) => through_standby(&config, &admin, &status).await?,
        Err(_not_running) => alone(&config).await?,
    };
    let took = began.elapsed();
    node.answer(
        &json!({"version": version, "milliseconds": took.as_millis() as u64}),
        &format!(
            "upgraded the database to PostgreSQL {version} in {:.1} s; the old data is in postgres/data.old. \
             {text}, and create a new backup",
            took.as_secs_f64()
        ),
    );
    Ok(())
}

/// Each node's name, and what it says of its PostgreSQL.
fn reports(status: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.map(|node| {
        (
            node["name"].as_str().unwrap_or("?"),
            &node["report"]["parts"]["postgres"],
        )
    })
}

/// The version that all nodes have, and are well enough for.
fn common_version(status: &Value) -> Result<u32> {
    let mut common = None;
    for (name, report) in reports(status) {
        if report["healthy"] != true {
            bail!("PostgreSQL on {name} is not healthy: `conclave cluster status` shows the cause");
        }
        let Ok(version) = serde_json::from_value::<u32>(report["details"]["newer_version"].clone()) else {
            bail!(
                "{name} has no newer PostgreSQL: install one on all nodes, or add it to postgres_bin_dir, and run \
                 `conclave cluster restart --rolling`"
            );
        };
        let (first, wanted) = *common.get_or_insert((name, version));
        if version != wanted {
            bail!(
                "the newest PostgreSQL is {wanted} on {first}, but on {name} it is {version}: install the same \
                 version on all nodes"
            );
        }
    }
    Ok(common.context("the status lists no nodes")?.1)
}

/// A standby takes over and upgrades its copy. Until a quorum holds that, the others have the database as it was.
async fn through_standby(config: &NodeConfig, admin: &AdminClient, status: &Value) -> Result<(u32, String)> {
    let version = common_version(status)?;
    let before = admin.inspect().await?;
    let successor = before
        .database
        .rule
        .as_ref()
        .and_then(|rule| before.successor(rule.primary));
    let Some(successor) = successor else {
        bail!(
            "no standby can take over: join more nodes, or, in a single-node cluster, stop the node and run this \
             again"
        );
    };
    let order = DatabaseCommand::Upgrade {
        to: successor.id,
        version,
    };
    admin.propose(Command::Database(order)).await?;
    if settled(admin).await?.database.system_id == before.database.system_id {
        let why = failure(config, &successor.name).await;
        bail!(
            "{} failed to upgrade the database, which keeps running unchanged: {why}",
            successor.name
        );
    }
    let text = format!("{} is the primary; wait until all nodes are healthy", successor.name);
    Ok((version, text))
}

/// Waits until no change of the rule is under way. The coordinator ends one that takes too long.
async fn settled(admin: &AdminClient) -> Result<Inspection> {
    let mut answered = Instant::now();
    loop {
        match admin.inspect().await {
            Ok(seen) if seen.database.change.is_none() => return Ok(seen),
            Ok(_) => answered = Instant::now(),
            Err(error) if answered.elapsed() > ANSWER_DEADLINE => {
                return Err(error).context(
                    "lost contact with the cluster; the upgrade continues in the background: see `conclave cluster \
                     status`",
                );
            }
            Err(_between_leaders) => {}
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn failure(config: &NodeConfig, name: &str) -> String {
    let status = fetch_status(config).await.unwrap_or_default();
    let report = reports(&status).find(|(of, _)| *of == name);
    let why = report.and_then(|(_, report)| report["details"]["upgrade_failure"].as_str());
    why.unwrap_or("see its log").to_owned()
}

/// As a restore does: beside the present database, which is replaced only by a whole one.
async fn alone(config: &NodeConfig) -> Result<(u32, String)> {
    let password = superuser_password(&identity(config)?);
    let _folder = take_stopped(config).await?;
    let stopped = StoppedNode::open(&config.data_dir).await?;
    if !stopped.others().is_empty() {
        bail!("this node is part of a multi-node cluster: start it, and run this while the cluster is healthy");
    }
    let account = Account::for_children(&config.accounts.postgres)?;
    let mut place = StoppedDatabase::open(&config.data_dir, config.postgres_bin_dir.as_deref(), account)?;
    let upgraded = place.upgrade(password).await?;
    place.begin_replacing()?;
    let peer_address = format!("{}:{}", config.node.address, config.ports.peer);
    stopped
        .go_on_with_database(&peer_address, upgraded.system_id, 1)
        .await?;
    place.replace(&upgraded.data)?;
    Ok((upgraded.version, "Start this node".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_need_the_same_newer_version() {
        let asked = |second: Value, healthy: bool| {
            let node = |name, version, healthy| json!({"name": name, "report": {"parts": {"postgres": {"healthy": healthy, "details": {"newer_version": version}}}}});
            let status = json!({"nodes": [node("one", json!(17), true), node("two", second, healthy)]});
            common_version(&status).map_err(|error| error.to_string())
        };
        assert_eq!(asked(json!(17), true), Ok(17));
        assert!(asked(json!(17), false).unwrap_err().contains("two is not healthy"));
        assert!(asked(json!(16), true).unwrap_err().contains("on two it is 16"));
        assert!(asked(Value::Null, true).unwrap_err().contains("two has no newer"));
    }
}

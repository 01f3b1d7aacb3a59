//! Commands that remove nodes, change their addresses, and manage certificates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_cluster_state::settings::{CLIENT_FACING_CA, CLIENT_FACING_CA_REQUEST, EXTRA_CERTIFICATE_NAMES};
use conclave_cluster_state::{Command, NodeRecord, request_client_facing_ca};
use conclave_config::Host;
use conclave_consensus::{
    AdminClient, ConsensusError, DataLoss, Inspection, IrreversibleStep, StepKind, has_been_removed, identity_dir,
};
use serde_json::json;

use super::NodeArgs;
use super::stranded_agents::{self, AgentArgs};
use crate::state_copy::fetch_state;

/// Timeout for switching to the next CA. Every member checks for the request at least once a second.
const CA_SWITCH_TIMEOUT: Duration = Duration::from_secs(15);
const CA_SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(200);

fn warn_about_redundancy(inspection: &Inspection, leaving: &NodeRecord) {
    if let Some(warning) = inspection.data_nodes.removal_warning(leaving.id) {
        eprintln!("warning: without {}, {warning}", leaving.name);
    }
}

pub(super) async fn leave(node: &NodeArgs, agents: &AgentArgs) -> Result<()> {
    let config = node.load()?;
    let identity = super::existing_identity(&config)?;
    let is_member = match &identity {
        Some(identity) => !has_been_removed(&config.data_dir, identity, &[]).await?,
        None => false,
    };
    if !is_member {
        let name = &config.node.name;
        let id = identity.map(|identity| identity.node_id);
        let value = json!({"left": name, "id": id, "warning": null});
        node.print_change(false, value, &format!("{name} is not a member of a cluster"));
        return Ok(());
    }
    stranded_agents::before_removal(node, None, agents).await?;
    let (_, admin) = node.connect()?;
    let inspection = admin.inspect().await?;
    let local = inspection.node(&config.node.name)?.clone();
    warn_about_redundancy(&inspection, &local);
    let is_leader = inspection.leader == Some(local.id);
    if is_leader || inspection.is_primary(local.id) {
        let Some(successor) = inspection.successor(local.id) else {
            bail!(
                "{} is the active node and no other node can take over: join another node, or see `conclave status`",
                local.name
            );
        };
        admin.wait_for_file_copies(&local).await?;
        admin.make_active(&successor).await?;
    }
    super::virtual_ip::wait_until_moved_from(&config, &local.name).await?;
    // This node's manager stops when it learns of the removal, which may be before it has passed on the response.
    let current = admin.inspect().await?;
    let other_leader = current.leader.filter(|id| *id != local.id);
    let admin = match current.nodes.iter().find(|node| Some(node.id) == other_leader) {
        Some(leader) => {
            let identity = super::identity(&config)?;
            AdminClient::for_member(identity, leader.id, &leader.address, leader.ports.peer)?
        }
        None => admin,
    };
    let warning = admin.remove(&local, DataLoss::Refuse).await?.warning(usize::MAX);
    let mut text = format!(
        "{} has left the cluster and is stopping; wipe {} before it joins a cluster again",
        local.name,
        config.data_dir.display()
    );
    if let Some(warning) = &warning {
        text += &format!("\nwarning: {warning}");
    }
    node.print_change(
        true,
        json!({"left": local.name, "id": local.id, "warning": warning}),
        &text,
    );
    Ok(())
}

pub(super) async fn remove(node: &NodeArgs, name: &str, accepts_data_loss: bool, agents: &AgentArgs) -> Result<()> {
    stranded_agents::before_removal(node, Some(name), agents).await?;
    let (config, admin) = node.connect()?;
    if name == config.node.name {
        bail!("{name} is this node: use `conclave cluster leave`");
    }
    let inspection = admin.inspect().await?;
    // A name that the cluster has never removed is more likely a typing error than a repetition.
    if inspection.node(name).is_err()
        && IrreversibleStep::is_recorded(&fetch_state(node).await?, StepKind::NodeRemoved, name)
    {
        let value = json!({"removed": name, "id": null, "warning": null});
        node.print_change(
            false,
            value,
            &format!("{name} has already been removed from the cluster"),
        );
        return Ok(());
    }
    let other = inspection.node(name)?;
    warn_about_redundancy(&inspection, other);
    let data_loss = if accepts_data_loss {
        DataLoss::Accept
    } else {
        DataLoss::Refuse
    };
    let local_data = match admin.remove(other, data_loss).await {
        // A rejection names the node only by its ID.
        Err(ConsensusError::Rejected(reason)) => bail!("cannot remove {name} (ID {}): {reason}", other.id),
        removed => removed?,
    };
    let warning = local_data.warning(usize::MAX);
    let mut text = format!("{name} has been removed from the cluster; its certificate is no longer accepted");
    if let Some(warning) = &warning {
        text += &format!("\nwarning: {warning}");
    }
    node.print_change(
        true,
        json!({"removed": name, "id": other.id, "warning": warning}),
        &text,
    );
    Ok(())
}

pub(super) async fn set_addresses(node: &NodeArgs, assignments: &[String]) -> Result<()> {
    let config = node.load()?;
    let parse = |assignment: &String| {
        let (name, address) = assignment
            .split_once('=')
            .with_context(|| format!("{assignment}: NAME=ADDRESS is expected"))?;
        let address = Host::try_from(address.to_owned()).map_err(|reason| anyhow::anyhow!("{name}: {reason}"))?;
        Ok((name.to_owned(), address.to_string()))
    };
    let addresses = assignments.iter().map(parse).collect::<Result<Vec<_>>>()?;
    let value = json!({"addresses": BTreeMap::from_iter(addresses.clone())});
    if conclave_node::running_manager(&config.data_dir)?.is_some() && has_addresses(node, &addresses).await {
        node.print_change(false, value, "the nodes already have these addresses");
        return Ok(());
    }
    let _lock = super::lock_stopped_data_dir(&config).await?;
    conclave_node::check_settings(&config)?;
    let address_book = || super::identity(&config).map(|identity| identity.addresses.entries());
    let before = address_book()?;
    conclave_consensus::set_addresses(&config.data_dir, &config.node.address, &addresses).await?;
    let text = "recorded the new addresses; run the same command on every other node that moves, then start them";
    node.print_change(address_book()? != before, value, text);
    stranded_agents::warn_about_move(node, assignments)
}

/// Returns whether the running node confirms that each named node is at its address.
async fn has_addresses(node: &NodeArgs, addresses: &[(String, String)]) -> bool {
    let Ok(state) = fetch_state(node).await else {
        return false;
    };
    addresses.iter().all(|(name, address)| {
        let mut members = state.nodes().values();
        members.any(|member| member.name == *name && member.address == *address)
    })
}

pub(super) async fn rotate(node: &NodeArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    admin.propose(Command::RotateCertificates).await?;
    let inspection = admin.inspect().await?;
    let text = format!(
        "every node is creating a new key and certificate; `conclave cluster status` shows their expiry dates.\n{} \
         will also contain the next CA. To switch to that CA, give the file to all clients and run `conclave \
         cluster certificates replace-authority`",
        ca_file(&config.data_dir).display()
    );
    node.print_change(true, json!({"generation": inspection.certificate_generation}), &text);
    Ok(())
}

fn ca_file(data_dir: &Path) -> PathBuf {
    identity_dir(data_dir).join("ca.pem")
}

pub(super) async fn replace_ca(node: &NodeArgs, agents: &AgentArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    let Some(next) = admin.inspect().await?.next_authority else {
        let state = fetch_state(node).await?;
        if let Some(current) = state.client_facing_ca()?
            && state.setting(&CLIENT_FACING_CA_REQUEST)?.as_ref() == Some(&current.id)
            && !state.is_generation_due()?
            && state.generation()?.is_some_and(|latest| latest.id == current.id)
        {
            let text = "the newest CA already signs the certificates; `rotate` prepares another one";
            node.print_change(false, json!({"authority": current.id}), text);
            return Ok(());
        }
        bail!(
            "there is no next CA yet: run `conclave cluster certificates rotate`, and give {} to clients once it \
             contains two certificates",
            ca_file(&config.data_dir).display()
        );
    };
    stranded_agents::before_ca_switch(&config, &next, agents).await?;
    admin.propose(request_client_facing_ca(&next)).await?;
    let deadline = Instant::now() + CA_SWITCH_TIMEOUT;
    while admin.inspect().await?.next_authority.as_ref() == Some(&next) {
        if Instant::now() > deadline {
            bail!(
                "the switch is pending until every node has the next CA: a node is down, or a key rotation is in \
                 progress"
            );
        }
        tokio::time::sleep(CA_SWITCH_POLL_INTERVAL).await;
    }
    let text = "client-facing certificates are now signed by the new CA; \
        the nodes stop trusting the previous CA in five minutes";
    node.print_change(true, json!({"authority": next}), text);
    Ok(())
}

pub(super) async fn confirm_renewal(node: &NodeArgs) -> Result<()> {
    let state = fetch_state(node).await?;
    let renewed = state
        .client_facing_ca()?
        .filter(|authority| authority.previous_until.is_some());
    let Some(mut authority) = renewed else {
        node.print_change(
            false,
            json!({"confirmed": false}),
            "no renewal of the CA is waiting for a confirmation",
        );
        return Ok(());
    };
    authority.previous_until = None;
    node.connect()?
        .1
        .propose(CLIENT_FACING_CA.put_if_unchanged(&state, &authority))
        .await?;
    node.print_change(true, json!({"confirmed": true}), "the renewal of the CA is confirmed");
    Ok(())
}

/// Sets additional host names for all client-facing certificates.
pub(super) async fn set_names(node: &NodeArgs, names: &[String]) -> Result<()> {
    for name in names {
        name.parse::<conclave_net::HostName>()?;
    }
    let old_names = fetch_state(node).await?.setting(&EXTRA_CERTIFICATE_NAMES)?;
    let old_names = old_names.unwrap_or_default();
    if BTreeSet::from_iter(&old_names) == BTreeSet::from_iter(names) {
        node.print_change(false, json!({"names": names}), "the nodes already have these names");
        return Ok(());
    }
    super::lockout::warn_about_removed_names(&old_names, names);
    let command = EXTRA_CERTIFICATE_NAMES.put(&names.to_vec());
    node.connect()?.1.propose(command).await?;
    let additional = if names.is_empty() {
        "no additional names".to_owned()
    } else {
        names.join(", ")
    };
    let text = format!("each node is creating a certificate for its own names and {additional}");
    node.print_change(true, json!({"names": names}), &text);
    Ok(())
}

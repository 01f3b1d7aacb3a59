//! Commands that create a cluster, add and remove nodes, and manage certificates.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_auth::{hash_password, new_secret};
use conclave_cluster_state::settings::{
    ADMIN_PASSWORD_HASH, CLIENT_FACING_CA, CLUSTER_VERSION, EXTRA_CERTIFICATE_NAMES,
};
use conclave_cluster_state::{Command, NodeRecord, request_client_facing_ca};
use conclave_config::{Host, NodeConfig, Ports};
use conclave_consensus::{
    AdminClient, BootstrapOptions, BootstrappedCluster, ConsensusError, DataLoss, Inspection, JoinOptions,
    bootstrap_cluster_with_key, identity_dir,
};
use conclave_net::NodeIdentity;
use conclave_node::ExternalConnection;
use conclave_restore::stopped_node::prepare_data_dir;
use conclave_store::DatabaseIdentity;
use conclave_types::Credential;
use serde_json::json;

use super::NodeArgs;
use super::settings::join;
use super::stranded_agents::{self, AgentArgs};

/// Timeout for switching to the next CA. Every member checks for the request at least once a second.
const CA_SWITCH_TIMEOUT: Duration = Duration::from_secs(15);
const CA_SWITCH_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The directories below `data_dir` that hold the Raft state, the database and the contents of the files.
const REPLICATED_DIRECTORIES: [&str; 3] = ["raft", "postgres/data", "files"];

/// Fails if the directory has a node's data but not its identity, because a new member would overwrite that data. An
/// existing identity is rejected later, with a specific error.
fn ensure_no_orphaned_data(data_dir: &Path) -> Result<()> {
    if NodeIdentity::exists(&identity_dir(data_dir)) {
        return Ok(());
    }
    for name in REPLICATED_DIRECTORIES {
        let path = data_dir.join(name);
        let mut entries = match path.read_dir() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            entries => entries.with_context(|| format!("list {}", path.display()))?,
        };
        // An empty mount point is not data.
        if entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == "lost+found")) {
            bail!(
                "{} contains the data of an earlier node, which may be its only copy: move it away, or wipe {} first",
                path.display(),
                data_dir.display()
            );
        }
    }
    Ok(())
}

/// Appends the default peer port to an address that has no port.
pub(super) fn with_default_port(peer: &str) -> String {
    let port = Ports::default().peer;
    match peer.parse::<IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) if peer.contains(':') => peer.to_owned(),
        Err(_) => format!("{peer}:{port}"),
    }
}

/// Creates the first node's identity, and returns the cluster and the administrator's password.
pub(super) async fn create_cluster(config: &NodeConfig) -> Result<(BootstrappedCluster, String)> {
    ensure_no_orphaned_data(&config.data_dir)?;
    if let Some(section) = &config.external_database
        && ExternalConnection::open(section).await?.identity != DatabaseIdentity::Empty
    {
        eprintln!(
            "warning: the external database has the data of a cluster, so a new cluster will refuse it. Use an empty \
             database, join that cluster, or restore it with `conclave backup restore`"
        );
    }
    prepare_data_dir(config)?;
    let password = new_secret(crate::admin::PASSWORD_LENGTH);
    let cluster_key = conclave_net::ClusterKey::generate()?;
    // The key exists from the start, so that the earliest state backup can decrypt later secrets.
    let settings = BTreeMap::from([
        ADMIN_PASSWORD_HASH.entry(&hash_password(&password)),
        CLUSTER_VERSION.entry(&config.max_cluster_version()),
        conclave_secrets::first_key(&cluster_key)?,
    ]);
    let options = BootstrapOptions {
        data_dir: config.data_dir.clone(),
        node_name: config.node.name.clone(),
        address: config.node.address.to_string(),
        ports: conclave_node::advertised_ports(config),
        settings,
    };
    let created = bootstrap_cluster_with_key(&options, cluster_key)?;
    Ok((created, password))
}

pub(super) async fn init(node: &NodeArgs) -> Result<()> {
    let (created, password) = create_cluster(&node.load()?).await?;
    let value = json!({
        "cluster_id": created.cluster_id, "ca_certificate": created.ca_certificate,
        "admin": {"username": "admin", "password": password},
    });
    let text = format!(
        "created cluster {}; start its first node with `conclave manager --config {}`\nuser admin, password \
         {password} (shown only once)",
        created.cluster_id,
        node.config.display()
    );
    node.print_result(&value, &text);
    Ok(())
}

/// Obtains this node's identity from the member at `peer`.
pub(super) async fn join_through(
    config: &NodeConfig,
    token: Credential,
    peer: &str,
    replaces: Option<String>,
) -> Result<NodeIdentity> {
    ensure_no_orphaned_data(&config.data_dir)?;
    if let Some(section) = &config.external_database {
        // The check comes first, because joining uses up the token.
        ExternalConnection::open(section).await?;
    }
    prepare_data_dir(config)?;
    if !NodeIdentity::exists(&identity_dir(&config.data_dir)) {
        super::replacement::begin(config, replaces.as_deref())?;
    }
    let identity = join(&JoinOptions {
        data_dir: config.data_dir.clone(),
        node_name: config.node.name.clone(),
        address: config.node.address.to_string(),
        ports: conclave_node::advertised_ports(config),
        token,
        peer: with_default_port(peer),
        replaces,
    })
    .await?;
    Ok(identity)
}

pub(super) async fn join_cluster(
    node: &NodeArgs,
    token: Credential,
    peer: &str,
    replaces: Option<String>,
) -> Result<()> {
    let config = node.load()?;
    let is_repeated = replaces.is_some() && NodeIdentity::exists(&identity_dir(&config.data_dir));
    let identity = match is_repeated {
        true => super::identity(&config)?,
        false => join_through(&config, token, peer, replaces.clone()).await?,
    };
    let mut value = json!({"cluster_id": identity.cluster_id, "node_id": identity.node_id});
    let mut text = format!("joined cluster {} as node {}", identity.cluster_id, identity.node_id);
    if let Some(old) = replaces {
        super::replacement::check_repeated(&config, &old)?;
        let is_running = conclave_node::running_manager(&config.data_dir)?.is_some();
        if is_running {
            super::replacement::follow(node, &old).await?;
            text = format!("{} has replaced {old}", config.node.name);
        } else {
            text += &format!("; start its manager to continue the replacement of {old}");
        }
        value["replaces"] = json!(old);
        value["is_complete"] = json!(is_running);
    }
    node.print_result(&value, &text);
    Ok(())
}

fn warn_about_redundancy(inspection: &Inspection, leaving: &NodeRecord) {
    if let Some(warning) = inspection.data_nodes.removal_warning(leaving.id) {
        eprintln!("warning: without {}, {warning}", leaving.name);
    }
}

pub(super) async fn leave(node: &NodeArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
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
    node.print_result(&json!({"left": local.name, "id": local.id, "warning": warning}), &text);
    Ok(())
}

pub(super) async fn remove(node: &NodeArgs, name: &str, accepts_data_loss: bool) -> Result<()> {
    let (config, admin) = node.connect()?;
    if name == config.node.name {
        bail!("{name} is this node: use `conclave cluster leave`");
    }
    let inspection = admin.inspect().await?;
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
    node.print_result(&json!({"removed": name, "id": other.id, "warning": warning}), &text);
    Ok(())
}

pub(super) async fn set_addresses(node: &NodeArgs, assignments: &[String]) -> Result<()> {
    let config = node.load()?;
    let _lock = super::lock_stopped_data_dir(&config).await?;
    let parse = |assignment: &String| {
        let (name, address) = assignment
            .split_once('=')
            .with_context(|| format!("{assignment}: NAME=ADDRESS is expected"))?;
        let address = Host::try_from(address.to_owned()).map_err(|reason| anyhow::anyhow!("{name}: {reason}"))?;
        Ok((name.to_owned(), address.to_string()))
    };
    let addresses = assignments.iter().map(parse).collect::<Result<Vec<_>>>()?;
    conclave_node::check_settings(&config)?;
    conclave_consensus::set_addresses(&config.data_dir, &config.node.address, &addresses).await?;
    let text = "recorded the new addresses; run the same command on every other node that moves, then start them";
    node.print_result(&json!({"addresses": BTreeMap::from_iter(addresses)}), text);
    Ok(())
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
    node.print_result(&json!({"generation": inspection.certificate_generation}), &text);
    Ok(())
}

fn ca_file(data_dir: &Path) -> PathBuf {
    identity_dir(data_dir).join("ca.pem")
}

pub(super) async fn replace_ca(node: &NodeArgs, agents: &AgentArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    let Some(next) = admin.inspect().await?.next_authority else {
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
    node.print_result(&json!({"authority": next}), text);
    Ok(())
}

pub(super) async fn confirm_renewal(node: &NodeArgs) -> Result<()> {
    let state = crate::state_copy::fetch_state(node).await?;
    let renewed = state
        .client_facing_ca()?
        .filter(|authority| authority.previous_until.is_some());
    let Some(mut authority) = renewed else {
        node.print_result(
            &json!({"confirmed": false}),
            "no renewal of the CA is waiting for a confirmation",
        );
        return Ok(());
    };
    authority.previous_until = None;
    node.connect()?
        .1
        .propose(CLIENT_FACING_CA.put_if_unchanged(&state, &authority))
        .await?;
    node.print_result(&json!({"confirmed": true}), "the renewal of the CA is confirmed");
    Ok(())
}

/// Sets additional host names for all client-facing certificates.
pub(super) async fn set_names(node: &NodeArgs, names: &[String]) -> Result<()> {
    for name in names {
        name.parse::<conclave_net::HostName>()?;
    }
    let old_names = crate::state_copy::fetch_state(node)
        .await?
        .setting(&EXTRA_CERTIFICATE_NAMES)?;
    super::lockout::warn_about_removed_names(&old_names.unwrap_or_default(), names);
    let command = EXTRA_CERTIFICATE_NAMES.put(&names.to_vec());
    node.connect()?.1.propose(command).await?;
    let additional = if names.is_empty() {
        "no additional names".to_owned()
    } else {
        names.join(", ")
    };
    let text = format!("each node is creating a certificate for its own names and {additional}");
    node.print_result(&json!({"names": names}), &text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::with_default_port;

    #[test]
    fn peer_address_gets_the_default_port() {
        for (input, expected) in [
            ("10.0.0.1", "10.0.0.1:8300"),
            ("10.0.0.1:9300", "10.0.0.1:9300"),
            ("node1.example", "node1.example:8300"),
            ("::1", "[::1]:8300"),
        ] {
            assert_eq!(with_default_port(input), expected);
        }
    }
}

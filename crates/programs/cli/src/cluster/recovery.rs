//! Disaster recovery: backup and restore of the cluster state, and recovery after the loss of a majority.

use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use conclave_cluster_state::settings::STATE_BACKUP_KEYS;
use conclave_config::NodeConfig;
use conclave_consensus::{Backup, StoppedNode, read_backup, restore as restore_state};
use conclave_node::DataDirectoryLock;
use conclave_node::settings::ClusterSettings;
use conclave_runtime::durable::{self, Durability};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::{NodeArgs, external_restore, identity, lifecycle};

/// Writes a backup to a temporary file, verifies it by reading it back, and then renames it into place.
pub(super) async fn backup(node: &NodeArgs, file: &Path) -> Result<()> {
    let (_, admin) = node.connect()?;
    let temp_path = file.with_added_extension("part");
    let options = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .clone();
    let temp_file = options
        .open(&temp_path)
        .with_context(|| format!("create {}", temp_path.display()))?;
    let mut out = tokio::fs::File::from_std(temp_file);
    let written = async {
        let bytes = admin.backup(&mut out).await?;
        out.flush()
            .await
            .with_context(|| format!("write {}", temp_path.display()))?;
        let backup = read_backup(&temp_path)?;
        durable::publish(&temp_path, file, Durability::Synced).with_context(|| format!("write {}", file.display()))?;
        anyhow::Ok((bytes, backup))
    };
    let (bytes, backup) = match written.await {
        Ok(written) => written,
        Err(error) => {
            // The partial file is not a valid backup, so a failure to remove it can be ignored.
            let _ignored = std::fs::remove_file(&temp_path);
            return Err(error);
        }
    };
    let recorded = admin
        .propose(STATE_BACKUP_KEYS.put(&backup.state.secrets_key_names()))
        .await;
    recorded.with_context(|| format!("{} is complete, but the cluster has not recorded it", file.display()))?;
    let text = format!(
        "{} contains {}\nthis file includes the cluster's keys: protect it like a password, and repeat this command \
         after each key rotation",
        file.display(),
        summary(&backup)
    );
    node.print_result(&backup_json(&backup, Some(bytes)), &text);
    Ok(())
}

/// Restores a lost cluster on this node.
pub(super) async fn restore(node: &NodeArgs, file: &Path, is_rehearsal: bool) -> Result<()> {
    let config = node.load()?;
    ensure_not_running(&config).await?;
    ensure_unused(&config.data_dir)?;
    let backup = read_backup(file).with_context(|| format!("{} cannot be restored", file.display()))?;
    let responses = backup.contact_members().await?;
    if !is_rehearsal {
        responses.check_all_stopped(
            "Join this node to that cluster, or stop all of its nodes first. To test the backup on a separate copy, \
             add --rehearsal",
        )?;
    }
    let mut external = None;
    if let Some(section) = &config.external_database {
        external = Some(external_restore::connect(section, &backup.about.cluster_id).await?);
    }
    let mut value = backup_json(&backup, None);
    let summary = summary(&backup);
    lifecycle::prepare_data_dir(&config)?;
    let _dir = DataDirectoryLock::acquire(&config.data_dir)?;
    let ports = conclave_node::advertised_ports(&config);
    let address = config.node.address.to_string();
    let settings = ClusterSettings::read(&backup.state, &backup.cluster_key()?)?;
    if external.is_some() {
        external_restore::begin(&config)?;
    }
    let restored = restore_state(&config.data_dir, &config.node.name, &address, ports, backup, &responses).await?;
    super::settings::after_state_restore(&config, &settings)?;
    let next_step = if let Some(database) = &external {
        let stopped = StoppedNode::open(&config.data_dir).await?;
        external_restore::finish(&config, database, stopped).await?;
        "the external database keeps its data, and the cluster is held until `conclave backup hold release --all`. \
         This backup has no file contents: restore them with `conclave backup restore` before the first start"
    } else {
        "PostgreSQL is empty: restore its data and the files with `conclave backup restore` before the first start"
    };
    value["node_id"] = json!(restored.node);
    value["given_up"] = json!(restored.removed_nodes);
    value["ca_certificate"] = json!(restored.ca_certificate);
    let text = format!(
        "restored {summary}\nthis node is now the only member, as node {}; {} must never start again with their \
         old data\n{next_step}\nstart the node with `conclave manager --config {}`, then add nodes with \
         `conclave cluster join-token create`",
        restored.node,
        format_names(&restored.removed_nodes),
        node.config.display()
    );
    node.print_result(&value, &text);
    Ok(())
}

/// Turns this node into a single-node cluster.
pub(super) async fn recover(node: &NodeArgs, is_confirmed: bool) -> Result<()> {
    if !is_confirmed {
        bail!(
            "this turns the node into a single-node cluster, which keeps one copy of each write, and discards writes \
             that only the other nodes have. Do it only if a majority of the nodes, or the other one of two, is \
             permanently lost and will never start again. To confirm, add --i-have-lost-the-majority"
        );
    }
    let config = node.load()?;
    let _dir = lock_stopped_data_dir(&config).await?;
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    let mut stopped = salvage_state(&config).await?;
    if stopped.is_damaged() && config.external_database.is_none() {
        let database = crate::backup::open_database(&config)?;
        if database.has_data() {
            let (system_id, timeline) = database.identity().await?;
            stopped.adopt_database(system_id, timeline);
        }
    }
    let recovered = stopped.recover(&identity(&config)?, &peer_address).await?;
    let mut lines = vec![format!(
        "{} is now a single-node cluster, as of Raft log entry {}",
        config.node.name, recovered.index
    )];
    if !recovered.removed_nodes.is_empty() {
        lines.push(format!(
            "removed: {}. They must never start again with their old data: wipe them and join them again",
            recovered.removed_nodes.join(", ")
        ));
        lines.push(
            "writes that only they had acknowledged are lost; one of two nodes has all of them. If this node was \
             behind, a backup target may have them: check `conclave backup list`, and run `conclave backup restore` \
             before the first start"
                .to_owned(),
        );
    }
    lines.extend(recovered.damage_warning());
    lines.push(format!(
        "start this node with `conclave manager --config {}`",
        node.config.display()
    ));
    let text = lines.join("\n");
    let value = json!({
        "node_id": recovered.node, "given_up": recovered.removed_nodes, "index": recovered.index,
        "damage": recovered.damage,
    });
    node.print_result(&value, &text);
    Ok(())
}

/// Reads the state of this stopped node, without the damaged entries of its Raft log.
pub(crate) async fn salvage_state(config: &NodeConfig) -> Result<StoppedNode> {
    let ports = conclave_node::advertised_ports(config);
    Ok(StoppedNode::salvage(&config.data_dir, &config.node.address, ports).await?)
}

/// Prepares and locks the data directory of a node that has no cluster yet.
pub(crate) async fn lock_new_data_dir(config: &NodeConfig) -> Result<DataDirectoryLock> {
    ensure_not_running(config).await?;
    ensure_unused(&config.data_dir)?;
    lifecycle::prepare_data_dir(config)?;
    DataDirectoryLock::acquire(&config.data_dir)
}

/// Locks the data directory of a stopped node. The lock is held until the returned value is dropped.
pub(crate) async fn lock_stopped_data_dir(config: &NodeConfig) -> Result<DataDirectoryLock> {
    identity(config)?;
    ensure_not_running(config).await?;
    DataDirectoryLock::acquire(&config.data_dir)
}

/// Fails if the manager is running, because it would continue with its in-memory state.
async fn ensure_not_running(config: &NodeConfig) -> Result<()> {
    let address = std::net::SocketAddr::new(config.listen_address(), config.ports.peer);
    match TcpListener::bind(address).await {
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => conclave_node::check_settings(config)?,
        Err(error) => bail!("cannot listen on {address} ({error}): stop this node's manager first"),
        Ok(_) => {}
    }
    Ok(())
}

/// Fails if the data directory is in use, because the database or files of another incarnation would be mistaken for
/// those of the restored cluster. Leftovers of an interrupted restore are allowed. An existing identity is rejected
/// later, with a specific error.
fn ensure_unused(data_dir: &Path) -> Result<()> {
    let entries = match std::fs::read_dir(data_dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("list {}", data_dir.display()))?,
    };
    for entry in entries {
        let name = entry
            .with_context(|| format!("list {}", data_dir.display()))?
            .file_name();
        let is_empty_database = name == "postgres" && !data_dir.join("postgres/data").exists();
        if !is_empty_database && name != "raft" && name != "identity" && name != "manager.lock" {
            bail!(
                "{} already contains {}: a cluster must be restored on a new node; wipe the directory first to \
                 reuse it",
                data_dir.display(),
                name.display()
            );
        }
    }
    Ok(())
}

fn format_names(names: &[String]) -> String {
    if names.is_empty() {
        "no other node".to_owned()
    } else {
        names.join(", ")
    }
}

fn summary(backup: &Backup) -> String {
    format!(
        "cluster {} as of {} (entry {}, {} nodes, {} files, {} keys)",
        backup.about.cluster_id,
        backup.about.made_at,
        backup.about.index,
        backup.state.nodes().len(),
        backup.state.files().len(),
        backup.state.consul().kv().entries().len()
    )
}

fn backup_json(backup: &Backup, bytes: Option<u64>) -> Value {
    json!({
        "cluster_id": backup.about.cluster_id, "made_at": backup.about.made_at, "made_by": backup.about.made_by,
        "index": backup.about.index, "nodes": backup.state.nodes().len(), "files": backup.state.files().len(),
        "keys": backup.state.consul().kv().entries().len(), "bytes": bytes,
    })
}

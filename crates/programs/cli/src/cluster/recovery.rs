//! Disaster recovery: backup and restore of the cluster state, and recovery after the loss of a majority.

use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail};
use conclave_cluster_state::backup::consent_to_discard;
use conclave_config::NodeConfig;
use conclave_consensus::{Backup, StoppedNode, identity_dir, read_backup, restore as restore_state};
use conclave_node::DataDirectoryLock;
use conclave_restore::stopped_node::{
    ensure_not_running, ensure_unused, identity, lock_stopped_data_dir, open_database, prepare_data_dir, salvage_state,
};
use conclave_restore::{Comparison, EMPTY_DATA_DIR_ADVICE, NewerData, compare_with_target, external};
use conclave_runtime::durable::{self, Durability};
use conclave_settings::ClusterSettings;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::{NodeArgs, stranded_agents};

/// The file in the identity directory that describes the backup from which `restore` has created this node.
const ORIGIN_FILE: &str = "restored-from";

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
    let text = format!(
        "{} contains {}\nthis file includes the cluster's keys: protect it like a password",
        file.display(),
        summary(&backup)
    );
    node.print_change(true, backup_json(&backup, Some(bytes)), &text);
    Ok(())
}

/// Restores a lost cluster on this node.
pub(super) async fn restore(node: &NodeArgs, file: &Path, is_rehearsal: bool) -> Result<()> {
    let config = node.load()?;
    let backup = read_backup(file).with_context(|| format!("{} cannot be restored", file.display()))?;
    let origin_file = identity_dir(&config.data_dir).join(ORIGIN_FILE);
    let origin = format!("{} rehearsal={is_rehearsal}\n", summary(&backup));
    if let Some(identity) = super::existing_identity(&config)?
        && std::fs::read_to_string(&origin_file).is_ok_and(|recorded| recorded == origin)
    {
        let mut value = backup_json(&backup, None);
        value["node_id"] = json!(identity.node_id);
        let text = "this node has already been restored from this backup; to restore it again, wipe its data_dir";
        node.print_change(false, value, text);
        return Ok(());
    }
    ensure_not_running(&config).await?;
    ensure_unused(&config.data_dir)?;
    let responses = backup.contact_members().await?;
    if !is_rehearsal {
        responses.check_all_stopped(
            "Join this node to that cluster, or stop all of its nodes first. To test the backup on a separate copy, \
             add --rehearsal",
        )?;
    }
    let mut database = None;
    if let Some(section) = &config.external_database {
        database = Some(external::connect(section, &backup.about.cluster_id).await?);
    }
    let mut value = backup_json(&backup, None);
    let summary = summary(&backup);
    prepare_data_dir(&config)?;
    let _dir = DataDirectoryLock::acquire(&config.data_dir)?;
    let ports = conclave_node::advertised_ports(&config);
    let address = config.node.address.to_string();
    let settings = ClusterSettings::read(&backup.state, &backup.cluster_key()?)?;
    if database.is_some() {
        external::block_start(&config)?;
    }
    let restored = restore_state(&config.data_dir, &config.node.name, &address, ports, backup, &responses).await?;
    super::settings::after_state_restore(&config, &settings)?;
    let next_step = if let Some(database) = &database {
        stranded_agents::warn_about_single_node(&config, database.store.agent_endpoints().await?);
        external::finish_state_restore(&config, database).await?;
        "the external database keeps its data, and the cluster is held. \
         This backup has no file contents: restore them with `conclave backup restore` before the first start"
    } else {
        "PostgreSQL is empty: restore its data and the files with `conclave backup restore` before the first start"
    };
    let recorded = durable::write(&origin_file, origin.as_bytes(), 0o644);
    recorded.with_context(|| format!("failed to write {}", origin_file.display()))?;
    value["node_id"] = json!(restored.node);
    value["given_up"] = json!(restored.removed_nodes);
    value["ca_certificate"] = json!(restored.ca_certificate);
    let text = format!(
        "restored {summary}\nthis node is now the only member, as node {}; {} must never start again with their \
         old data\n{next_step}\nstart the node with `conclave manager --config {}`, then add nodes with \
         `conclave cluster join-token create`\n{}",
        restored.node,
        format_names(&restored.removed_nodes),
        node.config.display(),
        crate::backup::CLAIM_ADVICE
    );
    node.print_change(true, value, &text);
    Ok(())
}

/// Turns this node into a single-node cluster.
pub(super) async fn recover(node: &NodeArgs, is_confirmed: bool, discards_archived_writes: bool) -> Result<()> {
    if !is_confirmed {
        bail!(
            "this turns the node into a single-node cluster, which keeps one copy of each write, and discards writes \
             that only the other nodes have. Do it only if a majority of the nodes, or the other one of two, is \
             permanently lost and will never start again. To confirm, add --i-have-lost-the-majority"
        );
    }
    let config = node.load()?;
    if conclave_node::running_manager(&config.data_dir)?.is_some()
        && let Ok(inspection) = node.connect()?.1.inspect().await
        && let [only] = inspection.nodes.as_slice()
    {
        let text = format!("{} is already running as a single-node cluster", only.name);
        node.print_change(
            false,
            json!({"node_id": only.id, "given_up": [], "damage": null}),
            &text,
        );
        return Ok(());
    }
    let _dir = lock_stopped_data_dir(&config).await?;
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    let mut stopped = salvage_state(&config).await?;
    if stopped.is_damaged() && config.external_database.is_none() {
        let database = open_database(&config)?;
        if database.has_data() {
            let (system_id, timeline) = database.identity().await?;
            stopped.adopt_database(system_id, timeline);
        }
    }
    let comparison = match discards_archived_writes {
        true => "warning: the backup target was not checked, and writes that only it has are discarded",
        false => check_target(&config, &stopped).await?,
    };
    if discards_archived_writes {
        for command in consent_to_discard() {
            stopped.apply(command)?;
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
        lines.push("writes that only they had acknowledged are lost; a cluster of two nodes has no such writes".into());
    }
    lines.push(comparison.into());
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
    let is_changed = !recovered.removed_nodes.is_empty() || recovered.damage.is_some();
    node.print_change(is_changed, value, &text);
    Ok(())
}

/// Fails unless this node has everything that its backup target could restore. Returns a line for the report.
async fn check_target(config: &NodeConfig, stopped: &StoppedNode) -> Result<&'static str> {
    let refusal = match compare_with_target(config, stopped.state()).await {
        Ok(Comparison::Current) => return Ok("the backup target has no writes that this node lacks"),
        Ok(Comparison::NoOwnTarget) => return Ok("this node knows of no backup target with the cluster's writes"),
        Ok(Comparison::Behind(newer)) => format!(
            "the backup target has data that this node lacks: {}. To keep it, {}. To recover without it, add \
             --discard-archived-writes",
            newer.findings.join("; "),
            restore_advice(config, stopped, &newer)
        ),
        Err(error) => format!(
            "failed to compare this node with the backup target, which may have newer writes: {error:#}. Repair that \
             and repeat this command, or add --discard-archived-writes to recover without the target"
        ),
    };
    if let Some(running) = stopped.contact_members(&identity(config)?).await?.running() {
        bail!("the majority may not be lost: {running} responded, so run `conclave status` there. Also, {refusal}");
    }
    bail!(refusal)
}

fn restore_advice(config: &NodeConfig, stopped: &StoppedNode, newer: &NewerData) -> String {
    if newer.needs_empty_data_dir {
        return EMPTY_DATA_DIR_ADVICE.to_owned();
    }
    let mut command = String::from("conclave backup restore");
    if !stopped.other_nodes().is_empty() {
        command.push_str(" --give-up-other-nodes");
    }
    if config.external_database.is_none() {
        command.push_str(" --replace-database");
    }
    format!("run `{command}` instead")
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
        "cluster {} as of {} (entry {}, {} nodes, {} files, {} Consul keys)",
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

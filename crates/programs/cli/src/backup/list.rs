//! `conclave backup list`.

use anyhow::Result;
use conclave_backup::plan::Inventory;
use conclave_backup::{RepositoryContents, state};
use conclave_types::TargetRole;
use serde_json::{Value, json};

use super::{configured_target, manifest_json};
use crate::cluster::NodeArgs;

pub(super) async fn run(node: &NodeArgs, role: TargetRole) -> Result<()> {
    let config = node.load()?;
    let repository = configured_target(&config, role)?.open().await?;
    let mut databases = Vec::new();
    let mut lines = Vec::new();
    for system_id in repository.databases().await? {
        let contents = repository.contents(&system_id).await?;
        describe(&system_id, &contents, &mut lines);
        let timelines = describe_timelines(&contents.inventory, &mut lines);
        let files = state::archived_until(&repository, &system_id).await?;
        let has_keys = state::has_keys(&repository, &system_id).await?;
        lines.push(match files {
            Some((timeline, lsn)) => format!("files are archived up to {lsn} (timeline {timeline})"),
            None => "no files are archived".to_owned(),
        });
        lines.push(format!(
            "the cluster's keys are {}archived",
            if has_keys { "" } else { "not " }
        ));
        let backups = contents.inventory.oldest_first().into_iter().map(|manifest| {
            let mut value = manifest_json(manifest);
            let verified = contents.verified.get(&manifest.id);
            let (timeline, until) = contents.inventory.wal_coverage(manifest);
            value["verified"] = json!(verified.is_some());
            value["long_term"] = json!(contents.inventory.long_term.contains(&manifest.id));
            value["verified_at"] = json!(verified.map(|verified| verified.at));
            value["restorable_until"] = json!({"timeline": timeline, "lsn": until.to_string()});
            value
        });
        let unusable = contents.unusable.iter();
        let unusable: Vec<Value> = unusable
            .map(|(id, reason)| json!({"id": id, "why": reason.to_string()}))
            .collect();
        databases.push(json!({
            "system_id": system_id,
            "owner": repository.owner(&system_id).await?,
            "files_until": files.map(|(timeline, lsn)| json!({"timeline": timeline, "lsn": lsn.to_string()})),
            "has_keys": has_keys,
            "unusable": unusable,
            "backups": backups.collect::<Vec<_>>(),
            "timelines": timelines,
            "incomplete": contents.incomplete,
            "archive": {
                "segments": contents.inventory.segments.len(), "bytes": contents.archive_bytes,
                "archived_at": contents.archived_at, "last_timeline": contents.inventory.last_timeline(),
            },
        }));
    }
    if databases.is_empty() {
        lines.push("the target has no backups: check that it is mounted, or run `conclave backup create`".to_owned());
    } else {
        let negation = if repository.is_encrypted() { "" } else { "not " };
        lines.push(format!("the target is {negation}encrypted"));
    }
    let target = config.backup_target(role).map(|backup| backup.target);
    let value = json!({"target": target, "encrypted": repository.is_encrypted(), "databases": databases});
    node.print_result(&value, &lines.join("\n"));
    Ok(())
}

/// Adds the table of timelines to `lines`, and returns its rows as JSON.
fn describe_timelines(inventory: &Inventory, lines: &mut Vec<String>) -> Vec<Value> {
    lines.push(format!(
        "{:<9} {:<21} {:<21} BRANCHED FROM",
        "TIMELINE", "FROM", "UNTIL"
    ));
    let mut timelines = Vec::new();
    for (&timeline, range) in &inventory.ranges {
        let parent = inventory.history(timeline).ancestors.pop();
        let branch = parent.map_or_else(|| "-".to_owned(), |(parent, lsn)| format!("timeline {parent} at {lsn}"));
        lines.push(format!("{timeline:<9} {:.0}  {:.0}  {branch}", range.from, range.until));
        let parent = parent.map(|(parent, lsn)| json!({"timeline": parent, "lsn": lsn.to_string()}));
        timelines.push(json!({"timeline": timeline, "from": range.from, "until": range.until, "parent": parent}));
    }
    timelines
}

fn describe(system_id: &str, contents: &RepositoryContents, lines: &mut Vec<String>) {
    if contents.inventory.backups.values().all(|backup| backup.has_database()) {
        describe_base_backups(system_id, contents, lines);
    } else {
        describe_file_backups(system_id, contents, lines);
    }
    for id in &contents.inventory.long_term {
        lines.push(format!(
            "{id:<20} is a long-term backup, which restores only its own time"
        ));
    }
    for (id, reason) in &contents.unusable {
        lines.push(format!("{id:<20} cannot be used: {reason}"));
    }
    for id in &contents.incomplete {
        lines.push(format!(
            "{id:<20} is incomplete: it is still being created, or was abandoned"
        ));
    }
}

fn describe_file_backups(system_id: &str, contents: &RepositoryContents, lines: &mut Vec<String>) {
    lines.push(format!(
        "database {system_id} is external, so its backups have only files and keys"
    ));
    lines.push(format!("{:<20} {:<9} {:>14} VERIFIED", "BACKUP", "TIMELINE", "BYTES"));
    for manifest in contents.inventory.oldest_first() {
        let verified = contents.verified.get(&manifest.id);
        let verified = verified.map_or_else(|| "no".to_owned(), |verified| verified.at.to_string());
        lines.push(format!(
            "{:<20} {:<9} {:>14} {verified}",
            manifest.id, manifest.timeline, manifest.bytes
        ));
    }
}

fn describe_base_backups(system_id: &str, contents: &RepositoryContents, lines: &mut Vec<String>) {
    lines.push(format!(
        "database {system_id}: {} WAL segments archived, {} bytes; last archived: {}",
        contents.inventory.segments.len(),
        contents.archive_bytes,
        contents
            .archived_at
            .map_or_else(|| "never".to_owned(), |at| at.to_string())
    ));
    lines.push(format!(
        "{:<20} {:<9} {:<14} {:<14} {:<20} {:>14} {:>14} {}",
        "BACKUP", "TIMELINE", "START", "END", "RESTORABLE UNTIL", "BYTES", "STORED", "VERIFIED"
    ));
    for manifest in contents.inventory.oldest_first() {
        let (timeline, until) = contents.inventory.wal_coverage(manifest);
        let verified = contents.verified.get(&manifest.id);
        lines.push(format!(
            "{:<20} {:<9} {:<14} {:<14} {:<20} {:>14} {:>14} {}",
            manifest.id,
            manifest.timeline,
            manifest.start_lsn.to_string(),
            manifest.end_lsn.to_string(),
            format!("{until} (timeline {timeline})"),
            manifest.bytes,
            manifest.stored_bytes(),
            verified.map_or_else(|| "no".to_owned(), |verified| verified.at.to_string())
        ));
    }
}

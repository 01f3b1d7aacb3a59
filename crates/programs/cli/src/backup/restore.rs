//! `conclave backup restore`.

use anyhow::Result;
use conclave_backup::plan::Target;
use conclave_cluster_state::database::Lsn;
use conclave_restore::{DatabaseOutcome, ManagedOutcome, Outcome, RestoreRequest};
use conclave_types::TargetRole;
use serde_json::{Value, json};

use super::{CLAIM_ADVICE, progress};
use crate::cluster::{NodeArgs, stranded_agents};

/// A cluster that archives commits every few seconds, so a longer pause means that it was down or that WAL was lost.
const MAX_COMMIT_PAUSE: jiff::SignedDuration = jiff::SignedDuration::from_secs(15);

#[derive(clap::Args)]
pub(crate) struct RestoreCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Use only the first backup target [default: the one that reaches furthest, if both can be read].
    #[arg(long, conflicts_with = "second")]
    first: bool,
    /// Use only the second backup target.
    #[arg(long)]
    second: bool,
    /// Restore up to this time by the primary's clock, such as 2026-11-27T12:00:00Z [default: the latest point].
    #[arg(long, conflicts_with = "to_lsn")]
    to_time: Option<jiff::Timestamp>,
    /// Restore up to this WAL position, such as 16/B374D848.
    #[arg(long)]
    to_lsn: Option<Lsn>,
    /// Start from this base backup [default: the latest one before the target].
    #[arg(long)]
    backup: Option<String>,
    /// Follow this timeline [default: the one that was current at --to-time, or else the newest].
    #[arg(long)]
    timeline: Option<u32>,
    /// System identifier of the database, if the backup target holds several.
    #[arg(long)]
    database: Option<String>,
    /// Confirm that this node's database is replaced. The old one is kept in `postgres/data.old`, with a number
    /// appended if that exists.
    #[arg(long)]
    replace_database: bool,
    /// Confirm that the other nodes' data is discarded. They must be wiped before they join again.
    #[arg(long)]
    give_up_other_nodes: bool,
    /// Restore only the database, and leave the files and Consul keys as they are.
    #[arg(long)]
    database_only: bool,
    /// Restore even if some files are missing or damaged in the backup target. They are left out.
    #[arg(long)]
    allow_missing_files: bool,
    /// Restore even if the keys cannot decrypt some secrets. Their values must be set again.
    #[arg(long)]
    allow_missing_keys: bool,
    /// With an external database, restore on a new node although the original cluster runs. `external_database` must
    /// name a copy of the database.
    #[arg(long)]
    rehearsal: bool,
}

impl RestoreCommand {
    fn request(&self) -> RestoreRequest {
        let first = self.first.then_some(TargetRole::First);
        RestoreRequest {
            target: first.or(self.second.then_some(TargetRole::Second)),
            config_file: self.node.config_file().to_owned(),
            to_time: self.to_time,
            to_lsn: self.to_lsn,
            backup: self.backup.clone(),
            timeline: self.timeline,
            database: self.database.clone(),
            replace_database: self.replace_database,
            give_up_other_nodes: self.give_up_other_nodes,
            database_only: self.database_only,
            allow_missing_files: self.allow_missing_files,
            allow_missing_keys: self.allow_missing_keys,
            rehearsal: self.rehearsal,
            report: progress::printer(&self.node),
            warn: |warning| eprintln!("warning: {warning}"),
        }
    }
}

pub(super) async fn run(command: RestoreCommand) -> Result<()> {
    let node = &command.node;
    let config = node.load()?;
    let mut outcome = conclave_restore::restore(&config, &command.request()).await?;
    stranded_agents::warn_about_single_node(&config, std::mem::take(&mut outcome.agents));
    let mut lines = match &outcome.database {
        DatabaseOutcome::Managed(database) => describe_managed(&command, database, outcome.files),
        DatabaseOutcome::External(database) => vec![format!(
            "restored {} files and the Consul keys as of {:.0}; the external database keeps its data",
            outcome.files.unwrap_or(0),
            database.files_until
        )],
    };
    lines.extend(outcome.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(outcome.cluster.damage_warning());
    if !outcome.cluster.removed_nodes.is_empty() {
        lines.push(format!(
            "this node is now a single-node cluster; {} must never start again with their old data: wipe them and \
             join them again. Clients of the Consul API will need the new `conclave consul token`",
            outcome.cluster.removed_nodes.join(", ")
        ));
    }
    lines.push(format!(
        "start this node with `conclave manager --config {}`, and check the data",
        node.config_file().display()
    ));
    lines.push(describe_hold(&outcome));
    node.print_result(&outcome_json(&outcome), &lines.join("\n"));
    Ok(())
}

fn outcome_json(outcome: &Outcome) -> Value {
    let mut value = match &outcome.database {
        DatabaseOutcome::Managed(database) => json!({
            "backup": database.source.plan.backup, "timeline": database.restored.timeline,
            "reached_lsn": database.restored.reached.to_string(), "last_commit": database.restored.last_commit,
            "source_timeline": database.source.plan.timeline, "kept_database": database.kept_database,
            "abandoned_timelines": database.source.abandoned_timelines(),
            "files_end_at": database.files_end_at.map(|end| end.to_string()),
            "files_uncertain_until": database.files_uncertain_until,
        }),
        DatabaseOutcome::External(database) => {
            json!({"files_until": database.files_until, "quarantined": database.quarantined})
        }
    };
    value["system_id"] = json!(outcome.system_id);
    value["node_id"] = json!(outcome.cluster.node);
    value["given_up"] = json!(outcome.cluster.removed_nodes);
    value["backups_belong_to"] = json!(outcome.other_owner);
    value["held"] = json!(true);
    value["unclaimed"] = json!(outcome.is_copy);
    value["files"] = json!(outcome.files);
    value["missing_files"] = json!(outcome.missing_files);
    value["undecryptable_values"] = json!(outcome.lost_values);
    value["skipped_keys"] = json!(outcome.skipped_keys);
    value["warnings"] = json!(outcome.warnings);
    value
}

fn describe_hold(outcome: &Outcome) -> String {
    let hold = "this cluster is held: it resumes and starts nothing automatically. Review the work in \
        `conclave backup hold list`, and stop what must not run again with `conclave backup hold cancel`";
    match &outcome.other_owner {
        _ if outcome.is_copy => format!("{hold}\n{CLAIM_ADVICE}"),
        Some(owner) => format!(
            "{hold}\nthe backups belong to cluster {owner}, so this cluster only reads them. If that cluster is \
             permanently gone, run `conclave backup claim`"
        ),
        None => format!("{hold}. Then run `conclave backup hold release --all`, and create a new backup"),
    }
}

fn describe_abandoned(timeline: u32) -> String {
    format!(
        "warning: timeline {timeline} was abandoned, for example by an earlier restore, and may have writes that this \
         restore lacks. To restore those instead, repeat this command with --timeline {timeline}"
    )
}

fn describe_managed(command: &RestoreCommand, database: &ManagedOutcome, files: Option<usize>) -> Vec<String> {
    let ManagedOutcome { source, restored, .. } = database;
    let last = match restored.last_commit {
        Some(at) => format!("its last commit is from {at}"),
        None => "it has no commit after the backup".to_owned(),
    };
    let backup = &source.plan.backup;
    let reached = restored.reached;
    let timeline = restored.timeline;
    let mut lines = vec![format!(
        "restored the database from backup {backup}, up to {reached} on timeline {timeline}; {last}"
    )];
    let plan = &source.plan;
    if plan.is_long_term {
        let time = source.manifest.ended_at;
        lines.push(format!("this is a long-term backup, so the data is as of {time:.0}"));
    }
    let wants_latest = source.target == Target::Latest && command.timeline.is_none() && !plan.is_long_term;
    if wants_latest {
        lines.extend(source.abandoned_timelines().into_iter().map(describe_abandoned));
    }
    if wants_latest && plan.timeline < plan.last_timeline {
        lines.push(format!(
            "warning: this is the end of timeline {}. Backup {backup} does not lead to the newer timeline {}",
            plan.timeline, plan.last_timeline
        ));
    }
    let last_commit = restored.last_commit.unwrap_or(source.manifest.ended_at);
    if let Some(time) = command.to_time.filter(|time| source.target != Target::Time(*time)) {
        lines.push(format!(
            "the cluster was idle from {last_commit:.0} until {time:.0}, so no change is missing"
        ));
    } else if let Some(time) = command
        .to_time
        .filter(|time| time.duration_since(last_commit) > MAX_COMMIT_PAUSE)
    {
        lines.push(format!(
            "warning: timeline {} has no commit between {last_commit:.0} and {time:.0}. The cluster was down, used \
             another timeline, or did not archive those writes: `conclave backup list` shows the timelines",
            source.plan.timeline
        ));
    }
    lines.push(match (files, database.files_end_at) {
        (Some(count), None) => format!("restored {count} files and the Consul keys to the same point"),
        (Some(count), Some(end)) => format!("warning: restored {count} files and the Consul keys only up to {end}"),
        (None, _) if command.database_only => "the files and Consul keys were left as they are".to_owned(),
        (None, _) => {
            "warning: no files were archived at that point, so the files and Consul keys were left as they are"
                .to_owned()
        }
    });
    if let Some(time) = database.files_uncertain_until {
        lines.push(format!(
            "warning: archiving was interrupted from before this point until {time:.3}. Files and Consul keys that \
             changed meanwhile have their values of that time, and those that were deleted meanwhile are back"
        ));
    }
    if let Some(kept) = &database.kept_database {
        lines.push(format!(
            "the replaced database is in {}: delete it when you no longer need it",
            kept.display()
        ));
    }
    lines
}

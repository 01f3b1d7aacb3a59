//! `conclave backup configure`: sets up scheduled, encrypted backups on all nodes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use conclave_config::NodeConfig;
use conclave_settings::sources::import_from_file;
use conclave_status::ClusterStatus;
use conclave_types::TargetRole;
use serde_json::json;

use super::{RoleArgs, target};
use crate::cluster::fetch_status;
use crate::cluster::settings::{Change, ChangeArgs, TargetCheck};

const DEFAULT_SCHEDULE: &str = "0 2 * * *";
const PASSPHRASE_KEY: &str = "backup.passphrase_file";
const PASSPHRASE_VARIABLE: &str = "CONCLAVE_BACKUP_PASSPHRASE";
const PASSPHRASE_LENGTH: usize = 40;
/// A node repeats its check every five seconds, so an error that lasts this long is not from an earlier setting.
const ERROR_TOLERANCE: Duration = Duration::from_secs(15);
const FIRST_BACKUP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(clap::Args)]
pub(crate) struct ConfigureCommand {
    #[command(flatten)]
    args: ChangeArgs,
    /// An absolute path that all nodes share, or `s3://bucket/prefix`.
    target: String,
    #[command(flatten)]
    role: RoleArgs,
    /// A cron expression in UTC [default: the current schedule, or daily at 02:00].
    #[arg(long)]
    schedule: Option<String>,
    /// A cron expression in UTC for trial restores.
    #[arg(long)]
    verify_schedule: Option<String>,
    /// The number of newest backups to keep [default: the current number, or 7].
    #[arg(long)]
    keep: Option<u64>,
    /// Also keep the first backup of this many days.
    #[arg(long)]
    keep_daily: Option<u64>,
    /// Also keep the first backup of this many weeks.
    #[arg(long)]
    keep_weekly: Option<u64>,
    /// Also keep the first backup of this many months.
    #[arg(long)]
    keep_monthly: Option<u64>,
    /// A file with the passphrase, or `-` for standard input.
    #[arg(long)]
    passphrase_file: Option<String>,
    /// URL of an S3-compatible store [default: Amazon S3].
    #[arg(long)]
    s3_endpoint: Option<String>,
    /// The region that requests are signed for [default: us-east-1].
    #[arg(long)]
    s3_region: Option<String>,
    /// CA certificates for verifying the endpoint.
    #[arg(long)]
    s3_ca_file: Option<String>,
    /// Allow an endpoint without TLS.
    #[arg(long)]
    s3_allow_http: bool,
    /// Use the role of each machine instead of an access key.
    #[arg(long)]
    s3_use_role: bool,
    /// Confirm that this target replaces the cluster's current one, which is not changed.
    #[arg(long)]
    change_target: bool,
    /// Replace the passphrase of the existing backups.
    #[arg(long, conflicts_with = "change_target")]
    change_passphrase: bool,
}

fn has_variable(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| !value.is_empty())
}

impl ConfigureCommand {
    /// Returns the full name of one of the target's own keys.
    fn key(&self, name: &str) -> String {
        format!("{}.{name}", self.role.role().section())
    }

    fn set_options(&self, change: &mut Change<'_>) -> Result<()> {
        let stored_schedule = change.settings.values.get("backup.schedule");
        let lacks_schedule = stored_schedule.is_none_or(|schedule| schedule.is_null());
        let schedule = self.schedule.as_deref().or(lacks_schedule.then_some(DEFAULT_SCHEDULE));
        let options = [
            ("backup.schedule", json!(schedule)),
            ("backup.verify_schedule", json!(self.verify_schedule)),
            ("backup.keep", json!(self.keep)),
            ("backup.keep_daily", json!(self.keep_daily)),
            ("backup.keep_weekly", json!(self.keep_weekly)),
            ("backup.keep_monthly", json!(self.keep_monthly)),
        ];
        let target_options = [
            ("target", json!(self.target)),
            ("s3.endpoint", json!(self.s3_endpoint)),
            ("s3.region", json!(self.s3_region)),
            ("s3.ca_file", json!(self.s3_ca_file)),
            ("s3.allow_http", json!(self.s3_allow_http.then_some(true))),
        ];
        for (name, value) in target_options.into_iter().filter(|(_, value)| !value.is_null()) {
            change.set(&self.key(name), value)?;
        }
        for (key, value) in options.into_iter().filter(|(_, value)| !value.is_null()) {
            change.set(key, value)?;
        }
        Ok(())
    }

    fn set_credentials(&self, change: &mut Change<'_>) -> Result<()> {
        let names = [
            "access_key_id",
            "access_key_id_file",
            "secret_access_key_file",
            "session_token_file",
            "use_role",
        ];
        let keys = names.map(|name| self.key(&format!("s3.{name}")));
        if !self.s3_use_role && !has_variable("AWS_ACCESS_KEY_ID") {
            ensure!(
                keys.iter().any(|key| change.settings.values.contains_key(key)),
                "an S3 target needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in the environment, or --s3-use-role"
            );
            return Ok(());
        }
        for key in &keys {
            change.unset(key)?;
        }
        if self.s3_use_role {
            return change.set(&self.key("s3.use_role"), json!(true));
        }
        change.unset(&self.key("s3.metadata_endpoint"))?;
        if has_variable("AWS_SESSION_TOKEN") {
            eprintln!("warning: these credentials are temporary; repeat this command before they expire");
            change.set(&self.key("s3.session_token_file"), json!("env:AWS_SESSION_TOKEN"))?;
        }
        change.set(
            &self.key("s3.access_key_id"),
            json!(std::env::var("AWS_ACCESS_KEY_ID")?),
        )?;
        change.set(
            &self.key("s3.secret_access_key_file"),
            json!("env:AWS_SECRET_ACCESS_KEY"),
        )
    }

    /// Returns the passphrase if this command has generated it.
    fn set_passphrase(&self, change: &mut Change<'_>) -> Result<Option<String>> {
        let variable = std::env::var_os(PASSPHRASE_VARIABLE).map(|_| format!("env:{PASSPHRASE_VARIABLE}"));
        if let Some(source) = self.passphrase_file.clone().or(variable) {
            change.set(PASSPHRASE_KEY, json!(source))?;
            return Ok(None);
        }
        let stored = change.settings.values.get(PASSPHRASE_KEY);
        if stored.is_some_and(|file| !file.is_null()) && !self.change_passphrase {
            return Ok(None);
        }
        let passphrase = conclave_auth::new_secret(PASSPHRASE_LENGTH);
        change
            .settings
            .set(PASSPHRASE_KEY, json!("generated"), &|_| Ok(passphrase.clone().into()))?;
        Ok(Some(passphrase))
    }

    /// Completes a committed change. Returns whether the target is encrypted, and notes for the operator.
    async fn activate(&self, change: &Change<'_>, revision: u64) -> Result<(bool, Vec<String>)> {
        let node = &self.args.node;
        let mut notes = change.wait(revision).await?;
        match change.target_check {
            TargetCheck::Unchanged => {}
            TargetCheck::NewTarget(role) => drop(target::adopt_configured_target(node, role).await?),
            TargetCheck::NewPassphrase => drop(target::adopt_configured_passphrase(node).await?),
        }
        let role = self.role.role();
        let status = wait_for_backup(&change.config, role).await?;
        if !has_backup(&status, role) {
            notes.push("the first backup has not finished yet; `conclave status` shows its result".into());
        }
        let mut archives = status.reports().filter_map(|report| report.archive_of(role));
        let is_encrypted = archives.any(|archive| archive.encrypted == Some(true));
        if !is_encrypted {
            notes.push("an earlier version set this target up; to encrypt the backups, change to an empty one".into());
        }
        Ok((is_encrypted, notes))
    }
}

pub(super) async fn run(command: ConfigureCommand) -> Result<()> {
    let args = &command.args;
    let mut change = Change::begin(&args.node).await?;
    ensure!(
        !change.file.overrides(&command.key("target")) && !change.file.overrides(PASSPHRASE_KEY),
        "this node ignores the cluster's backup settings: remove them from its `local_overrides`, or use another node"
    );
    let role = command.role.role();
    ensure!(
        role == TargetRole::First || change.config.backup.is_some(),
        "--second: the cluster has no first target yet; omit this option"
    );
    import_from_file(&mut change.settings, &change.file, |key| key.starts_with("backup."))?;
    command.set_options(&mut change)?;
    if command.target.starts_with("s3://") {
        command.set_credentials(&mut change)?;
    }
    let passphrase = command.set_passphrase(&mut change)?;
    if command.change_target {
        change.target_check = TargetCheck::NewTarget(role);
    } else if command.change_passphrase {
        change.target_check = TargetCheck::NewPassphrase;
    }
    if args.dry_run {
        return change.finish(args).await;
    }
    change.validate(args.accept_data_loss).await?;
    let committed = change.commit().await?;

    // The passphrase is in use from now on, so the operator must get it even if a later step fails.
    let notice = passphrase.as_ref().map(|passphrase| {
        format!("backup passphrase: {passphrase}\nit is shown only once; keep it outside the cluster for a restore")
    });
    if let Some(notice) = notice.as_ref().filter(|_| !args.node.is_json()) {
        crate::out::print_line(notice);
    }
    let activated = command.activate(&change, committed.revision).await;
    if let Some(notice) = notice.filter(|_| args.node.is_json() && activated.is_err()) {
        eprintln!("{notice}");
    }
    let (is_encrypted, mut notes) = activated?;
    let is_passphrase_given = command.passphrase_file.is_some() || has_variable(PASSPHRASE_VARIABLE);
    if role == TargetRole::Second && passphrase.is_none() {
        notes.push("both targets have the same passphrase".into());
    } else if is_encrypted && passphrase.is_none() && !is_passphrase_given {
        // An interrupted run may have stored a generated passphrase without showing it.
        notes.push("a restore needs the earlier passphrase; if you do not have it, add --change-passphrase".into());
    }

    let schedule = &change.settings.values["backup.schedule"];
    let kind = if is_encrypted { "encrypted" } else { "unencrypted" };
    let mut lines = vec![format!(
        "the cluster writes {kind} backups to {}, at {schedule} in UTC",
        command.target
    )];
    lines.extend(notes.iter().map(|note| format!("! {note}")));
    let value = json!({
        "changed": committed.is_changed, "target": command.target, "schedule": schedule,
        "encrypted": is_encrypted, "passphrase": passphrase, "notes": notes,
    });
    args.node.print_result(&value, &lines.join("\n"));
    Ok(())
}

fn has_backup(status: &ClusterStatus, role: TargetRole) -> bool {
    let mut archives = status.reports().filter_map(|report| report.archive_of(role));
    archives.any(|archive| archive.backup.count.is_some_and(|count| count > 0))
}

/// Waits until every running node can use the target, and for a limited time until it has a backup.
async fn wait_for_backup(config: &NodeConfig, role: TargetRole) -> Result<ClusterStatus> {
    let started = Instant::now();
    let mut last_without_errors = started;
    loop {
        let status = fetch_status(config).await?;
        let mut errors = Vec::new();
        let mut is_checked = true;
        for report in status.reports() {
            let Some(archive) = report.archive_of(role) else {
                continue;
            };
            let error = archive.target_error.as_ref().or(archive.backup.error.as_ref());
            errors.extend(error.map(|error| format!("{}: {error}", report.name)));
            is_checked &= archive.encrypted.is_some();
        }
        if errors.is_empty() {
            let is_late = started.elapsed() > FIRST_BACKUP_TIMEOUT;
            if is_checked && (is_late || has_backup(&status, role)) {
                return Ok(status);
            }
            ensure!(
                !is_late,
                "the settings are stored, but the target is not set up yet: see `conclave status`"
            );
            last_without_errors = Instant::now();
        }
        ensure!(
            last_without_errors.elapsed() < ERROR_TOLERANCE,
            "the settings are stored, but backups do not work on all nodes. {}",
            errors.join("; ")
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

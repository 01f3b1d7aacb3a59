//! The optional last step of a drill, which restores the latest backup into a temporary directory.

use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use conclave_runtime::clock;
use conclave_status::RestoreReport;
use jiff::Timestamp;
use serde::Deserialize;
use tokio::process::Command;

use crate::measure::round;

/// The output of `conclave backup verify --json`.
#[derive(Deserialize)]
struct VerifyOutput {
    backup: String,
    last_commit: Option<Timestamp>,
    files: usize,
}

/// Runs `conclave backup verify`. That process has its own group, so it also finishes and removes its temporary
/// database if the drill is interrupted. `recovery_point` dates an archive whose cluster has been idle.
pub(crate) async fn restore_latest(config_file: &Path, recovery_point: Option<Timestamp>) -> Result<RestoreReport> {
    let started_at = clock::now();
    let started = Instant::now();
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["backup", "verify", "--json", "--config"])
        .arg(config_file);
    command.stdin(Stdio::null()).process_group(0);
    let output = command
        .output()
        .await
        .context("failed to run `conclave backup verify`")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    let verified: VerifyOutput = serde_json::from_slice(&output.stdout)?;
    let restored_to = verified.last_commit.max(recovery_point);
    Ok(RestoreReport {
        backup: verified.backup,
        duration_seconds: round(started.elapsed().as_secs_f64()),
        restored_to,
        age_seconds: restored_to.map(|time| round(started_at.duration_since(time).as_secs_f64().max(0.0))),
        files: verified.files,
    })
}

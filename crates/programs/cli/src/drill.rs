//! `conclave drill`: what users would see of faults.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use conclave_localcluster::{Finding, LocalCluster, Progress, Step, default_dir};
use serde_json::json;

use crate::out::say;

#[derive(clap::Args)]
pub(crate) struct DrillCommand {
    /// Steps of the form FAULT:NODE. FAULT is kill, kill-database, freeze or cut (requires root). NODE is primary,
    /// standby, leader or a node name [default: each fault on the primary, then kill:standby].
    plan: Vec<Step>,
    /// The cluster's directory, as given to `conclave local up`.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Output JSON.
    #[arg(long)]
    json: bool,
}

impl Progress for DrillCommand {
    fn step(&self, text: &str) {
        if !self.json {
            eprintln!("{text} …");
        }
    }
}

/// Fails when an acknowledged write is lost.
pub(crate) async fn run(mut command: DrillCommand) -> Result<ExitCode> {
    if command.plan.is_empty() {
        command.plan = Step::usual();
    }
    let cluster = LocalCluster::load(&command.dir.clone().unwrap_or_else(default_dir))?;
    let findings = tokio::select! {
        findings = cluster.drill(&command.plan, &command) => findings?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted: run `conclave local up` to restart any node that was killed"),
    };
    if command.json {
        say(json!({"steps": findings}));
    } else {
        say(report(&findings));
    }
    Ok(ExitCode::from(u8::from(
        findings.iter().any(|finding| finding.lost > 0),
    )))
}

fn report(findings: &[Finding]) -> String {
    let mut text = format!(
        "{:<23}NODE   WRITES PAUSED  HEALED AFTER  ACKNOWLEDGED  FAILED  LOST",
        "STEP"
    );
    for found in findings {
        text += &format!(
            "\n{:<23}{:<7}{:>11.2} s{:>12.1} s{:>14}{:>8}{:>6}",
            found.step,
            found.node,
            found.pause_seconds,
            found.healing_seconds,
            found.acknowledged,
            found.failed,
            found.lost
        );
    }
    text
}

//! `conclave drill`: injects faults into a local cluster and measures their effect on clients.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use conclave_localcluster::{DrillResult, DrillStep, LocalCluster, Progress, default_dir};
use serde_json::json;

use crate::out::print_line;

#[derive(clap::Args)]
pub(crate) struct DrillCommand {
    /// Steps of the form FAULT:NODE. FAULT is kill, kill-database, freeze or cut (requires root). NODE is primary,
    /// standby, leader or a node name [default: each fault on the primary, then kill:standby].
    plan: Vec<DrillStep>,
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

/// Runs the drill. The exit code is 1 if an acknowledged write was lost.
pub(crate) async fn run(mut command: DrillCommand) -> Result<ExitCode> {
    if command.plan.is_empty() {
        command.plan = DrillStep::default_plan();
    }
    let cluster = LocalCluster::load(&command.dir.clone().unwrap_or_else(default_dir))?;
    let results = tokio::select! {
        results = cluster.drill(&command.plan, &command) => results?,
        _ = tokio::signal::ctrl_c() => bail!("interrupted: run `conclave local up` to restart any node that was killed"),
    };
    if command.json {
        print_line(json!({"steps": results}));
    } else {
        print_line(format_report(&results));
    }
    Ok(ExitCode::from(u8::from(results.iter().any(|result| result.lost > 0))))
}

fn format_report(results: &[DrillResult]) -> String {
    let mut text = format!(
        "{:<23}NODE   WRITES PAUSED  HEALED AFTER  ACKNOWLEDGED  FAILED  LOST",
        "STEP"
    );
    for result in results {
        text += &format!(
            "\n{:<23}{:<7}{:>11.2} s{:>12.1} s{:>14}{:>8}{:>6}",
            result.step,
            result.node,
            result.pause_seconds,
            result.healing_seconds,
            result.acknowledged,
            result.failed,
            result.lost
        );
    }
    text
}

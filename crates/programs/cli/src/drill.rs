//! `conclave drill`: injects faults into a cluster and measures their effect on clients.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_drill::{ProcessFault, Runner, Step};
use conclave_localcluster::{LocalCluster, default_dir};
use conclave_runtime::ShutdownTrigger;
use conclave_status::{DrillReport, Severity};
use serde_json::json;

use crate::interrupt::Interrupts;
use crate::out::print_line;

#[derive(clap::Args)]
pub(crate) struct DrillCommand {
    /// Steps of the form FAULT:NODE. FAULT is switchover, kill, kill-database, freeze or cut. NODE is primary, standby,
    /// leader or a node name [default: every fault that the cluster supports].
    plan: Vec<Step>,
    /// The configuration file of this machine's node [default: the cluster of `conclave local up` if there is one,
    /// and otherwise the installed node].
    #[arg(long, conflicts_with = "dir")]
    config: Option<PathBuf>,
    /// The directory of a local cluster, as given to `conclave local up`.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Do not ask for confirmation. A local cluster needs none.
    #[arg(long)]
    yes: bool,
    /// The longest write pause with which the drill passes [default: `drills.max_pause_ms`].
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    max_pause: Option<f64>,
    /// The longest time from the end of a fault to a healthy cluster with which the drill passes [default: 120].
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    max_healing: Option<f64>,
    /// Also run workflows in a temporary tenant during each fault, and report repeated operations and lost files.
    #[arg(long)]
    workflows: bool,
    /// Also write the report to this file, as a self-contained page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Output JSON.
    #[arg(long)]
    json: bool,
}

fn parse_seconds(text: &str) -> Result<f64, &'static str> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds: &f64| seconds.is_finite() && *seconds > 0.0);
    seconds.ok_or("expected a positive number of seconds")
}

/// The arguments of the helper that a manager starts for a fault of its own process.
#[derive(clap::Args)]
pub(crate) struct FaultCommand {
    manager: i32,
    milliseconds: u64,
    config_file: PathBuf,
    #[arg(long, num_args = 0..)]
    kill: Option<Vec<i32>>,
}

impl From<FaultCommand> for ProcessFault {
    fn from(command: FaultCommand) -> Self {
        Self {
            manager: command.manager,
            kill: command.kill,
            config_file: command.config_file,
            duration: Duration::from_millis(command.milliseconds),
        }
    }
}

impl DrillCommand {
    /// Returns the configuration file of the node whose identity the drill uses, and whether it belongs to a local
    /// cluster.
    fn find_node(&self) -> Result<(PathBuf, bool)> {
        if let Some(file) = &self.config {
            return Ok((file.clone(), false));
        }
        let installed =
            std::env::var_os("CONCLAVE_CONFIG").map_or_else(|| conclave_config::DEFAULT_FILE.into(), PathBuf::from);
        match LocalCluster::load(&self.dir.clone().unwrap_or_else(default_dir)) {
            Ok(cluster) => Ok((cluster.layout().node(1).config_file(), true)),
            Err(_) if self.dir.is_none() && installed.exists() => Ok((installed, false)),
            Err(error) => Err(error.into()),
        }
    }
}

/// Runs the drill. The exit code is 1 unless it passes.
pub(crate) async fn run(command: DrillCommand) -> Result<ExitCode> {
    let (config_file, is_local) = command.find_node()?;
    let config = conclave_config::load(&config_file)?;
    conclave_runtime::set_timeout_scale(config.timeout_scale);
    let mut runner = Runner::new(&config, crate::cluster::identity(&config)?)?;
    let objectives = &mut runner.objectives;
    objectives.max_pause_seconds = command.max_pause.unwrap_or(objectives.max_pause_seconds);
    objectives.max_healing_seconds = command.max_healing.unwrap_or(objectives.max_healing_seconds);
    runner.runs_workflows = command.workflows;
    if is_local {
        runner.refuses_from = Severity::Error;
        let cluster = LocalCluster::load(&command.dir.clone().unwrap_or_else(default_dir))?;
        let mut waiting = std::pin::pin!(cluster.wait_healthy(1, Duration::from_secs(120)));
        if let Ok(result) = tokio::time::timeout(Duration::from_secs(2), &mut waiting).await {
            result?;
        } else {
            eprintln!("waiting for the cluster to become healthy; `conclave cluster status` shows the causes …");
            waiting.await?;
        }
    }
    let plan = if command.plan.is_empty() {
        runner.default_plan().await?
    } else {
        command.plan.clone()
    };
    runner.check(&plan).await?;
    if !is_local && !command.yes {
        confirm(&plan, &config.node.name)?;
    }
    // An unwritable path must fail before any fault is injected.
    command.html.as_deref().map(|file| write_page(file, "")).transpose()?;
    let progress = |step: &str| {
        if !command.json {
            eprintln!("{step} …");
        }
    };
    let mut interrupts = Interrupts::listen()?;
    let trigger = ShutdownTrigger::new();
    runner.interrupt = Some(trigger.signal());
    let second_interrupt = async {
        interrupts.next().await;
        trigger.fire();
        progress("stopping the drill");
        interrupts.next().await;
    };
    let report = tokio::select! {
        report = runner.run(&plan, "conclave drill", &progress) => report?,
        () = second_interrupt => bail!("interrupted again; the next drill with the same options finishes the cleanup"),
    };
    print_line(if command.json {
        json!(report).to_string()
    } else {
        format_report(&report)
    });
    command
        .html
        .as_deref()
        .map(|file| write_page(file, &report.to_html()))
        .transpose()?;
    Ok(ExitCode::from(u8::from(!report.passed)))
}

fn write_page(file: &Path, page: &str) -> Result<()> {
    std::fs::write(file, page).with_context(|| format!("failed to write {}", file.display()))
}

fn confirm(plan: &[Step], node_name: &str) -> Result<()> {
    let steps = plan.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    ensure!(
        std::io::stdin().is_terminal(),
        "this drill would interrupt the cluster ({steps}): add --yes to confirm"
    );
    eprint!("This drill interrupts the cluster of {node_name}: {steps}.\nType yes to continue: ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    ensure!(
        answer.trim() == "yes",
        "the drill was not confirmed; nothing was changed"
    );
    Ok(())
}

fn format_report(report: &DrillReport) -> String {
    let width = report.steps.iter().map(|step| step.node.len() + 2).fold(7, usize::max);
    let mut lines = vec![format!(
        "{:<23}{:<width$}WRITES PAUSED  HEALED AFTER  ACKNOWLEDGED  FAILED  LOST",
        "STEP", "NODE"
    )];
    for step in &report.steps {
        lines.push(format!(
            "{:<23}{:<width$}{:>11.2} s{:>12.1} s{:>14}{:>8}{:>6}",
            step.step, step.node, step.pause_seconds, step.healing_seconds, step.acknowledged, step.failed, step.lost
        ));
    }
    let measured = |name: &str| {
        let objective = report.objectives.iter().find(|objective| objective.name == name)?;
        Some(objective.measured)
    };
    if let Some((repeated, lost)) = measured("repeated_operations").zip(measured("lost_files")) {
        lines.push(format!("workflows: {repeated} repeated operations, {lost} lost files"));
    }
    let missed = report.objectives.iter().filter(|objective| !objective.passed);
    lines.extend(missed.map(|objective| {
        format!(
            "! {} was {}, above the limit of {}",
            objective.name, objective.measured, objective.limit
        )
    }));
    lines.extend(
        report
            .error
            .iter()
            .map(|error| format!("! the drill stopped early: {error}")),
    );
    lines.push(format!(
        "drill {} {}",
        report.id,
        if report.passed { "passed" } else { "failed" }
    ));
    lines.join("\n")
}

//! `conclave drill`: injects faults into a cluster and measures their effect on clients.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conclave_drill::{FaultOptions, Lease, Preview, ProcessFault, Runner, Step};
use conclave_localcluster::{LocalCluster, default_dir};
use conclave_runtime::ShutdownTrigger;
use conclave_status::{DrillReport, Severity};
use serde_json::json;

use crate::interrupt::Interrupts;
use crate::out::print_line;

const MAX_TEXT_CHARS: usize = 500;

#[derive(clap::Args)]
pub(crate) struct DrillCommand {
    /// Steps of the form FAULT:NODE. FAULT is switchover, kill, kill-database, freeze, cut or loss. NODE is primary,
    /// standby, leader or a node name [default: every fault that the cluster supports, except loss].
    plan: Vec<Step>,
    /// The configuration file of this machine's node [default: `CONCLAVE_CONFIG`, or else the cluster of
    /// `conclave local up`, or else the installed node].
    #[arg(long, conflicts_with = "dir")]
    config: Option<PathBuf>,
    /// The directory of a local cluster, as given to `conclave local up`.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Do not ask for confirmation. A local cluster needs none.
    #[arg(long)]
    yes: bool,
    /// Check the cluster and print the steps, without running them.
    #[arg(long, visible_alias = "preview")]
    dry_run: bool,
    /// The HTTPS URL through which users reach the cluster, such as a load balancer [default: the virtual IP].
    #[arg(long, value_name = "URL")]
    via: Option<String>,
    /// The CA certificate of that URL [default: the cluster's CA and the system's CAs].
    #[arg(long, value_name = "FILE", requires = "via")]
    via_ca: Option<PathBuf>,
    /// How long each kill, freeze, cut and loss lasts, such as 30, 30s or 5m [default: 4 s times `timeout_scale`, or
    /// until the failover is complete].
    #[arg(long, value_parser = parse_duration)]
    duration: Option<Duration>,
    /// The share of packets that a loss step drops [default: 10].
    #[arg(long, value_name = "PERCENT")]
    loss: Option<u8>,
    /// Inject a fault after this many seconds even if custom workflows still run on its node. Those that are not
    /// resumable then fail [default: wait for them].
    #[arg(long, value_name = "SECONDS")]
    workflow_timeout: Option<u64>,
    /// Skip the remaining steps after the first missed objective.
    #[arg(long)]
    stop_on_failure: bool,
    /// Finally restore the latest backup into a temporary directory, and report its duration and its age.
    #[arg(long)]
    restore: bool,
    /// The person who runs the drill. The report also names the login account.
    #[arg(long, value_name = "NAME", value_parser = parse_text)]
    operator: Option<String>,
    /// The purpose of the drill, for the report.
    #[arg(long, value_name = "TEXT", value_parser = parse_text)]
    reason: Option<String>,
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

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let duration = text
        .parse::<jiff::SignedDuration>()
        .or_else(|_| format!("{text}s").parse());
    let positive = duration.ok().and_then(|duration| Duration::try_from(duration).ok());
    positive.ok_or("expected a duration such as 30, 30s or 5m")
}

fn parse_text(text: &str) -> Result<String, String> {
    if text.trim().is_empty() || text.chars().count() > MAX_TEXT_CHARS || text.contains(char::is_control) {
        return Err(format!("expected one line of 1 to {MAX_TEXT_CHARS} characters"));
    }
    Ok(text.to_owned())
}

/// Returns the given name with the account that has called `sudo`, or else with the current account.
fn describe_operator(name: Option<&str>) -> String {
    let account = crate::audit::calling_account();
    match name {
        Some(name) => format!("{name} (account {account})"),
        None => account,
    }
}

/// The arguments of the helper that a manager starts for a fault of its own process.
#[derive(clap::Args)]
pub(crate) struct FaultCommand {
    manager: i32,
    lease: Lease,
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
            lease: command.lease,
        }
    }
}

impl DrillCommand {
    fn configure(&self, runner: &mut Runner, config_file: &Path) -> Result<()> {
        let objectives = &mut runner.objectives;
        objectives.max_pause_seconds = self.max_pause.unwrap_or(objectives.max_pause_seconds);
        objectives.max_healing_seconds = self.max_healing.unwrap_or(objectives.max_healing_seconds);
        runner.runs_workflows = self.workflows;
        runner.workflow_timeout = self.workflow_timeout.map(Duration::from_secs);
        runner.stops_on_failure = self.stop_on_failure;
        runner.restore_with = self.restore.then(|| config_file.to_owned());
        runner.via = self.via.clone();
        runner.via_ca_file = self.via_ca.clone();
        runner.operator = Some(describe_operator(self.operator.as_deref()));
        runner.reason = self.reason.clone();
        runner.faults = FaultOptions {
            duration: self.duration,
            loss_percent: self.loss,
        };
        ensure!(
            self.loss.is_none() || self.plan.iter().any(Step::is_packet_loss),
            "--loss needs a step such as loss:primary"
        );
        runner.faults.validate()
    }

    /// Returns the configuration file of the node whose identity the drill uses, and its cluster if that is local.
    pub(crate) fn find_node(&self) -> Result<(PathBuf, Option<LocalCluster>)> {
        if let Some(file) = &self.config {
            return Ok((file.clone(), None));
        }
        let selected = std::env::var_os("CONCLAVE_CONFIG").filter(|file| self.dir.is_none() && !file.is_empty());
        let selected = selected.map(PathBuf::from);
        let dir = match &selected {
            // A local cluster has a directory for each node.
            Some(file) => file.ancestors().nth(2).unwrap_or(Path::new("..")).to_owned(),
            None => self.dir.clone().unwrap_or_else(default_dir),
        };
        let installed = Path::new(conclave_config::DEFAULT_FILE);
        match (LocalCluster::load(&dir), selected) {
            (Ok(cluster), _) => Ok((cluster.layout().node(1).config_file(), Some(cluster))),
            (Err(_), Some(file)) => Ok((file, None)),
            (Err(_), None) if self.dir.is_none() && installed.exists() => Ok((installed.to_owned(), None)),
            (Err(error), None) => Err(error.into()),
        }
    }
}

/// Runs the drill. The exit code is 1 unless it passes.
pub(crate) async fn run(command: DrillCommand) -> Result<ExitCode> {
    let (config_file, local_cluster) = command.find_node()?;
    let config = conclave_config::load(&config_file)?;
    conclave_runtime::set_timeout_scale(config.timeout_scale);
    let mut runner = Runner::new(&config, crate::cluster::identity(&config)?)?;
    command.configure(&mut runner, &config_file)?;
    if let Some(cluster) = &local_cluster {
        runner.refuses_from = Severity::Error;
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
    if let Some(dir) = command.html.as_deref().and_then(Path::parent) {
        ensure!(
            dir.as_os_str().is_empty() || dir.is_dir(),
            "--html: {} is not a directory",
            dir.display()
        );
    }
    let preview = runner.preview(&plan).await?;
    if command.dry_run {
        print_line(if command.json {
            json!(preview).to_string()
        } else {
            format_preview(&preview)
        });
        return Ok(ExitCode::SUCCESS);
    }
    if local_cluster.is_none() && !command.yes {
        confirm(&plan, &preview, &config.node.name)?;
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
    runner.interrupt = trigger.signal();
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

fn format_preview(preview: &Preview) -> String {
    let mut lines = Vec::new();
    for (number, step) in (1..).zip(&preview.steps) {
        lines.push(format!("{number}. {:<22} {}", step.step, step.description));
        for workflow in &step.waits_for {
            lines.push(format!(
                "   It would end the custom workflow {workflow}, so it waits for that first."
            ));
        }
    }
    let address = preview.via.as_deref().unwrap_or("every node's own address");
    lines.push(format!("Writes are measured through {address}."));
    lines.join("\n")
}

fn confirm(plan: &[Step], preview: &Preview, node_name: &str) -> Result<()> {
    let steps = plan.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    ensure!(
        std::io::stdin().is_terminal(),
        "this drill would interrupt the cluster ({steps}): add --yes to confirm"
    );
    eprint!(
        "This drill interrupts the cluster of {node_name}:\n{}\nType yes to continue: ",
        format_preview(preview)
    );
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
    let unknown = || "unknown".to_owned();
    for step in &report.steps {
        let pause = step
            .pause_seconds
            .map_or_else(unknown, |seconds| format!("{seconds:.2} s"));
        let healing = step
            .healing_seconds
            .map_or_else(unknown, |seconds| format!("{seconds:.1} s"));
        let count = |count: Option<usize>| count.map_or_else(unknown, |count| count.to_string());
        lines.push(format!(
            "{:<23}{:<width$}{pause:>13}{healing:>14}{:>14}{:>8} {:>5}",
            step.step,
            step.node,
            count(step.acknowledged),
            count(step.failed),
            count(step.lost)
        ));
    }
    lines.extend(
        report
            .via
            .iter()
            .map(|url| format!("the pauses were measured through {url}")),
    );
    for step in &report.steps {
        lines.extend(
            step.findings()
                .iter()
                .map(|finding| format!("{}: {finding}", step.step)),
        );
    }
    lines.extend(format_workflows(report));
    lines.extend(
        report
            .restore
            .iter()
            .map(|restore| format!("restore: {}", restore.describe())),
    );
    for objective in report.objectives.iter().filter(|objective| !objective.passed) {
        lines.push(match objective.measured {
            Some(value) => format!(
                "! {} was {value}, above the limit of {}",
                objective.name, objective.limit
            ),
            None if report.error.is_some() => continue,
            None => format!("! {} is unknown", objective.name),
        });
    }
    lines.extend(
        report
            .error
            .iter()
            .map(|error| format!("! the drill stopped early: {error}")),
    );
    lines.push(format!("drill {} {}", report.id, report.outcome.label().to_lowercase()));
    lines.join("\n")
}

fn format_workflows(report: &DrillReport) -> Option<String> {
    let measured = |name: &str| {
        report
            .objectives
            .iter()
            .find(|objective| objective.name == name)?
            .measured
    };
    let repeated = measured("repeated_operations")?;
    let lost = measured("lost_files")?;
    let counts = || report.steps.iter().filter_map(|step| step.operations);
    let total: usize = counts().map(|operations| operations.total).sum();
    let hit: usize = counts().map(|operations| operations.hit).sum();
    Some(format!(
        "workflows: {repeated} repeated operations, {lost} lost files; the faults hit {hit} of {total} operations"
    ))
}

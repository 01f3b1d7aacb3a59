//! Plans a drill, checks that the cluster can take it, and starts it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use conclave_cluster_state::NodeRecord;
use conclave_config::NodeConfig;
use conclave_consensus::{AdminClient, Inspection};
use conclave_net::NodeIdentity;
use conclave_runtime::{Shutdown, ShutdownTrigger, clock};
use conclave_status::{
    ClusterStatus, DrillNode, DrillOutcome, DrillReport, NodeStatus, Objective, Origin, Severity, StepReport, Trigger,
};
use serde::Serialize;
use uuid::Uuid;

use crate::client::Client;
use crate::fault_progress::ensure_no_restart;
use crate::measure::Objectives;
use crate::plan::{FaultOptions, Step};
use crate::probes::Probes;
use crate::protocol::FaultRequest;
use crate::recorder::Recorder;
use crate::run::Run;
use crate::user_address::{UserAddress, names_virtual_ip};
use crate::workflows;

/// Receives a line about each stage of a drill.
pub(crate) type Progress<'a> = &'a (dyn Fn(&str) + Sync);

/// Runs drills with the identity of one node.
pub struct Runner {
    pub(crate) admin: AdminClient,
    pub(crate) client: Client,
    node_name: String,
    pub(crate) data_dir: PathBuf,
    pub objectives: Objectives,
    pub faults: FaultOptions,
    /// The least severity of a cause that prevents a drill. A trial cluster may ignore warnings.
    pub refuses_from: Severity,
    /// Whether workflows run during each fault.
    pub runs_workflows: bool,
    /// The longest wait for the custom workflows on a step's node. The fault then ends them.
    pub workflow_timeout: Option<Duration>,
    /// Whether a missed objective cancels the remaining steps.
    pub stops_on_failure: bool,
    /// The node's configuration file, if the drill ends with a trial restore.
    pub restore_with: Option<PathBuf>,
    /// The URL through which users reach the cluster. The default is the virtual IP.
    pub via: Option<String>,
    /// The CA of that URL's certificate.
    pub via_ca_file: Option<PathBuf>,
    /// The person who runs the drill. A scheduled drill has none.
    pub operator: Option<String>,
    pub reason: Option<String>,
    /// Stops the drill. It then removes its workflows, and stores its report as interrupted.
    pub interrupt: Shutdown,
}

/// What a drill would do.
#[derive(Serialize)]
pub struct Preview {
    /// The users' address, if there is one.
    pub via: Option<String>,
    pub steps: Vec<PreviewStep>,
}

#[derive(Serialize)]
pub struct PreviewStep {
    pub step: String,
    /// The node that the step would affect now. An earlier step can move its role to another node.
    pub node: String,
    pub description: String,
    /// The custom workflows that the step would end now. The drill waits for them.
    pub waits_for: Vec<String>,
}

impl Runner {
    /// # Errors
    /// Fails if the identity's certificates cannot be used.
    pub fn new(config: &NodeConfig, identity: NodeIdentity) -> Result<Self> {
        Ok(Self {
            admin: AdminClient::new(identity.clone(), &config.node.address, config.ports.peer)?,
            client: Client::new(identity)?,
            node_name: config.node.name.clone(),
            data_dir: config.data_dir.clone(),
            workflow_timeout: None,
            objectives: Objectives::from_config(config),
            refuses_from: Severity::Warning,
            runs_workflows: false,
            faults: FaultOptions::default(),
            stops_on_failure: false,
            restore_with: None,
            via: None,
            via_ca_file: None,
            operator: None,
            reason: None,
            interrupt: Shutdown::never(),
        })
    }

    async fn inspect(&self) -> Result<(Inspection, NodeRecord)> {
        let inspection = self.admin.inspect().await?;
        let own = inspection.node(&self.node_name)?.clone();
        Ok((inspection, own))
    }

    /// Returns a plan that makes a standby active, and then the current primary again.
    pub(crate) async fn round_trip_plan(&self) -> Result<Vec<Step>> {
        let (inspection, _) = self.inspect().await?;
        let primary = inspection
            .nodes
            .iter()
            .find(|node| inspection.is_primary(node.id))
            .context("there is no primary")?;
        Ok(vec![Step::switchover_to("standby"), Step::switchover_to(&primary.name)])
    }

    /// Returns the default plan, which has every fault that the cluster supports.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn default_plan(&self) -> Result<Vec<Step>> {
        let (inspection, _) = self.inspect().await?;
        let candidates: &[&str] = match (inspection.database.replication_config.is_some(), inspection.nodes.len()) {
            (true, 1) => &["kill:primary", "kill-database:primary", "freeze:primary"],
            (true, _) => &[
                "switchover:standby",
                "kill:primary",
                "kill-database:primary",
                "freeze:primary",
                "cut:primary",
                "kill:standby",
            ],
            (false, _) => &["kill:leader", "freeze:leader", "cut:leader"],
        };
        let mut plan = Vec::new();
        for step in candidates.iter().filter_map(|step| step.parse::<Step>().ok()) {
            if self.check_step(&step).await.is_ok() {
                plan.push(step);
            }
        }
        Ok(plan)
    }

    /// Checks that a drill could start now, and describes it. It changes nothing.
    ///
    /// # Errors
    /// Fails if the cluster is degraded, another drill is running, or a step is impossible.
    pub async fn preview(&self, plan: &[Step]) -> Result<Preview> {
        ensure!(!self.is_running_elsewhere().await?, "another drill is running");
        self.check_cluster(plan).await?;
        let mut steps = Vec::new();
        for step in plan {
            let (target, _) = self.resolve(step).await?;
            steps.push(PreviewStep {
                step: step.to_string(),
                description: self.faults.describe(step.fault, &step.describe_target(&target.name)),
                waits_for: self.endangered_workflows(step, &target).await?,
                node: target.name,
            });
        }
        if self.restore_with.is_some() {
            steps.push(PreviewStep {
                step: "restore".into(),
                node: self.node_name.clone(),
                waits_for: Vec::new(),
                description: format!(
                    "The latest backup is restored into a temporary directory on {}.",
                    self.node_name
                ),
            });
        }
        let via = self.user_address().await?.map(|address| address.url);
        Ok(Preview { via, steps })
    }

    pub(crate) async fn check_cluster(&self, plan: &[Step]) -> Result<()> {
        self.faults.validate()?;
        let (inspection, own) = self.inspect().await?;
        let status = self.client.status(&own).await?;
        ensure_no_restart(&status)?;
        if let Some(cause) = status.causes_from(self.refuses_from).next() {
            bail!(
                "refusing to drill a cluster that is not healthy: {}: {}. {}",
                cause.what,
                cause.why,
                cause.remedy
            );
        }
        let has_spare_node = status.failure_tolerance > 0 || self.refuses_from > Severity::Warning;
        ensure!(
            has_spare_node,
            "refusing to drill a cluster that cannot tolerate the loss of a node"
        );
        ensure!(!plan.is_empty(), "this cluster supports none of the faults");
        ensure!(
            self.restore_with.is_none() || inspection.backup_target.is_some(),
            "--restore: this cluster has no backup target"
        );
        for step in plan {
            self.check_step(step).await?;
        }
        Ok(())
    }

    pub(crate) async fn is_running_elsewhere(&self) -> Result<bool> {
        let (_, own) = self.inspect().await?;
        Ok(self.client.state(&own).await?.is_locked())
    }

    /// Connects to the given URL, or else to the virtual IP if the cluster has one.
    pub(crate) async fn user_address(&self) -> Result<Option<UserAddress>> {
        let (_, own) = self.inspect().await?;
        let virtual_ip = self.client.status(&own).await?.virtual_ip;
        let socket = virtual_ip
            .as_ref()
            .map(|virtual_ip| std::net::SocketAddr::new(virtual_ip.address, own.ports.rest));
        let Some(url) = self.via.clone().or(socket.map(|socket| format!("https://{socket}"))) else {
            return Ok(None);
        };
        let mut address = UserAddress::connect(&url, self.via_ca_file.as_deref(), &self.client.https).await?;
        address.is_virtual_ip = virtual_ip.is_some_and(|virtual_ip| names_virtual_ip(&url, &virtual_ip));
        Ok(Some(address))
    }

    /// Checks that the step has a target. Roles move during a drill, so every node must support the fault.
    async fn check_step(&self, step: &Step) -> Result<()> {
        let (inspection, _) = self.inspect().await?;
        self.resolve(step).await?;
        let request = FaultRequest {
            run: Uuid::nil(),
            fault: step.fault,
            options: self.faults,
            is_dry_run: true,
            lease: None,
            may_end_workflows: false,
        };
        for node in &inspection.nodes {
            self.client
                .inject(node, &request)
                .await
                .with_context(|| format!("cannot run {step}"))?;
        }
        Ok(())
    }

    /// Describes the custom workflows that the step would end on `target`.
    pub(crate) async fn endangered_workflows(&self, step: &Step, target: &NodeRecord) -> Result<Vec<String>> {
        match step.fault.is_lasting() {
            true => self.client.custom_workflows(target).await,
            false => Ok(Vec::new()),
        }
    }

    /// Returns the step's target and the current status.
    pub(crate) async fn resolve(&self, step: &Step) -> Result<(NodeRecord, ClusterStatus)> {
        let (inspection, own) = self.inspect().await?;
        let status = self.client.status(&own).await?;
        let successor = status.primary().and_then(|primary| inspection.successor(primary.id));
        let target = step.resolve(&status, successor.as_ref().map(|node| node.name.as_str()))?;
        Ok((inspection.node(&target.name)?.clone(), status))
    }

    /// Checks the cluster, runs the plan and stores the report. A refusal or a failure is the report's `error`.
    /// `started_by` names the command or the schedule.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable at the start, or another drill is running.
    pub async fn run(&self, plan: &[Step], started_by: &str, progress: Progress<'_>) -> Result<DrillReport> {
        let (inspection, own) = self.inspect().await?;
        let nodes = &inspection.nodes;
        let status = self.client.status(&own).await?;
        let state = self.client.state_with_slot(&own).await?;
        let is_scheduled = self.operator.is_none();
        let reason = self.reason.clone();
        let reason = reason.or(is_scheduled.then(|| "Scheduled switchover test".into()));
        let origin = Origin {
            account: self.operator.clone(),
            reason: reason.clone(),
            ..Origin::new(Trigger::Drill)
        };
        let recorder = Recorder::start(&self.client, nodes, state, origin).await?;
        let report = DrillReport {
            id: recorder.drill,
            cluster_id: status.cluster_id,
            started_at: clock::now(),
            started_by: format!("{started_by} on {}", self.node_name),
            outcome: DrillOutcome::Running,
            operator: self.operator.clone(),
            reason,
            signed_by: Some(self.node_name.clone()),
            version: Some(env!("CARGO_PKG_VERSION").into()),
            nodes: status.nodes.iter().map(describe_node).collect(),
            plan: plan.iter().map(ToString::to_string).collect(),
            ..DrillReport::default()
        };
        let run = Run {
            runner: self,
            recorder: &recorder,
            progress,
            own: &own,
            nodes,
            started: Instant::now(),
            probes: Probes::new(&self.client, nodes, recorder.run),
            workload: None,
            writes: Vec::new(),
            has_restore_failed: None,
            report,
        };
        let trigger = ShutdownTrigger::new();
        let finished = trigger.signal();
        let running = async {
            let report = run.execute(plan).await;
            trigger.fire();
            report
        };
        let (mut report, ()) = tokio::join!(running, recorder.renew_until(&finished));
        // The caller still gets the measurements if the drill has left the cluster unable to store them.
        if let Err(error) = recorder.finish(&report).await {
            let earlier = report.error.map(|error| error + "; ").unwrap_or_default();
            report.error = Some(format!("{earlier}failed to store the report: {error:#}"));
            report.passed = false;
            report.outcome = DrillOutcome::Failed;
        }
        Ok(report)
    }

    /// Returns the objectives of these steps.
    pub(crate) fn judge(&self, steps: &[StepReport]) -> Vec<Objective> {
        let mut objectives = self.objectives.judge(steps);
        if self.runs_workflows {
            objectives.extend(workflows::judge(steps));
        }
        objectives
    }

    pub(crate) async fn unless_interrupted<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.interrupt
            .run_until(work)
            .await
            .context("interrupted by the operator")
    }
}

fn describe_node(node: &NodeStatus) -> DrillNode {
    let report = node.report.as_ref();
    DrillNode {
        name: node.name.clone(),
        address: node.address.clone(),
        version: report.map(|report| report.version.clone()),
        postgres_version: report.and_then(|report| report.managed_postgres()?.version),
    }
}

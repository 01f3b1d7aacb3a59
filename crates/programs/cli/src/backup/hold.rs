//! `conclave backup hold`.

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use conclave_cluster_state::settings::RESTORE_HOLD;
use conclave_config::NodeConfig;
use conclave_store::{DatabaseIdentity, HeldWork, Store, WritableCluster};
use conclave_types::ExecutionId;
use serde_json::json;
use uuid::Uuid;

use super::local_cluster::LocalCluster;
use crate::cluster::NodeArgs;

const SUPERSEDED: &str = "this cluster is held, because another cluster has claimed its backups";

#[derive(Subcommand)]
pub(crate) enum HoldCommand {
    /// List the executions, schedules and policies that are held.
    List(NodeArgs),
    /// Let held executions run. With --all, end the hold.
    ///
    /// The work acts on the original cluster's resources, with its secrets. A restored copy gets the backup target, the
    /// virtual IP, the agents and the cluster's webhooks only through `conclave backup claim`.
    #[command(after_help = "Example:\n  conclave backup hold release --all")]
    Release(Selection),
    /// Cancel held executions without running anything. With --all, also disable the schedules. The hold continues.
    #[command(after_help = "Example:\n  conclave backup hold cancel --all")]
    Cancel(Selection),
}

#[derive(clap::Args)]
pub(crate) struct Selection {
    #[command(flatten)]
    node: NodeArgs,
    /// IDs of held executions.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    executions: Vec<Uuid>,
    /// Select all held work.
    #[arg(long)]
    all: bool,
}

/// The held work of the running cluster.
struct Hold {
    config: NodeConfig,
    local: LocalCluster,
    store: Store,
    work: HeldWork,
}

impl Hold {
    async fn read(node: &NodeArgs) -> Result<Self> {
        let config = node.load()?;
        let local = LocalCluster::running(node).await?;
        let store = conclave_node::open_store(&config, &local.identity)?;
        let work = store.held_work().await?;
        Ok(Self {
            config,
            local,
            store,
            work,
        })
    }

    /// Returns the selected executions that are held. Any other one must be where the action would have left it.
    async fn select(&self, selection: &Selection, action: Action) -> Result<Vec<ExecutionId>> {
        let held: Vec<Uuid> = self.work.executions.iter().map(|execution| execution.id).collect();
        let requested = if selection.all { &held } else { &selection.executions };
        let (selected, others): (Vec<_>, Vec<_>) = requested
            .iter()
            .copied()
            .map(ExecutionId)
            .partition(|id| held.contains(&id.0));
        for id in others {
            let Some(status) = self.store.execution_status_in_any_tenant(id).await? else {
                bail!("there is no execution {id}: `conclave backup hold list` shows the held ones");
            };
            let is_cancelled = status.contains("cancel");
            ensure!(
                is_cancelled == (action == Action::Cancel),
                "execution {id} is not held, and its status is {status}: `conclave backup hold list` shows the held \
                 ones"
            );
        }
        Ok(selected)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Release,
    Cancel,
}

pub(super) async fn run(command: HoldCommand) -> Result<()> {
    match command {
        HoldCommand::List(node) => list(&node).await,
        HoldCommand::Release(selection) => release(&selection).await,
        HoldCommand::Cancel(selection) => cancel(&selection).await,
    }
}

/// Ends the hold of a running cluster. If this is interrupted after its first step, the nodes complete it.
pub(super) async fn end(config: &NodeConfig, local: &LocalCluster) -> Result<()> {
    local.admin()?.propose(RESTORE_HOLD.clear()).await?;
    if let Err(error) = conclave_node::open_store(config, &local.identity)?.hold_end().await {
        eprintln!("warning: the held work is released when the database is available: {error}");
    }
    Ok(())
}

async fn list(node: &NodeArgs) -> Result<()> {
    let Hold { local, work, .. } = Hold::read(node).await?;
    let since = local.hold.as_ref().map(|hold| hold.since);
    let text = match since {
        _ if local.is_superseded => format!("{SUPERSEDED}\n{}", describe(&work)),
        Some(since) => format!("this cluster has been held since {since:.0}\n{}", describe(&work)),
        None => "this cluster is not held".to_owned(),
    };
    let value = json!({
        "held": local.is_held(), "since": since,
        "executions": work.executions, "schedules": work.schedules, "policies": work.policies,
    });
    node.print_result(&value, &text);
    Ok(())
}

pub(crate) fn describe(work: &HeldWork) -> String {
    let mut lines = vec![format!("executions: {}", work.executions.len())];
    for execution in &work.executions {
        let deployment = execution.deployment.as_deref().unwrap_or("-");
        lines.push(format!(
            "  {}  {:<10} {} of {}/{deployment}",
            execution.id, execution.status, execution.workflow, execution.tenant
        ));
    }
    lines.push(format!("schedules: {}", work.schedules.len()));
    for schedule in &work.schedules {
        lines.push(format!(
            "  {}: {} of {}/{}",
            schedule.id, schedule.workflow, schedule.tenant, schedule.deployment
        ));
    }
    lines.push(format!("deployments with policies: {}", work.policies.len()));
    for policies in &work.policies {
        lines.push(format!("  {}/{}", policies.tenant, policies.deployment));
    }
    lines.push("hooks, webhooks, scheduled drills and the renewal of Vault tokens are held too".to_owned());
    lines.join("\n")
}

fn operator() -> WritableCluster {
    #[expect(clippy::disallowed_methods, reason = "only root on a node can open its database")]
    conclave_auth::operator_authority()
}

async fn release(selection: &Selection) -> Result<()> {
    let hold = Hold::read(&selection.node).await?;
    ensure!(
        !hold.local.is_superseded,
        "{SUPERSEDED}: only `conclave backup claim` ends this hold"
    );
    hold.local.check_not_reverted()?;
    let is_outdated = matches!(hold.store.identity().await?, DatabaseIdentity::Marked(row) if row.is_outdated);
    ensure!(
        !is_outdated,
        "the database went back in time: only `conclave database accept` ends this hold"
    );
    let ids = hold.select(selection, Action::Release).await?;
    let text = if selection.all {
        end(&hold.config, &hold.local).await?;
        let released = format!("released {} executions; this cluster is not held", ids.len());
        match hold.local.is_copy {
            true => format!("{released}\n{}", super::CLAIM_ADVICE),
            false => released,
        }
    } else {
        hold.store.held_executions_release(&operator(), &ids).await?;
        let rest = if hold.local.is_held() {
            "the rest of the work is still held"
        } else {
            "this cluster is not held"
        };
        format!("released {} executions; {rest}", ids.len())
    };
    let is_changed = selection.all && hold.local.is_held() || !ids.is_empty();
    let value = json!({"changed": is_changed, "released": ids, "held": hold.local.is_held() && !selection.all});
    selection.node.print_result(&value, &text);
    Ok(())
}

async fn cancel(selection: &Selection) -> Result<()> {
    let hold = Hold::read(&selection.node).await?;
    let ids = hold.select(selection, Action::Cancel).await?;
    if !hold.local.is_held() {
        let value = json!({"changed": false, "cancelled": [], "disabled_schedules": []});
        selection
            .node
            .print_result(&value, "this cluster is not held, so nothing was cancelled");
        return Ok(());
    }
    hold.store.held_executions_cancel(&operator(), &ids).await?;
    let mut schedules = Vec::new();
    if selection.all {
        hold.store.held_schedules_disable(&operator()).await?;
        schedules = hold.work.schedules;
    }
    let text = format!(
        "cancelled {} executions, and disabled {} schedules; this cluster is still held",
        ids.len(),
        schedules.len()
    );
    let is_changed = !ids.is_empty() || !schedules.is_empty();
    let value = json!({"changed": is_changed, "cancelled": ids, "disabled_schedules": schedules});
    selection.node.print_result(&value, &text);
    Ok(())
}

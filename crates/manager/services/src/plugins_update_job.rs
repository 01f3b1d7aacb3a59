//! Plugin updates: each deployment of a blueprint is updated, a few at a time, to the blueprint's plan with the new
//! plugin versions.
//!
//! No manager owns a plugin update. Every manager polls for the next action. If two managers take the same action
//! concurrently, the database accepts only one.

use std::sync::Arc;
use std::time::Duration;

use conclave_auth::{Permission, Principal};
use conclave_executor::{StartError, UpdateDeploymentRequest, authorize_on_behalf};
use conclave_model::{Deployment, List, StartUpdate};
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::{ActivePluginsUpdate, DeploymentPluginsState, PluginsUpdateTarget, TenantUser, WorkKind};
use conclave_types::{EventKind, EventRecord, ExecutionId, ExecutionStatus};
use uuid::Uuid;

use crate::{Result, Services, Session};

/// Interval for polling the database, because another manager may have run the last execution.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The limit for one round, which plans the updates of several deployments.
const MAX_ROUND_AGE: Duration = Duration::from_secs(600);
/// Maximum number of deployments that are updated concurrently.
const CONCURRENCY: usize = 5;

/// The next action for a plugin update.
#[derive(Debug, PartialEq, Eq)]
enum PluginsUpdateAction<'u> {
    /// Start updating these deployments.
    Begin(Vec<&'u PluginsUpdateTarget>),
    /// Cancel the executions of these deployments.
    Cancel(Vec<(&'u PluginsUpdateTarget, ExecutionId)>),
    /// Finish with this status, and with an error that lists the deployments that were not updated.
    End(ExecutionStatus, Option<String>),
}

fn next_action(update: &ActivePluginsUpdate) -> PluginsUpdateAction<'_> {
    let parts = update.deployments.iter();
    let running: Vec<_> = parts
        .clone()
        .filter_map(|(deployment, state)| match state {
            DeploymentPluginsState::Running(execution) => Some((deployment, *execution)),
            _ => None,
        })
        .collect();
    let is_cancelled = update.status.is_cancelling();
    let waiting = parts
        .clone()
        .filter(|(_, state)| *state == DeploymentPluginsState::Waiting);
    let waiting: Vec<_> = waiting.map(|(deployment, _)| deployment).collect();
    if is_cancelled && !running.is_empty() {
        return PluginsUpdateAction::Cancel(running);
    }
    let has_ended = waiting.is_empty() && running.is_empty();
    if !is_cancelled && !has_ended {
        let free_slots = CONCURRENCY.saturating_sub(running.len());
        return PluginsUpdateAction::Begin(waiting.into_iter().take(free_slots).collect());
    }
    let failed: Vec<String> = parts
        .filter_map(|(deployment, state)| match state {
            DeploymentPluginsState::Failed(reason) => Some(format!("{deployment}: {reason}")),
            DeploymentPluginsState::Waiting => Some(format!("{deployment}: the update was not started")),
            _ => None,
        })
        .collect();
    let count = failed.len();
    let all = update.deployments.len();
    let error = (count > 0).then(|| format!("{count} of {all} deployments were not updated:\n{}", failed.join("\n")));
    let status = match (is_cancelled, count) {
        (true, _) => ExecutionStatus::Cancelled,
        (false, 0) => ExecutionStatus::Terminated,
        (false, _) => ExecutionStatus::Failed,
    };
    PluginsUpdateAction::End(status, error)
}

struct PluginUpdates(Arc<Services>);

impl Work for PluginUpdates {
    async fn round(&mut self) -> RoundResult {
        self.0.plugins_updates_advance().await?;
        Ok(Round::Done)
    }

    async fn wake(&mut self) {
        self.0.executor.plugins_updates_woken().await;
    }
}

impl Services {
    pub fn start_plugins_update_job(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("updates of plugins")
            .every(POLL_INTERVAL)
            .max_age(MAX_ROUND_AGE)
            .quiet();
        tasks.spawn_job(job, PluginUpdates(self.clone()));
    }

    /// Takes the next action for every open plugin update.
    async fn plugins_updates_advance(self: &Arc<Self>) -> Result<()> {
        if !self.store.may_have_work(WorkKind::PluginUpdates).await {
            return Ok(());
        }
        for update in self.store.plugins_updates_active().await? {
            match next_action(&update) {
                PluginsUpdateAction::Begin(deployments) => {
                    for deployment in deployments {
                        self.start_deployment_update(&update, deployment).await?;
                    }
                }
                PluginsUpdateAction::Cancel(executions) => {
                    for (_, id) in executions {
                        // Any other error means that the execution is already ending or has ended.
                        if let Err(StartError::Store(error)) = self.executor.cancel(&update, id, "cancel").await {
                            return Err(error.into());
                        }
                    }
                }
                PluginsUpdateAction::End(status, error) => {
                    let summary = match status {
                        ExecutionStatus::Terminated => ("workflow_succeeded", "succeeded"),
                        ExecutionStatus::Cancelled => ("workflow_cancelled", "cancelled"),
                        _ => ("workflow_failed", "failed"),
                    };
                    let mut events: Vec<EventRecord> = update
                        .deployments
                        .iter()
                        .map(|part| self.deployment_result_event(&update, part))
                        .collect();
                    let end = format!("'update_plugin' workflow execution {}", summary.1);
                    events.push(self.plugins_event(update.execution, summary.0, end));
                    self.store
                        .plugins_update_end(&update, status, error.as_deref(), &events)
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn start_deployment_update(
        self: &Arc<Self>,
        update: &ActivePluginsUpdate,
        deployment: &PluginsUpdateTarget,
    ) -> Result<()> {
        let tenant = deployment.other_tenant.as_ref().unwrap_or(&update.reader.tenant);
        let request = UpdateDeploymentRequest {
            reader: TenantUser {
                tenant: tenant.clone(),
                user: update.reader.user.clone(),
            },
            deployment: deployment.id.clone(),
            // A plugin update does not install or uninstall any instance.
            parameters: StartUpdate {
                blueprint_id: Some(update.blueprint.clone()),
                skip_install: true,
                skip_uninstall: true,
                skip_reinstall: true,
                force: update.is_forced,
                auto_correct_types: update.auto_correct_types,
                ..StartUpdate::default()
            },
            plugins_update: Some(update.id),
            group: None,
        };
        match Box::pin(self.store_deployment_update(&request)).await {
            Ok(()) => Ok(()),
            Err(error) if error.is_transient() => Err(error),
            // The rejection has no effect if the reason is that another manager was faster.
            Err(error) => {
                if error.status >= 500 {
                    tracing::error!(%deployment, error = error.log_message(), "failed to plan an update of plugins");
                }
                let rejected = self
                    .store
                    .plugins_update_reject(update, tenant, &deployment.id, &error.message);
                Ok(rejected.await?)
            }
        }
    }

    /// Stores the update of one deployment with the present rights of the user who has requested the plugin update.
    async fn store_deployment_update(self: &Arc<Self>, request: &UpdateDeploymentRequest) -> Result<()> {
        let permission = Permission::PluginsUpdateCreate;
        let target = authorize_on_behalf(&self.store, &request.reader, permission, &request.deployment).await?;
        let session = Session {
            services: Arc::clone(self),
            principal: Principal::of_user(&self.store, &request.reader.user).await?,
            tenant: Some(request.reader.tenant.clone()),
            is_password_login: false,
            all_tenants: false,
            permission: Some(permission),
            affected: Default::default(),
            revealed: Default::default(),
            revision: 0,
            page_size: List::<()>::DEFAULT_SIZE,
        };
        let current: Deployment = session.read(&request.deployment).await?;
        let plan = self.executor.plan_update(request).await?;
        // A plugin's YAML file can declare labels, and the inputs from which a name or a schedule is derived.
        let side_effects = session.side_effects(request, &current, &plan).await?;
        let effect = conclave_model::UpdateEffect {
            changed_code: plan.preview.changed_code.clone(),
            ..conclave_model::UpdateEffect::default()
        };
        let review = conclave_store::UpdateReview {
            effect: Some(effect),
            ..conclave_store::UpdateReview::default()
        };
        self.executor
            .update_create(&target, request, plan, side_effects, review)
            .await?;
        Ok(())
    }

    fn deployment_result_event(
        &self,
        update: &ActivePluginsUpdate,
        (deployment, state): &(PluginsUpdateTarget, DeploymentPluginsState),
    ) -> EventRecord {
        let text = match state {
            DeploymentPluginsState::Updated => format!("Deployment {deployment} has the new plugins"),
            DeploymentPluginsState::Failed(reason) => format!("Deployment {deployment} was not updated: {reason}"),
            _ => format!("Deployment {deployment} was not updated"),
        };
        self.plugins_event(update.execution, "workflow_stage", text)
    }

    /// Builds an event for a plugin update's execution.
    pub(crate) fn plugins_event(&self, execution: ExecutionId, event_type: &str, message: String) -> EventRecord {
        let kind = EventKind::Event {
            event_type: event_type.into(),
        };
        EventRecord {
            message,
            manager_name: Some(self.executor.manager_name().to_owned()),
            ..EventRecord::new(Uuid::now_v7(), execution, kind, conclave_runtime::clock::now())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(status: ExecutionStatus, parts: &[DeploymentPluginsState]) -> ActivePluginsUpdate {
        let target = |at: usize| PluginsUpdateTarget {
            other_tenant: None,
            id: format!("d{at}").into(),
        };
        let parts = parts.iter().enumerate().map(|(at, state)| (target(at), state.clone()));
        ActivePluginsUpdate {
            id: Uuid::nil(),
            execution: ExecutionId(Uuid::nil()),
            status,
            reader: TenantUser {
                tenant: "t".into(),
                user: "u".into(),
            },
            creator: 0,
            blueprint: "b".into(),
            is_forced: false,
            auto_correct_types: false,
            deployments: parts.collect(),
        }
    }

    #[test]
    fn plugins_update_limits_concurrency_and_reports_failures() {
        use DeploymentPluginsState::{Failed, Running, Updated, Waiting};
        let started = ExecutionStatus::Started;
        let running = Running(ExecutionId(Uuid::nil()));
        let action =
            |status: ExecutionStatus, parts: &[DeploymentPluginsState]| match next_action(&update(status, parts)) {
                PluginsUpdateAction::Begin(all) => {
                    format!("Begin({:?})", Vec::from_iter(all.iter().map(|one| one.id.as_str())))
                }
                other => format!("{other:?}"),
            };
        let many = vec![Waiting; 9];
        assert_eq!(action(started, &many), r#"Begin(["d0", "d1", "d2", "d3", "d4"])"#);
        let busy = [vec![Updated, running.clone()], vec![Waiting; 9]].concat();
        assert_eq!(action(started, &busy), r#"Begin(["d2", "d3", "d4", "d5"])"#);
        assert_eq!(action(started, std::slice::from_ref(&running)), "Begin([])");
        assert_eq!(action(started, &[Updated, Updated]), "End(Terminated, None)");
        assert_eq!(action(started, &[]), "End(Terminated, None)");
        let failed = update(started, &[Updated, Failed("no".into())]);
        let expected = "1 of 2 deployments were not updated:\nd1: no".to_owned();
        assert_eq!(
            next_action(&failed),
            PluginsUpdateAction::End(ExecutionStatus::Failed, Some(expected))
        );
        assert!(action(ExecutionStatus::Cancelling, &busy).starts_with("Cancel("));
        assert!(action(ExecutionStatus::Cancelling, &[Updated, Waiting]).starts_with("End(Cancelled"));
    }
}

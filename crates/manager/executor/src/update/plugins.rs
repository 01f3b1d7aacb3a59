//! Updates of plugins: every deployment of a blueprint is updated to the plan that the blueprint has with the new versions, a few at a time.
//!
//! No manager owns one. Each looks at what there is to be done, and what two do at once the record takes once.

use conclave_runtime::Shutdown;
use conclave_store::{OpenPluginsUpdate, PartState, StoreError};
use conclave_types::{EventKind, EventRecord, ExecutionId, ExecutionStatus};
use serde_json::json;
use uuid::Uuid;

use super::{UpdateError, UpdateOrder};
use crate::error::StartError;
use crate::handle::Executor;
use crate::supervisor::POLL;

/// Deployments that are updated at the same time.
const TOGETHER: usize = 5;

/// What there is to be done next.
#[derive(Debug, PartialEq, Eq)]
enum Next<'u> {
    /// These deployments can begin.
    Begin(Vec<&'u str>),
    /// These executions are to end.
    Cancel(Vec<ExecutionId>),
    /// All have ended: the status, and what was not updated.
    End(ExecutionStatus, Option<String>),
}

fn next(update: &OpenPluginsUpdate) -> Next<'_> {
    let parts = update.parts.iter();
    let running: Vec<ExecutionId> = parts
        .clone()
        .filter_map(|(_, state)| match state {
            PartState::Running(execution) => Some(*execution),
            _ => None,
        })
        .collect();
    let is_cancelled = update.status.is_cancelling();
    let waiting = parts.clone().filter(|(_, state)| *state == PartState::Waiting);
    let waiting: Vec<&str> = waiting.map(|(deployment, _)| deployment.as_str()).collect();
    if is_cancelled && !running.is_empty() {
        return Next::Cancel(running);
    }
    let has_ended = waiting.is_empty() && running.is_empty();
    if !is_cancelled && !has_ended {
        let room = TOGETHER.saturating_sub(running.len());
        return Next::Begin(waiting.into_iter().take(room).collect());
    }
    let failed: Vec<String> = parts
        .filter_map(|(deployment, state)| match state {
            PartState::Failed(why) => Some(format!("{deployment}: {why}")),
            PartState::Waiting => Some(format!("{deployment}: the update was not started")),
            _ => None,
        })
        .collect();
    let (count, all) = (failed.len(), update.parts.len());
    let error = (count > 0).then(|| format!("{count} of {all} deployments were not updated:\n{}", failed.join("\n")));
    let status = match (is_cancelled, count) {
        (true, _) => ExecutionStatus::Cancelled,
        (false, 0) => ExecutionStatus::Terminated,
        (false, _) => ExecutionStatus::Failed,
    };
    Next::End(status, error)
}

impl Executor {
    /// Goes on with updates of plugins until the manager stops.
    pub(crate) async fn update_plugins(self, shutdown: Shutdown) {
        loop {
            if let Some(Err(error)) = shutdown.run_until(self.plugins_updates_advance()).await {
                tracing::debug!(%error, "failed to poll for plugin updates");
            }
            tokio::select! {
                () = shutdown.requested() => return,
                () = self.inner.plugins_news.notified() => {}
                () = tokio::time::sleep(POLL) => {}
            }
        }
    }

    /// Goes on with all updates of plugins, as far as there is something to be done now.
    async fn plugins_updates_advance(&self) -> Result<(), StoreError> {
        for update in self.store().plugins_updates_open().await? {
            match next(&update) {
                Next::Begin(deployments) => {
                    for deployment in deployments {
                        self.begin_part(&update, deployment).await?;
                    }
                }
                Next::Cancel(executions) => {
                    for id in executions {
                        // Any other refusal says that it is ending, or has ended.
                        if let Err(StartError::Store(error)) = self.cancel(&update.reader.tenant, id, "cancel").await {
                            return Err(error);
                        }
                    }
                }
                Next::End(status, error) => {
                    let how = match status {
                        ExecutionStatus::Terminated => ("workflow_succeeded", "succeeded"),
                        ExecutionStatus::Cancelled => ("workflow_cancelled", "cancelled"),
                        _ => ("workflow_failed", "failed"),
                    };
                    let mut events: Vec<EventRecord> =
                        update.parts.iter().map(|part| self.report(&update, part)).collect();
                    let end = format!("'update_plugin' workflow execution {}", how.1);
                    events.push(self.plugins_event(update.execution, how.0, end));
                    self.store()
                        .plugins_update_end(&update, status, error.as_deref(), &events)
                        .await?;
                }
            }
        }
        Ok(())
    }

    async fn begin_part(&self, update: &OpenPluginsUpdate, deployment: &str) -> Result<(), StoreError> {
        let order = UpdateOrder {
            reader: update.reader.clone(),
            creator: update.creator,
            deployment: deployment.to_owned(),
            // Nothing is installed or uninstalled for the sake of a plugin.
            parameters: json!({
                "plugins_update_id": update.id, "blueprint_id": update.blueprint, "inputs": {}, "skip_install": true,
                "skip_uninstall": true, "skip_reinstall": true, "force": update.is_forced,
                "auto_correct_types": update.auto_correct_types,
            }),
            group: None,
        };
        let begun = match self.update_foresee(&order).await {
            Ok(outlook) => self
                .update_create(&order, outlook, Default::default())
                .await
                .map_err(UpdateError::Store),
            Err(error) => Err(error),
        };
        match begun {
            // Another execution of the deployment is active, or another manager was faster: it is looked at again.
            Ok(_) | Err(UpdateError::Store(StoreError::Conflict(_))) => Ok(()),
            Err(UpdateError::Store(error @ (StoreError::Unavailable(_) | StoreError::UnknownOutcome))) => Err(error),
            Err(error) => {
                let (tenant, why) = (&update.reader.tenant, error.to_string());
                self.store()
                    .plugins_update_refuse(update.id, tenant, deployment, &why)
                    .await
            }
        }
    }

    fn report(&self, update: &OpenPluginsUpdate, (deployment, state): &(String, PartState)) -> EventRecord {
        let text = match state {
            PartState::Updated => format!("Deployment {deployment} has the new plugins"),
            PartState::Failed(why) => format!("Deployment {deployment} was not updated: {why}"),
            _ => format!("Deployment {deployment} was not updated"),
        };
        self.plugins_event(update.execution, "workflow_stage", text)
    }

    /// An event of an execution that updates plugins.
    pub fn plugins_event(&self, execution: ExecutionId, event_type: &str, message: String) -> EventRecord {
        let kind = EventKind::Event {
            event_type: event_type.into(),
        };
        EventRecord {
            message,
            manager_name: Some(self.inner.options.me.clone()),
            ..EventRecord::new(Uuid::now_v7(), execution, kind, conclave_runtime::clock::now())
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_store::Reader;

    use super::*;

    fn update(status: ExecutionStatus, parts: &[PartState]) -> OpenPluginsUpdate {
        let parts = parts
            .iter()
            .enumerate()
            .map(|(at, state)| (format!("d{at}"), state.clone()));
        OpenPluginsUpdate {
            id: Uuid::nil(),
            execution: ExecutionId(Uuid::nil()),
            status,
            reader: Reader {
                tenant: "t".into(),
                user: "u".into(),
            },
            creator: 0,
            blueprint: "b".into(),
            is_forced: false,
            auto_correct_types: false,
            parts: parts.collect(),
        }
    }

    #[test]
    fn a_few_deployments_at_a_time_and_a_report_in_the_end() {
        use PartState::{Failed, Running, Updated, Waiting};
        let (started, running) = (ExecutionStatus::Started, Running(ExecutionId(Uuid::nil())));
        let look = |status: ExecutionStatus, parts: &[PartState]| format!("{:?}", next(&update(status, parts)));
        let many = vec![Waiting; 9];
        assert_eq!(look(started, &many), r#"Begin(["d0", "d1", "d2", "d3", "d4"])"#);
        let busy = [vec![Updated, running.clone()], vec![Waiting; 9]].concat();
        assert_eq!(look(started, &busy), r#"Begin(["d2", "d3", "d4", "d5"])"#);
        assert_eq!(look(started, std::slice::from_ref(&running)), "Begin([])");
        assert_eq!(look(started, &[Updated, Updated]), "End(Terminated, None)");
        assert_eq!(look(started, &[]), "End(Terminated, None)");
        let failed = update(started, &[Updated, Failed("no".into())]);
        let said = "1 of 2 deployments were not updated:\nd1: no".to_owned();
        assert_eq!(next(&failed), Next::End(ExecutionStatus::Failed, Some(said)));
        assert!(look(ExecutionStatus::Cancelling, &busy).starts_with("Cancel("));
        assert!(look(ExecutionStatus::Cancelling, &[Updated, Waiting]).starts_with("End(Cancelled"));
    }
}

//! Handles requests from tasks that run in an agent or in any node's management worker. Every manager can serve them.

use bytes::Bytes;
use conclave_agent_protocol::{ManagerExitReport, TaskLogLine, TaskRequest};
use conclave_auth::secret_hash;
use conclave_operations::{OperationServices, Outcome, ServiceError, property_limit};
use conclave_store::{AgentRow, InstancePatch, RemoteTask, StoreError};
use conclave_types::EventRecord;
use conclave_types::Wagon;
use conclave_workdirs::WorkerRequestError;
use serde_json::{Value, json};

use crate::data::DataError;
use crate::handle::Executor;

impl Executor {
    /// Ends the leases that a killed manager has left unused, and lets its executions be taken over sooner.
    pub async fn serve_manager_exit(&self, report: &ManagerExitReport) -> Result<(), StoreError> {
        let store = self.store();
        let held: Vec<String> = report.tokens.iter().map(|token| secret_hash(token)).collect();
        let reply = json!(Outcome::Cancelled).to_string();
        store
            .leases_return(&report.node, &report.incarnation, &held, &reply)
            .await?;
        if !report.has_workflows {
            store.taskless_leases_return(&report.incarnation).await?;
        }
        Ok(())
    }

    /// Handles a request with which a management worker stores the files of the operation with this token hash.
    ///
    /// # Errors
    /// The error says whether the worker should retry.
    pub async fn serve_directories(&self, token_hash: String, body: Bytes) -> Result<Bytes, WorkerRequestError> {
        let options = &self.inner.options;
        let logs = options.logs.clone();
        options.workdirs.serve_worker(token_hash, logs, body).await
    }

    /// Handles a request from the agent that presented the task's token, or from a management worker if `agent` is
    /// `None`.
    ///
    /// # Errors
    /// Database errors are returned without a retry, because the agent retries with another manager.
    pub async fn serve_task(
        &self,
        agent: Option<&AgentRow>,
        task: &RemoteTask,
        token: &str,
        request: TaskRequest,
    ) -> Result<Bytes, DataError> {
        let store = self.store();
        let offer = &task.offer;
        let attempt = self.attempt_of(task, token).await?;
        let response = match request {
            TaskRequest::Take(incarnation) => match agent {
                Some(agent)
                    if store
                        .remote_task_take(&offer.token_hash, &offer.token_hash, &incarnation)
                        .await? =>
                {
                    match attempt.call_for(agent, token).await {
                        Err(error @ (DataError::Value(_) | DataError::Store(StoreError::ProviderUnavailable(_)))) => {
                            json!(self.reply(offer, &Outcome::Failed(error.into())).await?)
                        }
                        call => json!(call?),
                    }
                }
                // The response to the agent's first claim was lost. It will now neither run the task nor reply.
                Some(_) if task.taken_by.as_ref() == Some(&incarnation) => {
                    json!(self.reply(offer, &Outcome::Cancelled).await?)
                }
                _ => Value::Null,
            },
            TaskRequest::Lines(lines) => {
                let services = attempt.services();
                let records = lines.into_iter().map(|line| match agent {
                    // A host's clock may be wrong, and its lines belong between the start and the end of its task.
                    Some(agent) => EventRecord {
                        agent_name: Some(agent.name.clone()),
                        manager_name: None,
                        ..services.record(TaskLogLine { at: None, ..line })
                    },
                    None => EventRecord {
                        manager_name: Some(offer.worker.clone()),
                        ..services.record(line)
                    },
                });
                json!(self.inner.options.logs.store(records.collect()).await?)
            }
            TaskRequest::Resource(path, origin) => {
                attempt.data().await?;
                return attempt
                    .services()
                    .resource(&path, origin)
                    .await
                    .map_err(|error| match error {
                        ServiceError::NotFound(path) => StoreError::NotFound(path).into(),
                        other => StoreError::Illegal(other.to_string()).into(),
                    });
            }
            TaskRequest::Instances(ids) => json!(attempt.data().await?.instances_for_task(&ids, &attempt.task).await?),
            TaskRequest::Update(id, version, properties) => {
                let ends = attempt.task.relationship.as_ref();
                if id != attempt.task.instance && ends.is_none_or(|ends| id != ends.source && id != ends.target) {
                    return Err(StoreError::NotFound(id).into());
                }
                property_limit::check(&properties).map_err(|exceeded| StoreError::Illegal(exceeded.to_string()))?;
                let patch = InstancePatch {
                    version,
                    runtime_properties: Some(properties.into()),
                    ..InstancePatch::default()
                };
                json!(store.node_instance_update(&attempt.claim, &id.into(), &patch).await?)
            }
            TaskRequest::Wagons(package) => {
                let uploads = store.plugins_usable(&attempt.claim.tenant, Some(&package)).await?;
                uploads.into_iter().map(|row| json!(Wagon::from(row))).collect()
            }
            TaskRequest::Reply(outcome) => {
                // Python code sends its log lines through the REST API. They must be stored before the outcome.
                self.inner.options.logs.flush().await;
                json!(self.reply(offer, &outcome).await?)
            }
        };
        Ok(response.to_string().into())
    }
}

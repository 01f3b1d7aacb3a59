//! What any manager does for a task that runs on a host.

use bytes::Bytes;
use conclave_agent_protocol::Ask;
use conclave_operations::{OperationServices, Outcome, ServiceError};
use conclave_store::{AgentRow, InstancePatch, RemoteTask, StoreError};
use conclave_types::EventRecord;
use conclave_types::Wagon;
use serde_json::{Value, json};

use crate::data::DataError;
use crate::handle::Executor;

impl Executor {
    /// Answers the agent that has shown the token of one of its tasks.
    ///
    /// # Errors
    /// Those of the record, which is not waited for: the agent asks another manager.
    pub async fn serve_agent(
        &self,
        agent: &AgentRow,
        task: &RemoteTask,
        token: &str,
        ask: Ask,
    ) -> Result<Bytes, DataError> {
        let (store, offer) = (self.store(), &task.offer);
        let attempt = self.attempt_of(task, token).await?;
        let answer = match ask {
            Ask::Take(life)
                if !store
                    .remote_task_take(&offer.token_hash, &offer.token_hash, &life)
                    .await? =>
            {
                Value::Null
            }
            Ask::Take(_) => match attempt.call_for(agent, token).await {
                Err(fault @ DataError::Value(_)) => json!(self.reply(offer, &Outcome::Failed(fault.into())).await?),
                call => json!(call?),
            },
            Ask::Lines(lines) => {
                let services = attempt.services();
                // By this clock: a host's may be anywhere, and its lines belong between the start and the end of its task.
                let records = lines.iter().map(|line| EventRecord {
                    message_id: line.id,
                    agent_name: Some(agent.name.clone()),
                    manager_name: None,
                    ..services.line(line.level.as_deref(), &line.text)
                });
                json!(store.events_insert(&records.collect::<Vec<_>>()).await?)
            }
            Ask::Resource(path, origin) => {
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
            Ask::Instances(ids) => json!(attempt.data().await?.ends(&ids).await?),
            Ask::Update(id, version, properties) => {
                let ends = attempt.task.relationship.as_ref();
                if id != attempt.task.instance && ends.is_none_or(|ends| id != ends.source && id != ends.target) {
                    return Err(StoreError::NotFound(id).into());
                }
                let patch = InstancePatch {
                    version,
                    runtime_properties: Some(properties.into()),
                    ..InstancePatch::default()
                };
                json!(store.node_instance_update(&attempt.claim.tenant, &id, &patch).await?)
            }
            Ask::Wagons(package) => {
                let uploads = store.plugins_usable(&attempt.claim.tenant, Some(&package)).await?;
                uploads.into_iter().map(|row| json!(Wagon::from(row))).collect()
            }
            Ask::Reply(outcome) => {
                // The lines of Python code come by the REST API, and before the end.
                self.inner.options.logs.flush().await;
                json!(self.reply(offer, &outcome).await?)
            }
        };
        Ok(answer.to_string().into())
    }
}

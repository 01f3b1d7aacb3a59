//! Services that a running operation can call: logging, resource files and node instances.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use conclave_agent_protocol::TaskLogLine;
use conclave_events::EventSink;
use conclave_operations::{NodeWithInstance, OperationServices, Origin, ServiceError, property_limit};
use conclave_runtime::{Retry, clock};
use conclave_store::{
    ClaimedExecution, InstancePatch, Store, StoreError, StoredBlueprint, Transient, retry_on_unavailable,
};
use conclave_types::{EventKind, EventRecord, OperationId};
use conclave_workdirs::Workdirs;
use conclave_worker::LocalServices;
use conclave_workflow::OperationTask;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::data::{DataError, DeploymentData};
use crate::handle::Executor;

/// The manager's implementation of [`OperationServices`] for one operation or one workflow of a plugin.
pub(crate) struct ManagerOperationServices {
    store: Store,
    logs: EventSink,
    workdirs: Workdirs,
    /// Cached deployment data. It is already loaded if the operation's call was built from it.
    data: Arc<OnceCell<DeploymentData>>,
    claim: ClaimedExecution,
    id: OperationId,
    task: OperationTask,
    manager: String,
}

/// Returns `None` for an empty name. Workflow code does not run for any node instance.
fn non_empty(text: &str) -> Option<String> {
    Some(text).filter(|text| !text.is_empty()).map(str::to_owned)
}

impl ManagerOperationServices {
    pub(crate) fn new(
        executor: &Executor,
        claim: &ClaimedExecution,
        id: OperationId,
        task: &OperationTask,
        data: Arc<OnceCell<DeploymentData>>,
    ) -> Self {
        let options = &executor.inner.options;
        Self {
            store: options.store.clone(),
            logs: options.logs.clone(),
            workdirs: options.workdirs.clone(),
            data,
            claim: claim.clone(),
            id,
            task: task.clone(),
            manager: options.manager_name.clone(),
        }
    }

    async fn read_first_existing(&self, paths: Vec<String>) -> Result<Option<Bytes>, ServiceError> {
        for path in paths {
            let content = self.workdirs.tree().read(&path).await;
            if let Some(content) = content.map_err(|error| ServiceError::Failed(error.to_string()))? {
                return Ok(Some(content));
            }
        }
        Ok(None)
    }

    /// Builds a log line for the operation, or an event if there is no `level`.
    pub(crate) fn line(&self, level: Option<&str>, text: &str) -> EventRecord {
        self.record(TaskLogLine {
            id: Uuid::now_v7(),
            level: level.map(str::to_owned),
            text: text.to_owned(),
            at: None,
        })
    }

    /// Converts a line that a worker sent.
    pub(crate) fn record(&self, line: TaskLogLine) -> EventRecord {
        let kind = match line.level {
            Some(level) => EventKind::Log {
                logger: format!("ctx.{}", self.id),
                level,
            },
            None => EventKind::Event {
                event_type: "plugin_event".into(),
            },
        };
        let side = self.task.relationship.as_ref();
        EventRecord {
            message: line.text,
            operation: non_empty(&self.task.operation),
            node_name: non_empty(&self.task.node),
            node_instance_id: non_empty(&self.task.instance),
            source_id: side.map(|side| side.source.clone()),
            target_id: side.map(|side| side.target.clone()),
            manager_name: Some(self.manager.clone()),
            ..EventRecord::new(line.id, self.claim.id, kind, line.at.unwrap_or_else(clock::now))
        }
    }
}

fn to_service_error(error: DataError) -> ServiceError {
    ServiceError::Failed(error.to_string())
}

/// Returns the paths at which a file may be stored: in the deployment's directory, in the blueprint's directory, or
/// next to the main blueprint file.
fn candidate_paths(claim: &ClaimedExecution, blueprint: &StoredBlueprint, path: &str, origin: Origin) -> Vec<String> {
    // Cloudify requests a file by URL, in which `./` and repeated slashes have no effect.
    let path = Vec::from_iter(path.split('/').filter(|part| !["", "."].contains(part))).join("/");
    let mut candidate_paths = Vec::new();
    if origin != Origin::Blueprint {
        candidate_paths.push(format!("deployments/{}/{}/{path}", claim.tenant, claim.deployment));
    }
    if origin != Origin::Deployment {
        let dir = format!("blueprints/{}/{}", blueprint.tenant, blueprint.id);
        candidate_paths.push(format!("{dir}/{path}"));
        if let Some((main_file_dir, _)) = blueprint.main_file_name.rsplit_once('/') {
            candidate_paths.push(format!("{dir}/{main_file_dir}/{path}"));
        }
    }
    candidate_paths
}

#[async_trait::async_trait]
impl LocalServices for ManagerOperationServices {
    async fn queue_lines(&self, lines: Vec<TaskLogLine>) -> u64 {
        for line in lines {
            self.logs.send(self.record(line)).await;
        }
        self.logs.queued()
    }

    fn stored_position(&self) -> u64 {
        self.logs.status().recorded
    }

    fn has_current_lease(&self) -> bool {
        self.workdirs.has_current_leases()
    }
}

#[async_trait::async_trait]
impl OperationServices for ManagerOperationServices {
    async fn log(&self, level: &str, text: &str) {
        self.logs.send(self.line(Some(level), text)).await;
    }

    async fn event(&self, text: &str) {
        self.logs.send(self.line(None, text)).await;
    }

    async fn resource(&self, path: &str, origin: Origin) -> Result<Bytes, ServiceError> {
        if origin == Origin::Script {
            return match self.resource(path, Origin::Blueprint).await {
                Err(ServiceError::NotFound(_)) => self.resource(path, Origin::Deployment).await,
                found_or_failed => found_or_failed,
            };
        }
        if origin != Origin::Blueprint {
            self.workdirs
                .sync_resources(&self.claim.tenant, &self.claim.deployment)
                .await;
        }
        // Before the first operation has loaded the deployment data, only the claim's blueprint ID is known.
        let claimed = StoredBlueprint {
            tenant: self.claim.tenant.clone(),
            id: self.claim.blueprint.clone(),
            main_file_name: String::new(),
        };
        let blueprint = self.data.get().map_or(&claimed, DeploymentData::blueprint);
        if let Some(found) = self
            .read_first_existing(candidate_paths(&self.claim, blueprint, path, origin))
            .await?
        {
            return Ok(found);
        }
        // Files of an imported blueprint, and of namespaced imports, have the namespace as a prefix of their name.
        if let Some((namespace, path)) = path.rsplit_once("--") {
            let imported = retry_on_unavailable(|| self.store.blueprint_imported(blueprint, namespace));
            let imported = imported.await.map_err(|error| to_service_error(error.into()))?;
            let paths = candidate_paths(&self.claim, imported.as_ref().unwrap_or(blueprint), path, origin);
            if let Some(found) = self.read_first_existing(paths).await? {
                return Ok(found);
            }
        }
        // Nodes that an update removes may need files that only the previous blueprint has.
        if let Some(previous) = &self.claim.former_blueprint {
            let previous = StoredBlueprint {
                tenant: self.claim.tenant.clone(),
                id: previous.clone(),
                main_file_name: String::new(),
            };
            if let Some(found) = self
                .read_first_existing(candidate_paths(&self.claim, &previous, path, origin))
                .await?
            {
                return Ok(found);
            }
        }
        Err(ServiceError::NotFound(path.to_owned()))
    }

    async fn instances(&self, ids: &[String]) -> Result<Vec<NodeWithInstance>, ServiceError> {
        match self.data.get() {
            Some(data) => retry_on_unavailable(|| data.instances_for_task(ids, &self.task))
                .await
                .map_err(to_service_error),
            None => Ok(Vec::new()),
        }
    }

    async fn update_instance(
        &self,
        id: &str,
        version: i32,
        properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError> {
        property_limit::check(properties).map_err(|exceeded| ServiceError::Failed(exceeded.to_string()))?;
        let patch = InstancePatch {
            version,
            runtime_properties: Some(Value::Object(properties.clone())),
            ..InstancePatch::default()
        };
        let instance = id.into();
        let unknown_outcomes = AtomicI32::new(0);
        let update = || {
            let earlier_calls = unknown_outcomes.load(Ordering::Relaxed);
            self.store
                .node_instance_update_retry(&self.claim, &instance, &patch, earlier_calls)
        };
        let is_retryable = |error: &StoreError| {
            if matches!(error, StoreError::UnknownOutcome) {
                unknown_outcomes.fetch_add(1, Ordering::Relaxed);
            }
            error.is_transient()
        };
        let retry = Retry::with_backoff(Duration::from_millis(50), Duration::from_secs(1));
        retry.run(update, is_retryable).await.map_err(|error| match error {
            StoreError::NotFound(missing) => ServiceError::NotFound(missing),
            StoreError::Conflict(_) => ServiceError::Conflict(id.to_owned()),
            other => ServiceError::Failed(other.to_string()),
        })
    }
}

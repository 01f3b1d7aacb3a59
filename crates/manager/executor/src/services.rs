//! What a running operation may ask for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_events::EventOutlet;
use conclave_operations::{End, OperationServices, Origin, ServiceError};
use conclave_runtime::{Backoff, clock};
use conclave_store::{ClaimedExecution, InstancePatch, Store, StoreError, StoredBlueprint};
use conclave_types::{EventKind, EventRecord, OperationId};
use conclave_workdirs::Workdirs;
use conclave_workflow::OperationTask;
use serde_json::{Map, Value};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::data::{DataError, DeploymentData};
use crate::handle::Executor;
use crate::outside::Resources;

pub(crate) struct Services {
    store: Store,
    logs: EventOutlet,
    resources: Arc<dyn Resources>,
    workdirs: Workdirs,
    /// Of the deployment; read by now where an operation's call was made from it.
    data: Arc<OnceCell<DeploymentData>>,
    claim: ClaimedExecution,
    id: OperationId,
    task: OperationTask,
    manager: String,
}

/// An empty name is none: the code of a workflow runs for no instance.
fn name(text: &str) -> Option<String> {
    Some(text).filter(|text| !text.is_empty()).map(str::to_owned)
}

impl Services {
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
            resources: Arc::clone(&options.resources),
            workdirs: options.workdirs.clone(),
            data,
            claim: claim.clone(),
            id,
            task: task.clone(),
            manager: options.me.clone(),
        }
    }

    async fn first_of(&self, places: Vec<String>) -> Result<Option<Bytes>, ServiceError> {
        for place in places {
            match self.resources.read(&place).await {
                Ok(content) => return Ok(Some(content)),
                Err(ServiceError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// A log line of the operation; without a level, an event.
    pub(crate) fn line(&self, level: Option<&str>, text: &str) -> EventRecord {
        let kind = match level {
            Some(level) => EventKind::Log {
                logger: format!("ctx.{}", self.id),
                level: level.to_owned(),
            },
            None => EventKind::Event {
                event_type: "plugin_event".into(),
            },
        };
        let ends = self.task.relationship.as_ref();
        EventRecord {
            message: text.to_owned(),
            operation: name(&self.task.operation),
            node_name: name(&self.task.node),
            node_instance_id: name(&self.task.instance),
            source_id: ends.map(|ends| ends.source.clone()),
            target_id: ends.map(|ends| ends.target.clone()),
            manager_name: Some(self.manager.clone()),
            ..EventRecord::new(Uuid::now_v7(), self.claim.id, kind, clock::now())
        }
    }
}

/// Does what reads the record, again and again while the database is away: its failover costs no attempt.
pub(crate) async fn patiently<T, F>(work: impl Fn() -> F) -> Result<T, DataError>
where
    F: Future<Output = Result<T, DataError>>,
{
    let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
    loop {
        match work().await {
            Err(DataError::Store(StoreError::Unavailable(_) | StoreError::UnknownOutcome)) => {}
            other => return other,
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn unread(error: DataError) -> ServiceError {
    ServiceError::Failed(error.to_string())
}

/// Where a file may lie: among those of the deployment, in the blueprint's folder, or beside the file that was parsed.
fn places(claim: &ClaimedExecution, blueprint: &StoredBlueprint, path: &str, origin: Origin) -> Vec<String> {
    let mut places = Vec::new();
    if origin != Origin::Blueprint {
        places.push(format!("deployments/{}/{}/{path}", claim.tenant, claim.deployment));
    }
    if origin != Origin::Deployment {
        let folder = format!("blueprints/{}/{}", blueprint.tenant, blueprint.id);
        places.push(format!("{folder}/{path}"));
        if let Some((beside, _)) = blueprint.main_file_name.rsplit_once('/') {
            places.push(format!("{folder}/{beside}/{path}"));
        }
    }
    places
}

#[async_trait::async_trait]
impl OperationServices for Services {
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
        // What is run before the first operation knows no more than this.
        let claimed = StoredBlueprint {
            tenant: self.claim.tenant.clone(),
            id: self.claim.blueprint.clone(),
            main_file_name: String::new(),
        };
        let blueprint = self.data.get().map_or(&claimed, DeploymentData::blueprint);
        if let Some(found) = self.first_of(places(&self.claim, blueprint, path, origin)).await? {
            return Ok(found);
        }
        // Files of an imported blueprint, and of parts that are in a name space, carry it in their names.
        if let Some((namespace, path)) = path.rsplit_once("--") {
            let imported = patiently(|| async { Ok(self.store.blueprint_imported(blueprint, namespace).await?) });
            let imported = imported.await.map_err(unread)?;
            let places = places(&self.claim, imported.as_ref().unwrap_or(blueprint), path, origin);
            if let Some(found) = self.first_of(places).await? {
                return Ok(found);
            }
        }
        // What an update takes away may have files that the new blueprint has no more.
        if let Some(former) = &self.claim.former_blueprint {
            let former = StoredBlueprint {
                tenant: self.claim.tenant.clone(),
                id: former.clone(),
                main_file_name: String::new(),
            };
            if let Some(found) = self.first_of(places(&self.claim, &former, path, origin)).await? {
                return Ok(found);
            }
        }
        Err(ServiceError::NotFound(path.to_owned()))
    }

    async fn instances(&self, ids: &[String]) -> Result<Vec<End>, ServiceError> {
        match self.data.get() {
            Some(data) => patiently(|| data.ends(ids)).await.map_err(unread),
            None => Ok(Vec::new()),
        }
    }

    async fn update_instance(
        &self,
        id: &str,
        version: i32,
        properties: &Map<String, Value>,
    ) -> Result<i32, ServiceError> {
        let patch = InstancePatch {
            version,
            runtime_properties: Some(Value::Object(properties.clone())),
            ..InstancePatch::default()
        };
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        let mut attempted = false;
        loop {
            match self.store.node_instance_update(&self.claim.tenant, id, &patch).await {
                Ok(version) => return Ok(version),
                Err(StoreError::NotFound(what)) => return Err(ServiceError::NotFound(what)),
                // Our own write, whose answer was lost, has made the version greater.
                Err(StoreError::Conflict(_)) if attempted => return Ok(version + 1),
                Err(StoreError::Conflict(_)) => return Err(ServiceError::Conflict(id.to_owned())),
                Err(StoreError::UnknownOutcome) => attempted = true,
                Err(StoreError::Unavailable(_)) => {}
                Err(other) => return Err(ServiceError::Failed(other.to_string())),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

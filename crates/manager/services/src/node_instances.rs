//! Reads and changes node instances, and their number.

use conclave_executor::property_limit::{self, LimitExceeded};
use conclave_model::{
    ErrorCode, Evaluation, Force, Modification, ModificationId, NodeInstance, NodeInstanceId, StartModification,
    UpdateNodeInstance,
};
use conclave_store::{InstancePatch, MaskSubject, StoreError, retry_on_unavailable};
use serde_json::Value;

use crate::{Error, Result, Session};

fn mask_subject(instance: &NodeInstance) -> MaskSubject {
    MaskSubject::Deployment(instance.owner.tenant_name.clone(), instance.deployment_id.clone())
}

fn limit_error(exceeded: LimitExceeded) -> Error {
    let error = Error::bad_request(exceeded.to_string());
    match exceeded {
        LimitExceeded::Size => error.with_status(413),
        LimitExceeded::Depth => error,
    }
}

impl Session {
    pub async fn node_instance_get(&self, id: NodeInstanceId, options: Evaluation) -> Result<NodeInstance> {
        let mut instance: NodeInstance = self.get(id).await?;
        self.node_instances_evaluate(std::slice::from_mut(&mut instance), &options)
            .await?;
        Ok(instance)
    }

    pub async fn node_instance_update(
        &self,
        id: NodeInstanceId,
        options: Force,
        request: UpdateNodeInstance,
    ) -> Result<NodeInstance> {
        let mut patch = InstancePatch {
            version: request.version,
            state: request.state,
            runtime_properties: request.runtime_properties.map(Into::into),
            system_properties: request.system_properties.map(Into::into),
            force: options.force,
        };
        let target = self.modifiable(&id).await?;
        if patch.state.is_some() && self.principal.execution.is_none() {
            self.reject_unapproved_state(&id, patch.state.as_deref()).await?;
        }
        let has_properties = patch.runtime_properties.is_some() || patch.system_properties.is_some();
        if has_properties && !self.principal.sees_all_secrets(target.tenant()) {
            self.restore_masked(&id, &mut patch).await?;
        }
        if let Some(Value::Object(properties)) = &patch.runtime_properties {
            property_limit::check(properties).map_err(limit_error)?;
        }
        self.store.node_instance_update(&target, &id, &patch).await?;
        // The update is committed, so the read is retried. A 503 at this point would make the client repeat the update.
        let read = retry_on_unavailable(|| self.read_updated(&id, &patch));
        let read = tokio::time::timeout(self.store.timeout(), read).await;
        Ok(read.unwrap_or(Err(StoreError::UnknownOutcome))?)
    }

    /// Returns an instance after an update, which may have carried secrets from the caller's deployment to it.
    async fn read_updated(&self, id: &NodeInstanceId, patch: &InstancePatch) -> Result<NodeInstance, StoreError> {
        let instance: NodeInstance = self.store.get(&self.scope(), id).await?;
        if let Some((execution, _)) = &self.principal.execution {
            for written in patch.runtime_properties.iter().chain(&patch.system_properties) {
                self.secret_recorder()
                    .record_sent(*execution, &mask_subject(&instance), written)
                    .await?;
            }
        }
        Ok(instance)
    }

    /// Replaces the masks that the caller writes back with their secrets.
    async fn restore_masked(&self, id: &NodeInstanceId, patch: &mut InstancePatch) -> Result<()> {
        let instance: NodeInstance = self.read(id).await?;
        let mask = self.property_masks().load(&mask_subject(&instance)).await?;
        for (field, written, stored) in [
            (
                "runtime_properties",
                &mut patch.runtime_properties,
                &instance.runtime_properties,
            ),
            (
                "system_properties",
                &mut patch.system_properties,
                &instance.system_properties,
            ),
        ] {
            if written.as_mut().is_some_and(|written| !mask.restore(written, stored)) {
                return Err(Error::bad_request(format!(
                    "{field}: moving or editing a value with a masked secret would destroy the secret"
                )));
            }
        }
        let written = patch.runtime_properties.iter().filter_map(Value::as_object).flatten();
        let changed = written.filter(|(name, value)| instance.runtime_properties.get(*name) != Some(*value));
        self.authorize_string_functions("runtime_properties", changed)
    }

    /// Starts a modification for the workflow of a plugin. Built-in workflows call the executor directly.
    pub async fn modification_start(&self, request: StartModification) -> Result<Modification> {
        let deployment = self.modifiable(&request.deployment_id).await?;
        let nodes = request.nodes.into();
        let context = request.context.into();
        self.record_sent_secrets(deployment.id(), &context).await?;
        let id = self.executor.modification_create(&deployment, nodes, context).await;
        let id = id.map_err(|error| Error::from(error).conflict_as(ErrorCode::ExistingStartedModification))?;
        self.modification_get(ModificationId(id)).await
    }

    pub async fn modification_get(&self, id: ModificationId) -> Result<Modification> {
        self.get(id).await
    }

    /// Finishes a modification, or rolls it back.
    pub async fn modification_end(&self, is_finished: bool, id: ModificationId) -> Result<Modification> {
        let modification: Modification = self.read(&id.to_string()).await?;
        let deployment = self.modifiable(&modification.deployment_id).await?;
        let ended = self.store.modification_end_by_id(&deployment, id.0, is_finished).await;
        ended.map_err(|error| Error::from(error).conflict_as(ErrorCode::ModificationEnded))?;
        self.modification_get(id).await
    }
}

//! Reads and changes node instances, and their number.

use conclave_model::{
    ErrorCode, Evaluation, Force, Modification, ModificationId, NodeInstance, NodeInstanceId, StartModification,
    UpdateNodeInstance,
};
use conclave_store::{InstancePatch, StoreError, retry_on_unavailable};

use crate::{Error, Result, Session};

impl Session {
    pub async fn node_instance_get(&self, id: NodeInstanceId, options: Evaluation) -> Result<NodeInstance> {
        let mut instance = self.masked(self.get(id).await?).await?;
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
        let mask = self.property_mask(target.tenant()).await?;
        if let Some(written) = patch
            .runtime_properties
            .as_mut()
            .filter(|_| self.principal.execution.is_none())
        {
            let stored: NodeInstance = self.read(&id).await?;
            if !mask.restore(written, &stored.runtime_properties) {
                return Err(Error::bad_request(
                    "runtime_properties: moving or editing a value with a masked secret would destroy the secret",
                ));
            }
        }
        self.store.node_instance_update(&target, &id, &patch).await?;
        // The update is committed, so the read is retried. A 503 at this point would make the client repeat the update.
        let scope = self.scope();
        let read = retry_on_unavailable(|| self.store.get(&scope, &id));
        let read = tokio::time::timeout(self.store.timeout(), read).await;
        let mut instance: NodeInstance = read.unwrap_or(Err(StoreError::UnknownOutcome))?;
        mask.apply(&mut instance.runtime_properties);
        Ok(instance)
    }

    /// Starts a modification for the workflow of a plugin. Built-in workflows call the executor directly.
    pub async fn modification_start(&self, request: StartModification) -> Result<Modification> {
        let deployment = self.modifiable(&request.deployment_id).await?;
        let nodes = request.nodes.into();
        let context = request.context.into();
        let id = self.executor.modification_create(&deployment, nodes, context).await;
        let id = id.map_err(|error| Error::from(error).conflict_as(ErrorCode::ExistingStartedModification))?;
        self.modification_get(ModificationId(id)).await
    }

    pub async fn modification_get(&self, id: ModificationId) -> Result<Modification> {
        self.masked(self.get(id).await?).await
    }

    /// Finishes a modification, or rolls it back.
    pub async fn modification_end(&self, is_finished: bool, id: ModificationId) -> Result<Modification> {
        let modification: Modification = self.get(id).await?;
        let deployment = self.modifiable(&modification.deployment_id).await?;
        let ended = self.store.modification_end_by_id(&deployment, id.0, is_finished).await;
        ended.map_err(|error| Error::from(error).conflict_as(ErrorCode::ModificationEnded))?;
        self.modification_get(id).await
    }
}

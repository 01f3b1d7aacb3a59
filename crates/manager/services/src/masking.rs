//! Masks the secrets in the objects that operations write to (docs/security/secrets.md#masking).

use std::collections::HashMap;

use conclave_executor::{ExecutionGroupRequest, PropertyMasks, SecretRecorder, has_confidential_values};
use conclave_model::{
    ChangeEvent, DeploymentId, Execution, ExecutionId, Modification, NodeInstance, Operation, TenantName,
};
use conclave_store::{JsonText, MaskSubject, StoreError, View};
use serde::Serialize;
use serde_json::Value;

use crate::{Result, Session};

/// An object with values that operations have produced, and that are stored unmasked.
pub trait HasOperationOutput: View {
    /// The fields that contain [`Self::output`]. A response without them needs no mask.
    const OUTPUT_FIELDS: &'static [&'static str];

    fn tenant(&self) -> &TenantName;

    fn subject(&self) -> MaskSubject;

    fn output(&mut self) -> Vec<&mut Value>;
}

impl HasOperationOutput for NodeInstance {
    const OUTPUT_FIELDS: &'static [&'static str] = &["runtime_properties", "system_properties"];

    fn tenant(&self) -> &TenantName {
        &self.owner.tenant_name
    }

    fn subject(&self) -> MaskSubject {
        MaskSubject::Deployment(self.tenant().clone(), self.deployment_id.clone())
    }

    fn output(&mut self) -> Vec<&mut Value> {
        vec![&mut self.runtime_properties, &mut self.system_properties]
    }
}

impl HasOperationOutput for Modification {
    const OUTPUT_FIELDS: &'static [&'static str] = &["node_instances", "context"];

    fn tenant(&self) -> &TenantName {
        &self.owner.tenant_name
    }

    fn subject(&self) -> MaskSubject {
        MaskSubject::Deployment(self.tenant().clone(), self.deployment_id.clone())
    }

    fn output(&mut self) -> Vec<&mut Value> {
        vec![&mut self.node_instances, &mut self.context]
    }
}

impl HasOperationOutput for Operation {
    const OUTPUT_FIELDS: &'static [&'static str] = &["parameters"];

    fn tenant(&self) -> &TenantName {
        &self.tenant_name
    }

    fn subject(&self) -> MaskSubject {
        MaskSubject::Graph(self.tasks_graph_id)
    }

    /// The other parameters are the names and IDs that the manager and the library need to run the task.
    fn output(&mut self) -> Vec<&mut Value> {
        let parameters = self.parameters.as_object_mut().into_iter().flatten();
        let arguments =
            parameters.filter(|(name, _)| ["task_kwargs", "info", "inputs", "milestones"].contains(&name.as_str()));
        arguments.map(|(_, value)| value).collect()
    }
}

/// The fields that [`Session::mask_listed_parameters`] needs beside `parameters`.
pub const PARAMETER_MASK_FIELDS: &[&str] = &["id", "tenant_name"];

#[derive(serde::Deserialize)]
struct ExecutionParameters {
    id: ExecutionId,
    tenant_name: TenantName,
    parameters: Value,
}

impl Session {
    pub(crate) fn property_masks(&self) -> PropertyMasks<'_> {
        PropertyMasks::new(&self.store, &self.secrets, Some(&self.principal))
    }

    pub(crate) fn secret_recorder(&self) -> SecretRecorder<'_> {
        SecretRecorder::new(&self.store, &self.secrets)
    }

    /// Masks what the caller may not see in these objects. The tenant's executions see everything, so the secrets join
    /// the mask of their own deployment instead.
    pub async fn mask_output<T: HasOperationOutput>(&self, objects: &mut [T]) -> Result<(), StoreError> {
        let mut to_mask: HashMap<MaskSubject, Vec<&mut Value>> = HashMap::new();
        let mut revealed: HashMap<MaskSubject, Vec<&Value>> = HashMap::new();
        for object in objects {
            let subject = object.subject();
            if !self.principal.sees_all_secrets(object.tenant()) {
                to_mask.entry(subject).or_default().extend(object.output());
            } else if matches!(subject, MaskSubject::Deployment(..)) {
                let output = object.output().into_iter().map(|value| &*value);
                revealed.entry(subject).or_default().extend(output);
            }
        }
        if let Some((execution, _)) = &self.principal.execution {
            let revealed = Vec::from_iter(revealed);
            self.secret_recorder().record_received(*execution, revealed).await?;
        }
        self.property_masks().apply(to_mask).await
    }

    /// Masks the objects in events of the change stream.
    pub async fn mask_changes<T: HasOperationOutput + Serialize>(
        &self,
        changes: &mut [(i64, ChangeEvent)],
    ) -> Result<()> {
        let mut slots = Vec::new();
        let mut objects: Vec<T> = Vec::new();
        for (_, change) in changes {
            if let Some(slot) = &mut change.object {
                objects.push(serde_json::from_value(slot.take())?);
                slots.push(slot);
            }
        }
        self.mask_output(&mut objects).await?;
        for (slot, object) in slots.into_iter().zip(objects) {
            *slot = serde_json::to_value(object)?;
        }
        Ok(())
    }

    /// Masks the parameters of executions, which another execution may have computed from secrets.
    pub(crate) async fn mask_parameters(&self, executions: Vec<(ExecutionId, &TenantName, &mut Value)>) -> Result<()> {
        let mut to_mask = HashMap::new();
        for (id, tenant, parameters) in executions {
            if !self.principal.sees_all_secrets(tenant) && has_confidential_values(parameters) {
                let values: &mut Vec<_> = to_mask.entry(MaskSubject::Execution(id)).or_default();
                values.push(parameters);
            }
        }
        Ok(self.property_masks().apply(to_mask).await?)
    }

    /// Returns an execution with masked parameters.
    pub(crate) async fn execution_masked(&self, id: ExecutionId) -> Result<Execution> {
        let mut execution: Execution = self.get(id).await?;
        let parameters = (id, &execution.owner.tenant_name, &mut execution.parameters);
        self.mask_parameters(vec![parameters]).await?;
        Ok(execution)
    }

    /// Masks the parameters of listed executions, which must have the [`PARAMETER_MASK_FIELDS`]. An execution without
    /// a secret stays unparsed.
    pub async fn mask_listed_parameters(&self, executions: &mut [JsonText]) -> Result<()> {
        if self.principal.is_sys_admin() {
            return Ok(());
        }
        let mut stored: Vec<ExecutionParameters> = Vec::new();
        for JsonText(text) in &*executions {
            stored.push(serde_json::from_str(text)?);
        }
        let mut masked = Vec::from_iter(stored.iter().map(|execution| execution.parameters.clone()));
        let pairs = stored.iter().zip(&mut masked);
        let parameters = pairs.map(|(execution, parameters)| (execution.id, &execution.tenant_name, parameters));
        self.mask_parameters(parameters.collect()).await?;
        for (index, parameters) in masked.into_iter().enumerate() {
            if parameters != stored[index].parameters {
                let mut object: Value = serde_json::from_str(&executions[index].0)?;
                object["parameters"] = parameters;
                executions[index] = JsonText(object.to_string());
            }
        }
        Ok(())
    }

    /// Masks the parameters of the executions in events of the change stream.
    pub async fn mask_execution_changes(&self, changes: &mut [(i64, ChangeEvent)]) -> Result<()> {
        let objects = Vec::from_iter(changes.iter_mut().filter_map(|(_, change)| change.object.as_mut()));
        let mut texts = Vec::from_iter(objects.iter().map(|object| JsonText(object.to_string())));
        self.mask_listed_parameters(&mut texts).await?;
        for (object, JsonText(text)) in objects.into_iter().zip(texts) {
            *object = serde_json::from_str(&text)?;
        }
        Ok(())
    }

    /// Like [`Self::get`], for an object that needs a mask.
    pub async fn get_masked<T: HasOperationOutput>(&self, id: T::Id) -> Result<T> {
        let id = id.to_string();
        let mut object: T = self.read(&id).await?;
        self.mask_output(std::slice::from_mut(&mut object)).await?;
        Ok(object)
    }

    /// Like [`Self::record_sent_secrets`], for the parameters of an execution group.
    pub(crate) async fn record_secrets_sent_to_group(&self, request: &ExecutionGroupRequest) -> Result<()> {
        if self.principal.execution.is_some() {
            for deployment in self.executor.group_deployments(request).await? {
                let values: Value = request.parameters_of(&deployment).into_values().collect();
                self.record_sent_secrets(&deployment, &values).await?;
            }
        }
        Ok(())
    }

    /// If the caller is an execution, adds the secrets that it passes in `value` to the mask of another deployment.
    pub(crate) async fn record_sent_secrets(&self, receiver: &DeploymentId, value: &Value) -> Result<()> {
        if let Some((execution, tenant)) = &self.principal.execution {
            let receiver = MaskSubject::Deployment(tenant.clone(), receiver.clone());
            self.secret_recorder().record_sent(*execution, &receiver, value).await?;
        }
        Ok(())
    }
}

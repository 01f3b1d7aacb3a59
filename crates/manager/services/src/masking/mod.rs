//! Masks the secrets in a deployment's objects for their reader, and passes their protection on to other deployments.

mod exemptions;
mod object_mask;
mod public_fields;
mod string_functions;

use std::collections::HashMap;

use conclave_blueprint::functions::MASK;
use conclave_executor::{ExecutionGroupRequest, PropertyMasks, SecretRecorder};
use conclave_model::DeploymentId;
use conclave_store::{JsonText, MaskSubject, StoreError};
use conclave_types::ExecutionId;
use serde_json::Value;

pub use self::object_mask::ObjectMask;
use crate::{Error, Result, Session};

/// Other tasks get the thread after each object of this size.
const LARGE_OBJECT_BYTES: usize = 16 << 10;

/// The positions of objects in a page, by the owner of their mask.
type Groups = HashMap<MaskSubject, Vec<usize>>;

fn malformed(error: serde_json::Error) -> StoreError {
    StoreError::Internal(format!("failed to mask an object: {error}"))
}

impl Session {
    pub(crate) fn property_masks(&self) -> PropertyMasks<'_> {
        PropertyMasks::new(&self.store, &self.secrets, Some(&self.principal))
    }

    pub(crate) fn secret_recorder(&self) -> SecretRecorder<'_> {
        SecretRecorder::new(&self.store, &self.secrets)
    }

    /// Returns whether [`Self::mask_objects`] has anything to do for this caller.
    pub fn needs_masks(&self) -> bool {
        !self.principal.is_sys_admin() || self.principal.execution.is_some()
    }

    /// Masks what the caller may not see in the objects of a response. The tenant's executions see everything, so the
    /// secrets join the mask of their own deployment instead.
    pub async fn mask_objects(&self, kind: &ObjectMask, objects: &mut [JsonText]) -> Result<(), StoreError> {
        let mut to_mask = Groups::new();
        let mut revealed = Groups::new();
        for (position, object) in objects.iter().enumerate() {
            tokio::task::coop::consume_budget().await;
            let Some((tenant, subject)) = kind.subject(object).map_err(malformed)? else {
                continue;
            };
            let groups = match self.principal.sees_all_secrets(&tenant) {
                true => &mut revealed,
                false => &mut to_mask,
            };
            groups.entry(subject).or_default().push(position);
        }
        if let Some((execution, _)) = &self.principal.execution {
            self.record_revealed(*execution, kind, revealed, objects).await?;
        }
        let subjects = Vec::from_iter(to_mask.keys().cloned());
        let masks = self.property_masks().load_all(&subjects).await?;
        for (subject, mask) in subjects.iter().zip(masks) {
            for position in &to_mask[subject] {
                let object = &mut objects[*position];
                let is_large = object.0.len() > LARGE_OBJECT_BYTES;
                kind.visit(object, &|text| mask.may_change(text), &mut |value| mask.apply(value))
                    .map_err(malformed)?;
                match is_large {
                    true => tokio::task::yield_now().await,
                    false => tokio::task::coop::consume_budget().await,
                }
            }
        }
        Ok(())
    }

    /// Adds the secrets that an execution reads in the objects of other deployments to its own mask.
    async fn record_revealed(
        &self,
        execution: ExecutionId,
        kind: &ObjectMask,
        revealed: Groups,
        objects: &[JsonText],
    ) -> Result<(), StoreError> {
        let recorder = self.secret_recorder();
        let subjects = Vec::from_iter(revealed.keys().cloned());
        for (subject, sender) in recorder.senders(execution, subjects).await? {
            for position in &revealed[&subject] {
                let mut values = Vec::new();
                let mut object = objects[*position].clone();
                kind.visit(&mut object, &|_| true, &mut |value| values.push(value.take()))
                    .map_err(malformed)?;
                recorder.record_received(&sender, &Vec::from_iter(&values)).await?;
            }
        }
        Ok(())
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

    /// Rejects inputs or parameters that the caller has read masked, because storing them would destroy the secret.
    pub(crate) async fn reject_masked_values(
        &self,
        deployment: &DeploymentId,
        field: &str,
        values: &serde_json::Map<String, Value>,
    ) -> Result<()> {
        let tenant = self.tenant()?;
        let masked = values.iter().find(|(_, value)| value.to_string().contains(MASK));
        let Some((name, _)) = masked.filter(|_| !self.principal.sees_all_secrets(tenant)) else {
            return Ok(());
        };
        let subject = MaskSubject::Deployment(tenant.clone(), deployment.clone());
        if !self.property_masks().load(&subject).await?.has_secrets() {
            return Ok(());
        }
        Err(Error::bad_request(format!(
            "{field}.{name}: the value contains a masked secret. Enter the secret again, or use get_secret"
        )))
    }
}

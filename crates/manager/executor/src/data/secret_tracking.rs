//! Masks the sources of an evaluation for a user, and adds the secrets that it gives to an execution to the mask of
//! that execution's deployment.

use std::sync::atomic::Ordering;

use conclave_auth::Principal;
use conclave_blueprint::{BlueprintError, ErrorClass};
use conclave_model::Username;
use conclave_store::{MaskSubject, SecretOrigin, StoreError};
use futures::future::BoxFuture;
use serde_json::Value;

use super::cache::EvaluationCache;
use super::{Audience, DataError, DeploymentData};
use crate::mask::{MaskLoader, PropertyMask, PropertyMasks, SecretRecorder, SecretValue, may_contain_secret};

/// Limits for the strings that one evaluation computes from secrets. Each of them stays in the deployment's mask.
const MAX_DERIVED_VALUES: usize = 10_000;
const MAX_DERIVED_BYTES: usize = 4 << 20;

impl DeploymentData {
    pub(super) fn mask_subject(&self) -> MaskSubject {
        MaskSubject::Deployment(self.facts.tenant.clone(), self.facts.id.clone())
    }

    /// Returns the audience's mask, or `None` if it may read everything. An execution gets the real values of outputs
    /// and capabilities, also from another tenant's global deployment.
    pub(super) fn audience_mask(&self) -> BoxFuture<'_, Result<Option<PropertyMask>, StoreError>> {
        Box::pin(async move {
            let masks = match &self.audience {
                Audience::Manager | Audience::Execution(_) => return Ok(None),
                Audience::AnyReader => PropertyMasks::new(&self.store, &self.secrets, None),
                Audience::AnyUploader => PropertyMasks::of_protected_secrets(&self.store, &self.secrets),
                Audience::Caller(recipient) | Audience::SectionReader(recipient) => {
                    let caller = recipient.principal();
                    let reads_section = self.depth > 0 || matches!(self.audience, Audience::SectionReader(_));
                    if caller.sees_all_secrets(&self.facts.tenant) || reads_section && caller.is_entitled_execution() {
                        return Ok(None);
                    }
                    PropertyMasks::new(&self.store, &self.secrets, Some(caller))
                }
            };
            Ok(Some(masks.load(&self.mask_subject()).await?))
        })
    }

    /// Returns the mask for inputs and what they were inserted into. Another execution can have sent a secret there.
    pub(super) async fn declaration_mask(&self) -> Result<Option<PropertyMask>, StoreError> {
        match self.audience {
            // These audiences decide whether a value is rejected, which a word that equals a secret must not cause.
            Audience::AnyReader | Audience::AnyUploader => Ok(None),
            _ => self.audience_mask().await,
        }
    }

    pub(super) async fn with_masked_declarations(mut self) -> Result<Self, StoreError> {
        if let Some(mask) = self.declaration_mask().await? {
            let facts = &mut self.facts;
            for section in [&mut facts.inputs, &mut facts.outputs, &mut facts.capabilities] {
                let declarations = section.as_object_mut().into_iter().flatten();
                declarations.for_each(|(_, declaration)| mask.apply_to_literals(declaration));
            }
        }
        Ok(self)
    }

    /// Records this deployment's secrets in a result, if the audience is an execution of another deployment.
    pub(super) fn record_result<'a>(&'a self, values: Vec<&'a Value>) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let has_content = values.iter().any(|value| may_contain_secret(value));
            let Some(execution) = self.audience.execution().filter(|_| has_content) else {
                return Ok(());
            };
            let recorder = SecretRecorder::new(&self.store, &self.secrets);
            for (_, sender) in recorder.senders(execution, vec![self.mask_subject()]).await? {
                recorder.record_received(&sender, &values).await?;
            }
            Ok(())
        })
    }

    /// Rejects the operations of an execution whose user can no longer start one.
    pub(super) fn check_creator_access(&self) -> BoxFuture<'_, Result<(), DataError>> {
        Box::pin(async move {
            if !matches!(self.audience, Audience::Execution(_)) || self.depth > 0 {
                return Ok(());
            }
            let name = &self.reader.user;
            let reason = match Principal::of_user(&self.store, name).await {
                Ok(user) if user.can_start_executions(&self.reader.tenant) => return Ok(()),
                Ok(_) => format!("user `{name}` may not start executions in this tenant"),
                Err(StoreError::Forbidden(reason)) => reason,
                Err(error) => return Err(error.into()),
            };
            let message = format!("the execution can no longer read secrets or capabilities: {reason}");
            let error = BlueprintError::new(ErrorClass::FunctionEvaluation, message, "");
            Err(DataError::Value(error))
        })
    }

    pub(super) fn record_secret(&self, value: SecretValue) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            let is_recorded = self.recorded.lock().contains(&value);
            if let Some(id) = self.audience.execution().filter(|_| !is_recorded) {
                let recorder = SecretRecorder::new(&self.store, &self.secrets);
                recorder
                    .record(&MaskSubject::Execution(id), std::slice::from_ref(&value))
                    .await?;
                self.recorded.lock().insert(value);
            }
            Ok(())
        })
    }

    /// Looks for secrets in the attributes that were read, if they leave their deployment or a string function may have
    /// changed them. Returns whether the evaluation must be repeated, so that it reports the changed values.
    pub(super) async fn track_attributes(&self, cache: &mut EvaluationCache<'_>) -> Result<bool, StoreError> {
        let Some(execution) = self.audience.execution() else {
            return Ok(false);
        };
        if cache.attributes_read().is_empty() {
            return Ok(false);
        }
        let subject = self.mask_subject();
        let recorder = SecretRecorder::new(&self.store, &self.secrets);
        let is_own = recorder.is_deployment_of(execution, &subject).await?;
        let has_string_function = cache.has_string_function.get();
        if is_own && !has_string_function {
            return Ok(false);
        }
        let mask = MaskLoader::load(&self.store, &self.secrets, &subject).await?;
        let found = mask.secrets_in(&cache.attributes_read());
        let must_repeat = has_string_function && !found.is_empty();
        for secret in found {
            self.has_protected_attribute
                .fetch_or(secret.origin.owner.is_some(), Ordering::Relaxed);
            cache.secrets_elsewhere.push(secret.text.clone());
            if !is_own {
                self.record_secret(secret).await?;
            }
        }
        Ok(must_repeat)
    }

    pub(super) async fn record_derived_secrets(&self, cache: &mut EvaluationCache<'_>) -> Result<(), DataError> {
        let derived = cache.derived_secrets.get_mut().clone();
        let bytes: usize = derived.iter().map(|text| text.len()).sum();
        if derived.len() > MAX_DERIVED_VALUES || bytes > MAX_DERIVED_BYTES {
            let message = format!(
                "the strings computed from secrets exceed the limit of {MAX_DERIVED_VALUES} values or {} MiB",
                MAX_DERIVED_BYTES >> 20
            );
            return Err(DataError::Value(BlueprintError::new(ErrorClass::Limit, message, "")));
        }
        let is_protected = !cache.protected.is_empty() || self.has_protected_attribute.load(Ordering::Relaxed);
        for text in derived {
            // A value may be derived from several users' secrets, so it belongs to none of them.
            let origin = SecretOrigin {
                owner: is_protected.then(Username::default),
                secret: None,
            };
            self.record_secret(SecretValue { text, origin }).await?;
        }
        Ok(())
    }
}

//! Records the values that reach a deployment, either from a secret or from another deployment.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use conclave_secrets::Secrets;
use conclave_store::{
    ClaimedExecution, EncryptedValueLocation, MaskFilter, MaskSubject, MaskSummary, Store, StoreError, UsedSecret,
};
use conclave_types::ExecutionId;
use lru::LruCache;
use parking_lot::Mutex;
use serde_json::Value;

use super::{DeploymentMask, MaskLoader, SecretValue, may_contain_secret, store_error};

const CACHED_EXECUTIONS: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// The deployments of recent executions. An execution that stays within its deployment causes no extra statement.
static DEPLOYMENTS: LazyLock<Mutex<LruCache<ExecutionId, MaskSubject>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(CACHED_EXECUTIONS)));

pub(crate) fn remember_deployment(claim: &ClaimedExecution) {
    let deployment = MaskSubject::Deployment(claim.tenant.clone(), claim.deployment.clone());
    DEPLOYMENTS.lock().put(claim.id, deployment);
}

fn deployment_of(summary: &MaskSummary) -> Option<MaskSubject> {
    let id = summary.deployment.clone()?;
    Some(MaskSubject::Deployment(summary.tenant.clone(), id))
}

/// A deployment whose values an execution of another deployment reads.
pub struct Sender {
    mask: DeploymentMask,
    receiver: MaskSubject,
}

/// Adds values to the masks of deployments.
#[derive(Clone, Copy)]
pub struct SecretRecorder<'a> {
    store: &'a Store,
    secrets: &'a Secrets,
}

impl<'a> SecretRecorder<'a> {
    pub fn new(store: &'a Store, secrets: &'a Secrets) -> Self {
        Self { store, secrets }
    }

    /// Records values that a deployment is about to receive.
    ///
    /// # Errors
    /// Fails if the database or the encryption keys are unavailable.
    pub async fn record(self, subject: &MaskSubject, values: &[SecretValue]) -> Result<(), StoreError> {
        for value in values {
            let location = EncryptedValueLocation::of_used_secret(&value.origin);
            let used = UsedSecret {
                origin: value.origin.clone(),
                digest: self.secrets.digest(&location, &value.text),
                encrypted: self
                    .secrets
                    .encrypt(&location, &value.text)
                    .await
                    .map_err(store_error)?,
                location,
            };
            let mut for_execution = None;
            if let MaskSubject::Execution(id) = subject {
                let location = EncryptedValueLocation::of_execution_secret(*id);
                for_execution = Some(
                    self.secrets
                        .encrypt(&location, &value.text)
                        .await
                        .map_err(store_error)?,
                );
            }
            self.store
                .used_secret_add(subject, &used, for_execution.as_deref())
                .await?;
        }
        Ok(())
    }

    /// Records the secrets in a value that an execution passes to another deployment.
    ///
    /// # Errors
    /// Fails like [`Self::record`].
    pub async fn record_sent(
        self,
        execution: ExecutionId,
        receiver: &MaskSubject,
        value: &Value,
    ) -> Result<(), StoreError> {
        if !may_contain_secret(value) || self.is_deployment_of(execution, receiver).await? {
            return Ok(());
        }
        let mask = MaskLoader::load(self.store, self.secrets, &MaskSubject::Execution(execution)).await?;
        self.record(receiver, &mask.secrets_in(&[value])).await
    }

    /// Returns whether a value contains a secret that has reached an execution's deployment. A part of a secret that
    /// also occurs in `public` does not count.
    ///
    /// # Errors
    /// Fails like [`Self::record`].
    pub async fn would_disclose(
        self,
        execution: ExecutionId,
        value: &Value,
        public: &Value,
    ) -> Result<bool, StoreError> {
        if !may_contain_secret(value) {
            return Ok(false);
        }
        let mask = MaskLoader::load(self.store, self.secrets, &MaskSubject::Execution(execution)).await?;
        Ok(mask.would_disclose(value, public))
    }

    /// Returns those of the subjects whose secrets an execution can receive: other deployments that have any.
    ///
    /// # Errors
    /// Fails like [`Self::record`].
    pub async fn senders(
        self,
        execution: ExecutionId,
        subjects: Vec<MaskSubject>,
    ) -> Result<Vec<(MaskSubject, Sender)>, StoreError> {
        let mut others = Vec::new();
        for subject in subjects {
            if !self.is_deployment_of(execution, &subject).await? {
                others.push(subject);
            }
        }
        let mut loader = MaskLoader::new(self.store, self.secrets, MaskFilter::default());
        let summaries = loader.summaries(&others).await?;
        let mut senders = Vec::new();
        for (subject, summary) in others.into_iter().zip(summaries) {
            // Only the summary tells which deployment a task graph belongs to.
            if let Some(deployment) = summary.as_ref().and_then(deployment_of)
                && self.is_deployment_of(execution, &deployment).await?
            {
                continue;
            }
            let mask = loader.mask(&subject, summary).await?;
            if !mask.matchers.is_empty() {
                let receiver = MaskSubject::Execution(execution);
                senders.push((subject, Sender { mask, receiver }));
            }
        }
        Ok(senders)
    }

    /// Records the secrets in the values that an execution reads from another deployment.
    ///
    /// # Errors
    /// Fails like [`Self::record`].
    pub async fn record_received(self, sender: &Sender, values: &[&Value]) -> Result<(), StoreError> {
        self.record(&sender.receiver, &sender.mask.secrets_in(values)).await
    }

    pub(crate) async fn is_deployment_of(
        self,
        execution: ExecutionId,
        subject: &MaskSubject,
    ) -> Result<bool, StoreError> {
        if let Some(own) = DEPLOYMENTS.lock().get(&execution) {
            return Ok(own == subject);
        }
        let loader = MaskLoader::new(self.store, self.secrets, MaskFilter::default());
        let summary = loader.summary(&MaskSubject::Execution(execution)).await?;
        let Some(own) = summary.as_ref().and_then(deployment_of) else {
            return Ok(false);
        };
        let is_own = own == *subject;
        DEPLOYMENTS.lock().put(execution, own);
        Ok(is_own)
    }
}

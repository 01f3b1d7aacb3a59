//! Loads the masks of deployments. One statement serves any number of them while their matchers are cached.
//!
//! Earlier releases and Cloudify did not record every value. Such a deployment is masked with all values of its
//! tenant, until a search of its properties and agents has completed its records.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use conclave_agent_manager::{AgentManagerError, unprefixed_passwords};
use conclave_model::{DeploymentId, TenantName, Username};
use conclave_secrets::Secrets;
use conclave_store::{
    MaskFilter, MaskSource, MaskSubject, MaskSummary, SecretOrigin, Store, StoreError, request_transaction,
};
use futures::future::BoxFuture;

use super::matcher::Matcher;
use super::{DeploymentMask, SecretRecorder, SecretValue, cache, store_error};

/// Limits how much the completion of records delays one request.
const MAX_COMPLETIONS: usize = 20;
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(3);

/// Loads masks for one request or one batch of log lines.
pub(crate) struct MaskLoader<'a> {
    store: &'a Store,
    secrets: &'a Secrets,
    filter: MaskFilter,
    tenant_matchers: HashMap<TenantName, Option<Arc<Matcher>>>,
    completions_left: usize,
}

impl<'a> MaskLoader<'a> {
    pub(crate) fn new(store: &'a Store, secrets: &'a Secrets, filter: MaskFilter) -> Self {
        // A request's transaction would keep the deployment locked.
        let completions_left = if request_transaction::is_active() {
            0
        } else {
            MAX_COMPLETIONS
        };
        Self {
            store,
            secrets,
            filter,
            tenant_matchers: HashMap::new(),
            completions_left,
        }
    }

    /// Returns the mask with all values that have reached a deployment.
    pub(crate) async fn load(
        store: &'a Store,
        secrets: &'a Secrets,
        subject: &MaskSubject,
    ) -> Result<DeploymentMask, StoreError> {
        let mut loader = Self::new(store, secrets, MaskFilter::default());
        let summary = loader.summary(subject).await?;
        loader.mask(subject, summary).await
    }

    pub(crate) async fn summaries(&self, subjects: &[MaskSubject]) -> Result<Vec<Option<MaskSummary>>, StoreError> {
        if subjects.is_empty() {
            return Ok(Vec::new());
        }
        self.store.mask_summaries(subjects, &self.filter).await
    }

    pub(super) async fn summary(&self, subject: &MaskSubject) -> Result<Option<MaskSummary>, StoreError> {
        Ok(self.summaries(std::slice::from_ref(subject)).await?.pop().flatten())
    }

    /// Returns the mask that a summary describes. The future is boxed, because every operation's future contains it.
    pub(crate) fn mask<'s>(
        &'s mut self,
        subject: &'s MaskSubject,
        mut summary: Option<MaskSummary>,
    ) -> BoxFuture<'s, Result<DeploymentMask, StoreError>> {
        Box::pin(async move {
            if let Some(stored) = &summary
                && !stored.is_complete
                && self.completions_left > 0
            {
                self.try_to_complete(subject, stored).await;
                summary = self.summary(subject).await?;
            }
            let Some(summary) = summary else {
                return Ok(DeploymentMask {
                    matchers: vec![Arc::new(Matcher::deleted())],
                });
            };
            let source = MaskSource::Subject(subject);
            let own = cache::matcher(self.store, self.secrets, source, &self.filter, &summary.fingerprint).await?;
            let mut matchers = Vec::from_iter(own);
            if !summary.is_complete || matchers.iter().any(|own| own.has_unreadable_values) {
                if !self.tenant_matchers.contains_key(&summary.tenant) {
                    let matcher = self.tenant_matcher(&summary.tenant, &self.filter).await?;
                    self.tenant_matchers.insert(summary.tenant.clone(), matcher);
                }
                matchers.extend(self.tenant_matchers[&summary.tenant].clone());
            }
            Ok(DeploymentMask { matchers })
        })
    }

    /// Returns the matcher for a tenant's values. If they exceed the limit of a mask, it has only the hidden and
    /// private ones, because it would otherwise withhold all output of the tenant's older deployments for good.
    async fn tenant_matcher(
        &self,
        tenant: &TenantName,
        filter: &MaskFilter,
    ) -> Result<Option<Arc<Matcher>>, StoreError> {
        let source = MaskSource::Tenant(tenant);
        let matcher = self.current_matcher(source, filter).await?;
        if matcher.as_ref().is_none_or(|matcher| matcher.notice.is_none()) {
            return Ok(matcher);
        }
        let protected = MaskFilter {
            only_protected: true,
            ..filter.clone()
        };
        self.current_matcher(source, &protected).await
    }

    async fn current_matcher(
        &self,
        source: MaskSource<'_>,
        filter: &MaskFilter,
    ) -> Result<Option<Arc<Matcher>>, StoreError> {
        let (fingerprint, _) = self.store.mask_values(source, filter, 0).await?;
        cache::matcher(self.store, self.secrets, source, filter, &fingerprint).await
    }

    /// A failure leaves the tenant's mask in use, so that reads still work while the database accepts no writes.
    async fn try_to_complete(&mut self, subject: &MaskSubject, summary: &MaskSummary) {
        self.completions_left -= 1;
        let completed = tokio::time::timeout(COMPLETION_TIMEOUT, self.complete(subject, summary)).await;
        if let Err(error) = completed.unwrap_or_else(|elapsed| Err(StoreError::Unavailable(elapsed.to_string()))) {
            tracing::warn!(?subject, %error, "failed to record the secrets of an older deployment; retrying later");
            self.completions_left = 0;
        }
    }

    async fn complete(&self, subject: &MaskSubject, summary: &MaskSummary) -> Result<(), StoreError> {
        let mut found = self.stored_secrets(subject, &summary.tenant).await?;
        if let Some(deployment) = &summary.deployment {
            found.extend(self.agent_passwords(&summary.tenant, deployment).await?);
        }
        if !found.is_empty() {
            // An attempt that has timed out has recorded a part, which the next one must not repeat.
            let source = MaskSource::Subject(subject);
            if let Some(recorded) = self.current_matcher(source, &MaskFilter::default()).await? {
                let recorded = recorded.values();
                found.retain(|value| !recorded.contains(value));
            }
            SecretRecorder::new(self.store, self.secrets)
                .record(subject, &found)
                .await?;
        }
        self.store.used_secrets_complete(subject).await
    }

    /// Returns the values of the tenant that occur in a deployment's inputs and properties.
    async fn stored_secrets(&self, subject: &MaskSubject, tenant: &TenantName) -> Result<Vec<SecretValue>, StoreError> {
        let Some(candidates) = self.tenant_matcher(tenant, &MaskFilter::default()).await? else {
            return Ok(Vec::new());
        };
        if let Some(notice) = candidates.notice {
            return Err(StoreError::Internal(notice.into()));
        }
        let stored = self.store.values_with_secrets(subject).await?;
        let mask = DeploymentMask {
            matchers: vec![candidates],
        };
        Ok(mask.secrets_in(&Vec::from_iter(&stored)))
    }

    async fn agent_passwords(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
    ) -> Result<Vec<SecretValue>, StoreError> {
        let passwords = match unprefixed_passwords(self.store, self.secrets, tenant, deployment).await {
            Ok(passwords) => passwords,
            Err(AgentManagerError::Store(error)) => return Err(error),
            Err(AgentManagerError::Secret(error)) => return Err(store_error(error)),
            Err(other) => return Err(StoreError::Internal(other.to_string())),
        };
        let protected = |password: String| SecretValue {
            text: password.into(),
            origin: SecretOrigin {
                owner: Some(Username::default()),
                secret: None,
            },
        };
        Ok(passwords.into_iter().map(protected).collect())
    }
}

//! Resolves the dependencies whose target deployment is the result of a function, such as `get_secret`.

use std::time::Duration;

use conclave_blueprint::functions::EvaluationContext;
use conclave_store::StoreError;
use serde_json::Value;
use tokio::time::Instant;

use crate::data::{DataError, DeploymentData};
use crate::run::Run;

/// How long an unavailable secrets provider may delay the end of an execution.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(60);

impl Run {
    /// Evaluates the targets with what the execution has left behind. A target that cannot be evaluated yet keeps
    /// its value. Returns the reason if a target would form a cycle. That dependency is not stored.
    pub(crate) async fn resolve_dependency_targets(&self) -> Result<Option<String>, StoreError> {
        let store = self.store();
        let claim = &self.claim;
        let computed = store.computed_dependencies(claim).await?;
        if computed.is_empty() || claim.is_dry_run {
            return Ok(None);
        }
        let data = DeploymentData::of_execution(store, &self.executor.inner.options.secrets, claim).await?;
        let deadline = Instant::now() + PROVIDER_TIMEOUT;
        let mut cycle = None;
        for dependency in computed {
            let context = EvaluationContext {
                self_id: dependency.self_id,
                source_id: dependency.source_id,
                target_id: dependency.target_id,
                ..EvaluationContext::default()
            };
            match self
                .evaluate_with_retries(&data, &dependency.function, &context, deadline)
                .await
            {
                Ok(Value::String(target)) if target != *claim.deployment => {
                    match store.dependency_set_target(claim, dependency.id, &target.into()).await {
                        Err(StoreError::Conflict(reason)) => cycle = Some(reason),
                        stored => stored?,
                    }
                }
                Ok(_) | Err(DataError::Value(_)) => {}
                Err(DataError::Store(StoreError::ProviderUnavailable(reason))) => {
                    tracing::warn!(
                        reason,
                        "failed to resolve the target of a dependency; it keeps its value"
                    );
                }
                Err(DataError::Store(error)) => return Err(error),
            }
        }
        Ok(cycle)
    }
}

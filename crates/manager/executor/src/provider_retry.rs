//! Waits for an unavailable secrets provider in the steps of an execution that have no retries of their own.

use std::time::Duration;

use conclave_blueprint::functions::EvaluationContext;
use conclave_store::StoreError;
use serde_json::Value;
use tokio::time::Instant;

use crate::data::{DataError, DeploymentData};
use crate::run::Run;

/// This equals the default retries of an operation.
pub(crate) const PROVIDER_TIMEOUT: Duration = Duration::from_secs(900);
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Run {
    /// Evaluates a value. While a provider is unavailable, it retries until the deadline or a cancellation.
    pub(crate) async fn evaluate_with_retries(
        &self,
        data: &DeploymentData,
        value: &Value,
        context: &EvaluationContext,
        deadline: Instant,
    ) -> Result<Value, DataError> {
        loop {
            let result = data.evaluate(value, context).await;
            let is_outage = matches!(result, Err(DataError::Store(StoreError::ProviderUnavailable(_))));
            if !is_outage || Instant::now() >= deadline {
                return result;
            }
            let status = self.store().execution_status_owned(&self.claim).await?;
            if status.is_cancelling() || status.is_final() {
                return result;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

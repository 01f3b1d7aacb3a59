//! The providers that this node cannot read at present, and the probes that notice their recovery.

use std::collections::HashMap;
use std::time::Duration;

use conclave_store::ProviderRow;
use futures::StreamExt;
use tokio::time::Instant;

use crate::{ProviderError, SecretError, Secrets};

/// A failure is evidence of an outage for this long, which covers the next probe and its timeout.
const MAX_FAILURE_AGE: Duration = Duration::from_secs(15);
const MAX_CONCURRENT_PROBES: usize = 32;

/// The last temporary failure of each unavailable provider, by its row ID.
pub(crate) type Outages = HashMap<i64, Failure>;

pub(crate) struct Failure {
    at: Instant,
    /// The encrypted connection parameters that failed.
    connection: Option<Vec<u8>>,
}

impl Secrets {
    /// Returns the number of providers whose last request from this node has failed temporarily.
    #[must_use]
    pub fn unavailable_providers(&self) -> usize {
        self.outages.borrow().len()
    }

    /// Returns whether a request to a provider has just failed temporarily.
    #[must_use]
    pub fn has_outage(&self, provider: &ProviderRow) -> bool {
        let outages = self.outages.borrow();
        let failure = outages.get(&provider.row);
        failure.is_some_and(|last| last.connection == provider.connection && last.at.elapsed() < MAX_FAILURE_AGE)
    }

    /// Records the result of a request. A permanent error shows that the provider is available.
    pub(crate) fn record_response(&self, provider: &ProviderRow, error: Option<&ProviderError>) {
        let tenant = provider.tenant.as_str();
        self.outages.send_modify(|outages| match error {
            Some(error) if error.is_temporary() => {
                let failure = Failure {
                    at: Instant::now(),
                    connection: provider.connection.clone(),
                };
                if outages.insert(provider.row, failure).is_none() {
                    tracing::warn!(tenant, provider = provider.name, %error, "a secrets provider is unavailable");
                }
            }
            _ => {
                if outages.remove(&provider.row).is_some() {
                    tracing::info!(tenant, provider = provider.name, "the secrets provider responds again");
                }
            }
        });
    }

    /// Probes the unavailable providers and, with `includes_vaults`, every Vault that a secret uses. Other managers
    /// are not probed routinely, because an outdated password would lock their user.
    ///
    /// # Errors
    /// Fails if the database or the keys cannot be read.
    pub async fn probe_providers(&self, includes_vaults: bool) -> Result<(), SecretError> {
        if !includes_vaults && self.unavailable_providers() == 0 {
            return Ok(());
        }
        let used = self.store.providers_in_use().await?;
        let is_used = |id: &i64| used.iter().any(|row| row.row == *id);
        self.outages.send_modify(|outages| outages.retain(|id, _| is_used(id)));
        let mut probes = Vec::new();
        for row in &used {
            let is_unavailable = self.outages.borrow().contains_key(&row.row);
            if is_unavailable || (includes_vaults && row.kind == "vault") {
                probes.push(self.probe_provider(row));
            }
        }
        let probes = futures::stream::iter(probes)
            .buffer_unordered(MAX_CONCURRENT_PROBES)
            .boxed();
        let results: Vec<_> = probes.collect().await;
        results.into_iter().collect()
    }

    async fn probe_provider(&self, row: &ProviderRow) -> Result<(), SecretError> {
        let error = match self.provider(row).await {
            Ok(provider) => provider.ping().await.err(),
            // Every read reports these permanent errors to the provider's tenant.
            Err(SecretError::Provider { .. } | SecretError::Unreadable(_)) => None,
            Err(error) => return Err(error),
        };
        self.record_response(row, error.as_ref());
        Ok(())
    }
}

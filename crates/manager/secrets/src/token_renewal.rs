//! Renews the tokens of Vault providers before they expire, also while no secret is read.
//!
//! The leader does this. No epoch is needed, because a second renewal by a deposed leader does no harm.

use std::collections::HashMap;
use std::time::Duration;

use conclave_store::ProviderRow;
use futures::StreamExt;
use tokio::time::Instant;

use crate::{Provider, SecretError, Secrets};

/// Maximum time between two attempts for one token.
const MAX_DELAY: Duration = Duration::from_secs(3600);
const RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_CONCURRENT_RENEWALS: usize = 16;

/// The time of each provider's next renewal, by its encrypted connection parameters. A changed provider is due at once.
#[derive(Default)]
pub struct RenewalSchedule(HashMap<Option<Vec<u8>>, Instant>);

impl Secrets {
    /// Renews the tokens that are due. A provider that fails is logged and retried by a later call.
    pub async fn renew_tokens(&self, schedule: &mut RenewalSchedule) -> Result<(), SecretError> {
        let mut attempts = Vec::new();
        for row in self.store.providers_of_type("vault").await? {
            let planned = schedule.0.get(&row.connection).copied();
            attempts.push(async move {
                let next = match planned {
                    Some(time) if time > Instant::now() => time,
                    _ => Instant::now() + self.renew_token(&row).await,
                };
                (row.connection, next)
            });
        }
        let attempts = futures::stream::iter(attempts).buffer_unordered(MAX_CONCURRENT_RENEWALS);
        schedule.0 = attempts.collect().await;
        Ok(())
    }

    /// Returns the time until the next attempt.
    async fn renew_token(&self, row: &ProviderRow) -> Duration {
        let renewed = match self.provider(row).await {
            Ok(Provider::Vault(vault)) => match vault.renew_token().await {
                // A token may expire within a minute, so the next call retries.
                Err(error) if error.is_temporary() => {
                    tracing::info!(tenant = %row.tenant, row.name, %error, "failed to renew a Vault token; retrying");
                    return Duration::ZERO;
                }
                result => result.map_err(|error| error.to_string()),
            },
            Ok(_) => Ok(None),
            Err(error) => Err(error.to_string()),
        };
        match renewed {
            Ok(ttl) => ttl.map_or(MAX_DELAY, |ttl| MAX_DELAY.min(ttl / 3)),
            Err(reason) => {
                tracing::warn!(
                    tenant = %row.tenant,
                    provider = row.name,
                    reason,
                    "failed to renew a Vault token; retrying"
                );
                RETRY_DELAY
            }
        }
    }
}

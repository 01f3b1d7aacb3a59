//! Corrects the stored times after a clock that was ahead has been set back.
//!
//! A time in the future would lock a user out, silence a policy, hide a dead agent or reorder a deployment's executions
//! until the clock had reached it. Times that only record history, such as those of events, stay as they are.

use crate::{Store, StoreError};

/// Each statement moves the times of one table that no correct clock could have produced. Executions keep their order.
const REPAIRS: &str = "
    UPDATE executions e SET created_at = now() - future.place * interval '1 microsecond'
        FROM (SELECT id, row_number() OVER (ORDER BY created_at DESC) AS place FROM executions WHERE created_at > now())
            future WHERE future.id = e.id;
    UPDATE executions SET started_at = now() WHERE started_at > now();
    UPDATE executions SET ended_at = now() WHERE ended_at > now();
    UPDATE execution_takeovers SET at = now() WHERE at > now();
    UPDATE agents SET last_seen = now() WHERE last_seen > now();
    UPDATE policy_firings SET fired_at = now() WHERE fired_at > now();
    UPDATE login_attempts SET forgotten_at = now() + interval '30 minutes'
        WHERE forgotten_at > now() + interval '30 minutes';
    UPDATE tokens SET expires_at = expires_at - (created_at - now()), created_at = now() WHERE created_at > now();
    UPDATE log_bundles SET created_at = now() WHERE created_at > now();
    UPDATE changes SET at = now() WHERE at > now();
    UPDATE change_feed SET until = now() + interval '17 minutes' WHERE until > now() + interval '17 minutes';
    UPDATE requests.idempotency_keys SET expires_at = now() + interval '24 hours'
        WHERE expires_at > now() + interval '24 hours';
    UPDATE requests.file_cleanups SET due_at = now() + interval '2 hours' WHERE due_at > now() + interval '2 hours';
    UPDATE directories.versions SET created_at = now() WHERE created_at > now()";

impl Store {
    /// Returns whether the database's clock has shown a later time than it does now, by more than a minute.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub async fn clock_has_gone_back(&self) -> Result<bool, StoreError> {
        let sql = "SELECT (latest > now() + interval '1 minute') IS TRUE FROM health.probes";
        Ok(self.client().await?.read_one(sql, &[]).await?.get(0))
    }

    /// Moves the times that lie in the future back to the present. It can be repeated.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub async fn clock_repair(&self) -> Result<(), StoreError> {
        let client = self.client().await?;
        // Separate transactions hold fewer locks, and none of them blocks the probes.
        for statement in REPAIRS.split(';') {
            client.batch_execute(statement).await.map_err(StoreError::from_write)?;
        }
        client
            .write("UPDATE health.probes SET latest = now()", &[])
            .await
            .map(drop)
    }
}

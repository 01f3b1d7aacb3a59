//! Corrects the stored times after a clock that was ahead has been set back.
//!
//! A time in the future would lock a user out, silence a policy, hide a dead agent or reorder a deployment's executions
//! until the clock had reached it. Times that only record history, such as those of events, stay as they are.

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

/// Moves the times that make something wait. That loses nothing, even if it is the present clock that is wrong.
const END_WAITS: &str = "
    UPDATE execution_takeovers SET at = now() WHERE at > now();
    UPDATE agents SET last_seen = now() WHERE last_seen > now();
    UPDATE agents SET broker_checked_at = now() WHERE broker_checked_at > now();
    UPDATE agents SET broker_seen_at = now() WHERE broker_seen_at > now();
    UPDATE agents SET refused_at = now() WHERE refused_at > now();
    UPDATE policy_firings SET fired_at = now() WHERE fired_at > now();
    UPDATE login_attempts SET forgotten_at = now() + interval '30 minutes'
        WHERE forgotten_at > now() + interval '30 minutes';
    UPDATE change_feed SET until = now() + interval '17 minutes' WHERE until > now() + interval '17 minutes'";

/// Moves the times that order executions or make data expire. Executions keep their order.
const REWRITE_TIMES: &str = "
    UPDATE executions e SET created_at = now() - future.place * interval '1 microsecond'
        FROM (SELECT id, row_number() OVER (ORDER BY created_at DESC) AS place FROM executions WHERE created_at > now())
            future WHERE future.id = e.id;
    UPDATE executions SET started_at = now() WHERE started_at > now();
    UPDATE executions SET ended_at = now() WHERE ended_at > now();
    UPDATE executions SET resumed_at = now() WHERE resumed_at > now();
    UPDATE health.webhook_deliveries SET created_at = now() WHERE created_at > now();
    UPDATE tokens SET expires_at = expires_at - (created_at - now()), created_at = now() WHERE created_at > now();
    UPDATE external_identities SET valid_until = valid_until - (last_login_at - now()), last_login_at = now()
        WHERE last_login_at > now();
    UPDATE log_bundles SET created_at = now() WHERE created_at > now();
    UPDATE changes SET at = now() WHERE at > now();
    UPDATE requests.idempotency_keys SET expires_at = now() + interval '24 hours'
        WHERE expires_at > now() + interval '24 hours';
    UPDATE requests.file_cleanups SET due_at = now() + interval '2 hours' WHERE due_at > now() + interval '2 hours';
    UPDATE directories.versions SET created_at = now() WHERE created_at > now();
    UPDATE health.clock SET latest = now()";

/// How the database's clock compares with the times that it has shown before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockState {
    /// The clock has not gone back by more than a minute.
    Steady,
    /// The clock has returned from a jump ahead, so the later times are known to be wrong.
    Corrected,
    /// The clock is less than three hours before the time that was trusted. Waiting for it is safest.
    SlightlyBehind,
    /// The clock is further before the time that was trusted. Either of the two may be wrong.
    FarBehind,
}

impl Store {
    /// Compares the database's clock with the times that the probes have recorded.
    pub async fn clock_state(&self) -> Result<ClockState, StoreError> {
        let sql = "SELECT (horizon > now() + interval '3 hours') IS TRUE,
                (horizon > now() + interval '1 minute') IS TRUE, (latest > now() + interval '1 minute') IS TRUE
            FROM health.clock";
        let row = self.client().await?.read_one(sql, &[]).await?;
        Ok(match (row.get(0), row.get(1), row.get(2)) {
            (true, _, _) => ClockState::FarBehind,
            (_, true, _) => ClockState::SlightlyBehind,
            (_, _, true) => ClockState::Corrected,
            _ => ClockState::Steady,
        })
    }

    /// Moves the times that lie in the future back to the present, as far as that is safe in `state`. It can be
    /// repeated.
    pub async fn clock_repair(&self, state: ClockState) -> Result<(), StoreError> {
        let scripts: &[&str] = match state {
            ClockState::Steady | ClockState::SlightlyBehind => &[],
            ClockState::FarBehind => &[END_WAITS],
            ClockState::Corrected => &[END_WAITS, REWRITE_TIMES],
        };
        // Separate transactions hold fewer locks.
        for statement in scripts.iter().flat_map(|script| script.split(';')) {
            let client = self.writer(&Bookkeeping).await?;
            client.batch_execute(statement).await.map_err(StoreError::from_write)?;
        }
        Ok(())
    }
}

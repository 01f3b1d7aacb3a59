//! Stores the rounds of the auto-heal decision. An epoch fences every write, so an outdated decision has no effect.

use conclave_policies::healing::{Clock, Record};
use conclave_types::EventRecord;
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use crate::agents::policies::insert_firing;
use crate::connection::pool::KEEP_REVISION;
use crate::users::authority::Bookkeeping;
use crate::{ClaimedExecution, JsonText, NewExecution, PolicyConditions, Store, StoreError};

/// One policy on one host.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct HealKey {
    /// The row ID of the deployment.
    pub deployment: i64,
    pub group_name: String,
    pub policy: String,
    pub host: String,
}

/// A change of a stored decision.
#[derive(Debug, Clone, Serialize)]
pub struct HealRecordChange {
    #[serde(flatten)]
    pub key: HealKey,
    /// `None` deletes the record.
    pub record: Option<Record>,
    /// Whether the new record reflects a user's release.
    pub is_release_handled: bool,
}

/// A round in progress. It must begin before its facts are read.
#[derive(Debug, Clone)]
pub struct HealRound {
    epoch: i64,
    unix_time: f64,
    is_counted: bool,
    pub previous_manager: String,
    /// The seconds since the previous round.
    pub elapsed: f64,
    pub clock: Clock,
    pub has_records: bool,
}

/// The current decision about the host for which a policy has started an execution.
#[derive(Debug, Clone)]
pub struct HealCheck {
    pub host: String,
    /// The number of completed rounds.
    pub round: i64,
    pub record: Record,
    pub is_paused: bool,
    /// Whether the agent has made contact since the execution was created, and still counts as reachable.
    pub has_agent_returned: bool,
}

impl Store {
    /// Begins a round, without writing anything.
    pub async fn heal_round_begin(&self) -> Result<HealRound, StoreError> {
        let sql = "SELECT epoch, manager, clock, extract(epoch FROM now())::float8 AS now,
                extract(epoch FROM now())::float8 - unix_time AS elapsed,
                EXISTS (SELECT FROM health.heal_records) AS has_records
            FROM health.heal_rounds";
        let row = self.client().await?.read_one(sql, &[]).await?;
        let elapsed = row.get("elapsed");
        let mut clock: Clock = row.get::<_, JsonText>("clock").decode()?;
        clock.advance(elapsed);
        Ok(HealRound {
            epoch: row.get("epoch"),
            unix_time: row.get("now"),
            is_counted: false,
            previous_manager: row.get("manager"),
            elapsed,
            clock,
            has_records: row.get("has_records"),
        })
    }

    /// Stores changes of a round. Returns `false` if another manager has written a decision since the round began.
    pub async fn heal_round_commit(
        &self,
        round: &mut HealRound,
        manager: &str,
        changes: &[HealRecordChange],
    ) -> Result<bool, StoreError> {
        // The lock skips a deployment that is being deleted.
        let sql = format!(
            "WITH fence AS (UPDATE health.heal_rounds
                SET epoch = epoch + 1, round = round + $2, manager = $3, unix_time = $4, clock = $5
                WHERE epoch = $1 RETURNING epoch),
            changes AS (SELECT c.* FROM jsonb_to_recordset($6) AS c (deployment bigint, group_name text, policy text,
                    host text, record jsonb, is_release_handled boolean)
                JOIN deployments d ON d.row_id = c.deployment WHERE EXISTS (SELECT FROM fence)
                FOR KEY SHARE OF d SKIP LOCKED),
            deleted AS (DELETE FROM health.heal_records r USING changes c WHERE c.record IS NULL
                AND (r.deployment_row_id, r.group_name, r.policy, r.host)
                    = (c.deployment, c.group_name, c.policy, c.host)),
            stored AS (INSERT INTO health.heal_records AS r
                SELECT deployment, group_name, policy, host, record, '{{}}', is_release_handled
                FROM changes WHERE record IS NOT NULL
                ON CONFLICT (deployment_row_id, group_name, policy, host) DO UPDATE SET record = excluded.record,
                    is_release_requested = r.is_release_requested AND NOT excluded.is_release_requested),
            uncounted AS ({KEEP_REVISION} AND $6 = '[]' AND EXISTS (SELECT FROM fence))
            SELECT epoch FROM fence"
        );
        let new_rounds = i64::from(!round.is_counted);
        let clock = json!(round.clock);
        let changes = json!(changes);
        let client = self.writer(&Bookkeeping).await?;
        let fence = client
            .write_opt(
                &sql,
                &[&round.epoch, &new_rounds, &manager, &round.unix_time, &clock, &changes],
            )
            .await?;
        let Some(fence) = fence else { return Ok(false) };
        round.epoch = fence.get("epoch");
        round.is_counted = true;
        Ok(true)
    }

    /// Stores the executions of a heal together with its record. Returns `false` if the round is outdated, the
    /// conditions are not met, or a request has locked the deployment.
    ///
    /// # Errors
    /// Fails like [`Self::execution_create`].
    pub async fn heal_start(
        &self,
        round: &mut HealRound,
        deployment: i64,
        record: &Record,
        conditions: PolicyConditions<'_>,
        executions: &[NewExecution],
        events: &[EventRecord],
    ) -> Result<bool, StoreError> {
        let mut client = self.writer(&Bookkeeping).await?;
        let transaction = client.transaction().await?;
        let fence = "UPDATE health.heal_rounds SET epoch = epoch + 1 WHERE epoch = $1
            AND EXISTS (SELECT FROM deployments WHERE row_id = $2 FOR NO KEY UPDATE SKIP LOCKED)";
        let is_current = transaction.write(fence, &[&round.epoch, &deployment]).await? > 0;
        // An execution that has ended since the round began, such as a stop, may have changed the facts.
        let changed = "SELECT FROM executions
            WHERE deployment_row_id = $1 AND ended_at BETWEEN to_timestamp($2) AND clock_timestamp() LIMIT 1";
        let has_changed = transaction
            .read_opt(changed, &[&deployment, &round.unix_time])
            .await?
            .is_some();
        if !is_current
            || has_changed
            || !insert_firing(&transaction, deployment, conditions, executions, events).await?
        {
            return Ok(false);
        }
        let sql = "UPDATE health.heal_records SET record = $5, executions = $6
            WHERE (deployment_row_id, group_name, policy, host) = ($1, $2, $3, $4)";
        let PolicyConditions {
            group, policy, subject, ..
        } = conditions;
        let ids: Vec<Uuid> = executions.iter().map(|execution| execution.id.0).collect();
        let record = json!(record);
        let updated = transaction
            .write(sql, &[&deployment, &group, &policy, &subject, &record, &ids])
            .await?;
        if updated == 0 {
            return Ok(false);
        }
        transaction.commit().await?;
        round.epoch += 1;
        Ok(true)
    }

    /// Returns whether a host is dead, and its heal waits for the executions of this deployment.
    pub async fn heal_is_blocked(&self, deployment: i64, host: &str) -> Result<bool, StoreError> {
        let sql = "SELECT FROM health.heal_records
            WHERE deployment_row_id = $1 AND host = $2 AND record ->> 'is_blocked' = 'true' LIMIT 1";
        let row = self.client().await?.read_opt(sql, &[&deployment, &host]).await?;
        Ok(row.is_some())
    }

    /// Returns the decision behind an execution, or `None` if no `host_failure` policy has started it.
    pub async fn heal_check(&self, claim: &ClaimedExecution) -> Result<Option<HealCheck>, StoreError> {
        let sql = "SELECT r.host, r.record, (SELECT round FROM health.heal_rounds) AS round,
                EXISTS (SELECT FROM policy_pauses p WHERE (p.deployment_row_id, p.group_name, p.policy)
                    = (r.deployment_row_id, r.group_name, r.policy)) AS is_paused,
                EXISTS (SELECT FROM executions e JOIN agent_liveness a ON a.tenant_name = e.tenant_name
                    WHERE e.id = $2 AND a.node_instance_id = r.host AND a.has_contact
                        AND a.last_contact > e.created_at) AS has_agent_returned
            FROM health.heal_records r WHERE r.deployment_row_id = $1 AND $2 = ANY (r.executions)";
        let client = self.client().await?;
        let Some(row) = client.read_opt(sql, &[&claim.deployment_row_id, &claim.id.0]).await? else {
            return Ok(None);
        };
        Ok(Some(from_row! { row => HealCheck,
            host, round, is_paused, has_agent_returned, record: row.get::<_, JsonText>("record").decode()?
        }))
    }
}

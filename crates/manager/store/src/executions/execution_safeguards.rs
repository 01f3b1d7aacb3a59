//! Safeguards for executions that all managers share: the expiry of an execution's secrets, and a count of its
//! takeovers.

use std::time::Duration;

use conclave_types::ExecutionId;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

impl Store {
    /// Deletes the secrets of executions that ended more than ten minutes ago.
    pub async fn execution_secrets_expire(&self) -> Result<(), StoreError> {
        let sql = "DELETE FROM execution_secrets s USING executions e
            WHERE e.id = s.execution_id AND e.ended_at < (SELECT health.trusted_now()) - interval '10 minutes'";
        self.writer(&Bookkeeping).await?.write(sql, &[]).await?;
        Ok(())
    }

    /// Records that an execution lost its owner, and returns the number of consecutive takeovers.
    ///
    /// The count restarts after an operation succeeds, after an owner lasts for `window`, and after it reaches `limit`.
    pub async fn execution_takeover_add(
        &self,
        id: ExecutionId,
        window: Duration,
        limit: i32,
    ) -> Result<i32, StoreError> {
        let sql = "INSERT INTO execution_takeovers AS t
            SELECT $1, 1, count(*), now() FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
            WHERE g.execution_id = $1 AND o.state = 'succeeded'
            ON CONFLICT (execution_id) DO UPDATE SET progress = excluded.progress, at = excluded.at, count = CASE
                WHEN t.progress = excluded.progress AND t.at > now() - make_interval(secs => $2) AND t.count < $3
                THEN t.count + 1 ELSE 1 END
            RETURNING count";
        let client = self.writer(&Bookkeeping).await?;
        let row = client.write_one(sql, &[&id.0, &window.as_secs_f64(), &limit]).await?;
        Ok(row.get(0))
    }
}

//! The probe writes of failover drills, which are kept apart from users' data.

use uuid::Uuid;

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError, WritableCluster, request_transaction};

impl Store {
    /// Stores a probe in a request transaction, as a client's write would be. Repeating the call changes nothing.
    pub async fn drill_probe_add(&self, cluster: &WritableCluster, run: Uuid, number: i64) -> Result<(), StoreError> {
        // An update makes a repeated call wait for the standbys too. The first attempt may not have been replicated.
        let sql = "INSERT INTO drill_probes VALUES ($1, $2) ON CONFLICT (run, number) DO UPDATE SET number = $2";
        let writing = async {
            let writer = self.writer(cluster).await?;
            writer.write(sql, &[&run, &number]).await.map(drop)
        };
        request_transaction::run(Box::pin(writing)).await
    }

    /// Returns the numbers of a drill's probes.
    pub async fn drill_probes(&self, run: Uuid) -> Result<Vec<i64>, StoreError> {
        let rows = self
            .client()
            .await?
            .read("SELECT number FROM drill_probes WHERE run = $1", &[&run])
            .await?;
        Ok(rows.iter().map(|row| row.get("number")).collect())
    }

    /// Deletes all probes, including those of drills that were interrupted.
    pub async fn drill_probes_delete(&self) -> Result<(), StoreError> {
        self.writer(&Bookkeeping)
            .await?
            .write("DELETE FROM drill_probes", &[])
            .await
            .map(drop)
    }
}

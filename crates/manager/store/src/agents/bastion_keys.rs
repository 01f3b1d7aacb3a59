//! The SSH host keys of the bastions through which agents were installed.

use crate::users::authority::Bookkeeping;
use crate::{Store, StoreError};

impl Store {
    /// Returns the fingerprint that the bastion at `address` has shown for the agent with this queue.
    pub async fn bastion_key_get(&self, queue: &str, address: &str) -> Result<Option<String>, StoreError> {
        let sql = "SELECT bastion_host_keys ->> $2::text FROM agents WHERE queue = $1";
        let row = self.client().await?.read_opt(sql, &[&queue, &address]).await?;
        Ok(row.and_then(|row| row.get(0)))
    }

    /// Records the fingerprint of a bastion's host key.
    pub async fn bastion_key_put(&self, queue: &str, address: &str, fingerprint: &str) -> Result<(), StoreError> {
        let sql = "UPDATE agents
            SET bastion_host_keys = coalesce(bastion_host_keys, '{}') || jsonb_build_object($2::text, $3::text)
            WHERE queue = $1";
        let client = self.writer(&Bookkeeping).await?;
        client.write(sql, &[&queue, &address, &fingerprint]).await.map(drop)
    }
}

//! Log bundles, which collect the logs of all nodes in one file (docs/operations/monitoring.md#log-bundles).

use conclave_model::{ArchiveStatus, CreateLogBundle, ErrorCode, Execution, ExecutionId, LogBundle, LogBundleId, New};
use conclave_store::TenantScope;
use uuid::Uuid;

use crate::{Error, Result, Session};

impl Session {
    pub async fn log_bundle_create(&self, id: New<LogBundleId>, _: CreateLogBundle) -> Result<Execution> {
        let tenant = self.tenant.clone().unwrap_or_else(|| "default_tenant".into());
        let execution = ExecutionId(Uuid::now_v7());
        self.store
            .log_bundle_create(&self.writable_cluster()?, &id, &tenant, execution, &self.node_names())
            .await?;
        Ok(self.store.get(&TenantScope::All, &execution.to_string()).await?)
    }

    /// Returns the zip archive of each node.
    pub async fn log_bundle_parts(&self, id: &LogBundleId) -> Result<Vec<Vec<u8>>> {
        let status = self.read::<LogBundle>(id).await?.status;
        if status != ArchiveStatus::Created {
            let message = format!("log bundle `{id}` is {status}: it can only be downloaded once it has been created");
            return Err(Error::new(ErrorCode::LogBundleAction, message));
        }
        Ok(self.store.log_bundle_parts(id).await?)
    }

    pub async fn log_bundle_delete(&self, id: LogBundleId) -> Result<LogBundle> {
        let bundle = self.read(&id).await?;
        self.store.log_bundle_delete(&self.writable_cluster()?, &id).await?;
        Ok(bundle)
    }
}

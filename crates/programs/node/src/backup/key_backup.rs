//! Finds out whether a restore would lose the values of secrets, because no backup contains their key.

use std::time::Duration;

use conclave_consensus::Consensus;
use conclave_runtime::Tasks;
use conclave_runtime::job::{self, Job};
use conclave_store::{Store, StoreError};
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct KeyBackup {
    pub(super) consensus: Consensus,
    pub(super) store: Store,
}

impl KeyBackup {
    /// A key that encrypts nothing yet does not count.
    pub(super) async fn is_lacking(&self) -> Result<bool, StoreError> {
        let has_key_without_backup = self.consensus.state().borrow().has_key_without_backup();
        Ok(has_key_without_backup && self.store.encrypted_values_exist().await?)
    }

    pub(super) fn watch(self, tasks: &Tasks) -> watch::Receiver<bool> {
        let (publish, is_lacking) = watch::channel(false);
        let check = job::from_fn((self, publish), |(backup, publish)| async move {
            publish.send_replace(backup.is_lacking().await?);
            Ok::<(), StoreError>(())
        });
        tasks.spawn_job(Job::new("key backup check").every(CHECK_INTERVAL).quiet(), check);
        is_lacking
    }
}

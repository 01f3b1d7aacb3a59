//! Checks whether deployment updates may destroy resources without a user's consent.

use anyhow::{Context, Result};
use conclave_config::NodeConfig;
use conclave_store::REINSTALL_ON_UPDATE_FAILURE;

use super::{Check, Verdict};

const CHECK_NAME: &str = "deployment updates";

/// Returns nothing if the database cannot be read, which the status reports.
pub(super) async fn reinstall_setting(config: &NodeConfig) -> Option<Check> {
    match read_setting(config).await {
        Ok(true) => {
            let detail = format!(
                "a failed update operation reinstalls its instance, which destroys its resources: to require consent \
                 for that, run `cfy config update {REINSTALL_ON_UPDATE_FAILURE}=false`"
            );
            Some(Check::new(CHECK_NAME, Verdict::Warning, detail))
        }
        Ok(false) => {
            let detail = "a failed update operation reinstalls its instance only with consent";
            Some(Check::new(CHECK_NAME, Verdict::Ok, detail))
        }
        Err(error) => {
            tracing::debug!(%error, "failed to read the workflow settings");
            None
        }
    }
}

async fn read_setting(config: &NodeConfig) -> Result<bool> {
    let identity = crate::check_config(config)?.context("the node is not initialized")?;
    let store = crate::open_store(config, &identity)?;
    Ok(store.reinstalls_on_update_failure().await?)
}

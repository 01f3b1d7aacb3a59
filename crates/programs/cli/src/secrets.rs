//! `conclave secrets`: manages the secrets encryption key.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Subcommand;
use conclave_cluster_state::settings::SECRETS_ROTATION;
use conclave_status::details::SecretsDetails;
use conclave_status::{ClusterStatus, NodeReport};
use serde_json::json;
use uuid::Uuid;

use crate::cluster::{NodeArgs, fetch_status};

/// Timeout for a key rotation. Re-encrypting ten thousand secrets takes a minute.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Subcommand)]
pub(crate) enum SecretsCommand {
    /// Create a new encryption key, and re-encrypt all secrets. Secrets stay available meanwhile.
    RotateKey(NodeArgs),
}

pub(crate) async fn run(command: SecretsCommand) -> Result<ExitCode> {
    match command {
        SecretsCommand::RotateKey(node) => rotate(&node).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Requests a key rotation and waits for it. The leader performs the rotation, so it completes even if this command is
/// interrupted.
async fn rotate(node: &NodeArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    let request_id = Uuid::new_v4();
    admin.propose(SECRETS_ROTATION.put(&request_id)).await?;
    let deadline = Instant::now() + ROTATION_TIMEOUT;
    loop {
        // Errors are ignored, because the local node may be losing its leader or restarting.
        let status = fetch_status(&config).await.ok();
        if let Some(done) = status.as_ref().and_then(|status| rotation_result(status, request_id)) {
            let SecretsDetails {
                generation,
                reencrypted,
                unreadable,
                ..
            } = *done;
            node.print_change(
                true,
                json!({"generation": generation, "sealed_anew": reencrypted, "unreadable": unreadable}),
                &format!("key {generation} now encrypts all secrets: {reencrypted} values were re-encrypted"),
            );
            if unreadable > 0 {
                bail!(
                    "{unreadable} values cannot be decrypted with any key of this cluster and were left unchanged; the \
                     leader's log lists them"
                );
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "timed out after {} s; the leader continues the rotation, and `conclave cluster status --json` \
                 shows its progress",
                ROTATION_TIMEOUT.as_secs()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the leader's result for a rotation request, once the rotation has finished.
fn rotation_result(status: &ClusterStatus, request_id: Uuid) -> Option<&SecretsDetails> {
    let mut rotations = status.reports().filter_map(NodeReport::secrets);
    rotations.find(|rotation| rotation.request_id == Some(request_id))
}

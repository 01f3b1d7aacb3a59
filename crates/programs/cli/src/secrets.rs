//! `conclave secrets`: manages the secrets encryption key.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Subcommand;
use conclave_cluster_state::Command;
use conclave_secrets::ROTATION_SETTING;
use serde_json::{Value, json};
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
    let request_id = Uuid::new_v4().to_string();
    let setting = Command::PutSetting {
        key: ROTATION_SETTING.into(),
        value: request_id.as_str().into(),
    };
    admin.propose(setting).await?;
    let deadline = Instant::now() + ROTATION_TIMEOUT;
    loop {
        // Errors are ignored, because the local node may be losing its leader or restarting.
        let status = fetch_status(&config).await.unwrap_or_default();
        if let Some(done) = rotation_result(&status, &request_id) {
            let text = format!(
                "key {} now encrypts all secrets: {} values were re-encrypted",
                done["generation"], done["sealed_anew"]
            );
            node.print_result(&done, &text);
            if done["unreadable"] != 0 {
                bail!(
                    "{} values cannot be decrypted with any key of this cluster and were left unchanged; the \
                     leader's log lists them",
                    done["unreadable"]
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
fn rotation_result(status: &Value, request_id: &str) -> Option<Value> {
    let nodes = status["nodes"].as_array()?.iter();
    let mut rotations = nodes.map(|node| &node["report"]["parts"]["secrets"]["details"]);
    let done = rotations.find(|rotation| rotation["order"] == request_id)?;
    Some(json!({
        "generation": done["generation"], "sealed_anew": done["sealed_anew"], "unreadable": done["unreadable"],
    }))
}

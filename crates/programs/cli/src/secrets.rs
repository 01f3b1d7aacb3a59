//! `conclave secrets`: the key that secrets are sealed with.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Subcommand;
use conclave_catalog::Command;
use conclave_secrets::ROTATION_SETTING;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cluster::{Node, fetch_status};

/// Ten thousand secrets take a minute.
const DEADLINE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(100);

#[derive(Subcommand)]
pub(crate) enum SecretsCommand {
    /// Create a new encryption key, and re-encrypt all secrets. Secrets stay available meanwhile.
    RotateKey(Node),
}

pub(crate) async fn run(command: SecretsCommand) -> Result<ExitCode> {
    match command {
        SecretsCommand::RotateKey(node) => rotate(&node).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The leader does it: whatever becomes of this command, the order is carried out.
async fn rotate(node: &Node) -> Result<()> {
    let (config, admin) = node.connect()?;
    let order = Uuid::new_v4().to_string();
    let setting = Command::PutSetting {
        key: ROTATION_SETTING.into(),
        value: order.as_str().into(),
    };
    admin.propose(setting).await?;
    let end = Instant::now() + DEADLINE;
    loop {
        // The node that is asked may be about to lose its leader, or be restarted.
        let status = fetch_status(&config).await.unwrap_or_default();
        if let Some(done) = carried_out(&status, &order) {
            let text = format!(
                "key {} now encrypts all secrets: {} values were re-encrypted",
                done["generation"], done["sealed_anew"]
            );
            node.answer(&done, &text);
            if done["unreadable"] != 0 {
                bail!(
                    "{} values cannot be decrypted with any key of this cluster and were left unchanged; the \
                     leader's log lists them",
                    done["unreadable"]
                );
            }
            return Ok(());
        }
        if Instant::now() >= end {
            bail!(
                "timed out after {} s; the leader continues the rotation, and `conclave cluster status --json` \
                 shows its progress",
                DEADLINE.as_secs()
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// What the leader says of the order once it is done.
fn carried_out(status: &Value, order: &str) -> Option<Value> {
    let nodes = status["nodes"].as_array()?.iter();
    let mut rotations = nodes.map(|node| &node["report"]["parts"]["secrets"]["details"]);
    let done = rotations.find(|rotation| rotation["order"] == order)?;
    Some(json!({
        "generation": done["generation"], "sealed_anew": done["sealed_anew"], "unreadable": done["unreadable"],
    }))
}

//! `conclave doctor` and `conclave support-bundle`: diagnose a node, also without quorum.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use conclave_config::{Host, NodeConfig};
use conclave_node::doctor::{Check, Verdict, examine};
use serde_json::json;

use crate::cluster::{NodeArgs, fetch_status};

const REDACTED: &str = "(removed)";

#[derive(clap::Args)]
pub(crate) struct DoctorCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Also check the connection to this machine, for example before joining it. Members are always checked.
    #[arg(long = "peer", value_name = "ADDRESS", value_parser = |text: &str| Host::try_from(text.to_owned()))]
    peers: Vec<Host>,
}

#[derive(clap::Args)]
pub(crate) struct BundleCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Path of the zip file to create.
    file: PathBuf,
}

pub(crate) async fn run(command: DoctorCommand) -> Result<ExitCode> {
    let peers: Vec<String> = command.peers.iter().map(ToString::to_string).collect();
    let checks = examine(&command.node.load()?, &peers, &std::env::current_exe()?).await?;
    command
        .node
        .print_result(&json!({"checks": checks}), &format_checks(&checks));
    let has_failed = checks.iter().any(|check| check.verdict == Verdict::Failed);
    Ok(if has_failed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

fn format_checks(checks: &[Check]) -> String {
    let width = checks.iter().map(|check| check.name.len()).max().unwrap_or(0);
    let lines = checks.iter().map(|check| {
        let verdict = match check.verdict {
            Verdict::Ok => "ok",
            Verdict::Warning => "warning",
            Verdict::Failed => "FAILED",
        };
        format!("{verdict:8} {:width$}  {}", check.name, check.detail)
    });
    lines.collect::<Vec<_>>().join("\n")
}

pub(crate) async fn support_bundle(BundleCommand { node, file }: BundleCommand) -> Result<()> {
    let config = node.load()?;
    let checks = examine(&config, &[], &std::env::current_exe()?).await?;
    let status = fetch_status(&config)
        .await
        .map_or_else(|error| json!({"error": format!("{error:#}")}), |status| json!(status));
    let os_release = std::fs::read_to_string("/etc/os-release").unwrap_or_else(|error| error.to_string());
    let files = vec![
        (
            "version.txt",
            format!("conclave {}\n{os_release}", crate::VERSION).into(),
        ),
        ("doctor.txt", (format_checks(&checks) + "\n").into()),
        ("status.json", serde_json::to_vec_pretty(&status)?),
        (
            "configuration.json",
            serde_json::to_vec_pretty(&redacted(config.clone()))?,
        ),
    ];
    let archive = conclave_node::support_bundle(&config.node.name, &config.data_dir, files)?;
    write_new_file(&file, &archive).with_context(|| format!("create {}", file.display()))?;
    let text = format!(
        "wrote {}; it has no keys, but read its logs before you share it",
        file.display()
    );
    node.print_result(&json!({"file": file}), &text);
    Ok(())
}

/// Creates a file that only its owner can read. A failure leaves no partial file, and an existing file is kept.
fn write_new_file(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let absolute = std::path::absolute(path)?;
    let mut file = tempfile::NamedTempFile::new_in(absolute.parent().unwrap_or(&absolute))?;
    file.write_all(content)?;
    file.persist_noclobber(path)?;
    Ok(())
}

/// Removes the values that may contain credentials.
fn redacted(mut config: NodeConfig) -> NodeConfig {
    let webhooks = config.status_api.webhooks.iter_mut().map(|webhook| &mut webhook.url);
    let values = config
        .operations
        .environment
        .values_mut()
        .chain(webhooks)
        .chain(&mut config.uploads.plugin_catalog);
    values.for_each(|value| REDACTED.clone_into(value));
    config
}

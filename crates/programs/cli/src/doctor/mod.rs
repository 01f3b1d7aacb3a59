//! `conclave doctor` and `conclave support-bundle`: diagnose a node, also without quorum.

mod checklist;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use conclave_config::{Host, Key, NodeConfig, insert_nested, nested_value};
use conclave_node::doctor::{Check, Verdict, examine};
use conclave_status::DrillReport;
use serde_json::{Value, json};

use crate::cluster::{NodeArgs, fetch_from_status_api, fetch_status};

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
    let config = command.node.load()?;
    let checks = examine(&config, &peers, &std::env::current_exe()?).await?;
    let checklist = production_checklist(&config).await;
    let text = format!("{}\n\n{}", format_checks(&checks), checklist::format(&checklist));
    command
        .node
        .print_result(&json!({"checks": checks, "checklist": checklist}), &text);
    let has_failed = checks.iter().any(|check| check.verdict == Verdict::Failed);
    Ok(if has_failed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// An item whose evidence cannot be fetched stays open.
async fn production_checklist(config: &NodeConfig) -> Vec<checklist::Item> {
    let drills = fetch_from_status_api::<Vec<DrillReport>>(config, "/v1/cluster/drills?limit=1");
    let (status, drills) = tokio::join!(fetch_status(config), drills);
    let drill_passed = drills.unwrap_or_default().first().map(|report| report.passed);
    checklist::build(config, status.ok().as_ref(), drill_passed)
}

pub(crate) fn format_checks(checks: &[Check]) -> String {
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
        ("configuration.json", serde_json::to_vec_pretty(&redacted(&config))?),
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
fn redacted(config: &NodeConfig) -> Value {
    let mut document = json!(config);
    for key in Key::all() {
        let replacement = match nested_value(&document, &key.name).filter(|value| key.is_secret(value)) {
            Some(Value::Object(fields)) => fields.keys().map(|name| (name.clone(), REDACTED)).collect(),
            Some(_) => json!(REDACTED),
            None => continue,
        };
        insert_nested(&mut document, &key.name, replacement);
    }
    document
}

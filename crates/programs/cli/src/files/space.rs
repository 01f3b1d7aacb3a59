//! `conclave files space`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use conclave_filesync::SpaceReport;
use conclave_types::format_size;

use super::connect;
use crate::cluster::NodeArgs;

#[derive(Args)]
pub(crate) struct SpaceArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Delete this node's unused contents and idle local copies, and the cluster's large previous versions.
    #[arg(long)]
    free: bool,
    /// Keep the previous versions.
    #[arg(long, requires = "free")]
    keep_history: bool,
}

pub(super) async fn run(args: SpaceArgs) -> Result<ExitCode> {
    let report = connect(&args.node)?.space(args.free, args.keep_history).await?;
    let is_changed = report.freed_bytes.is_some_and(|bytes| bytes > 0);
    args.node
        .print_change(is_changed, serde_json::to_value(&report)?, &describe(&report));
    Ok(if report.errors.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn row(name: &str, cells: &[impl AsRef<str>]) -> String {
    let mut line = format!("{name:<36}");
    for cell in cells {
        line += &format!(" {:>14}", cell.as_ref());
    }
    line
}

fn describe(report: &SpaceReport) -> String {
    let mut lines = Vec::from_iter(report.freed_bytes.map(|bytes| format!("Freed {}.", format_size(bytes))));
    lines.push(format!(
        "{} of {} are free. The node frees space automatically below {}.\n",
        format_size(report.free_bytes),
        format_size(report.total_bytes),
        format_size(report.target_free_bytes)
    ));
    lines.push(row("USED BY", &["SIZE", "CAN BE FREED"]));
    for usage in &report.uses {
        let sizes = [usage.used_bytes, usage.freeable_bytes];
        lines.push(row(usage.category.label(), &sizes.map(format_size)));
    }
    if !report.tenants.is_empty() {
        lines.extend([String::new(), row("TENANT", &["CURRENT", "HISTORY", "HISTORY LIMIT"])]);
    }
    for tenant in &report.tenants {
        let name = if tenant.tenant.is_empty() {
            "(no tenant)"
        } else {
            tenant.tenant.as_str()
        };
        let sizes = [tenant.current_bytes, tenant.history_bytes, tenant.history_limit_bytes];
        lines.push(row(name, &sizes.map(format_size)));
    }
    if !report.deployments.is_empty() {
        lines.extend([String::new(), row("LARGEST DEPLOYMENTS", &["CURRENT", "HISTORY"])]);
    }
    for deployment in &report.deployments {
        let name = format!("{}/{}", deployment.tenant, deployment.id);
        let sizes = [deployment.current_bytes, deployment.history_bytes];
        lines.push(row(&name, &sizes.map(format_size)));
    }
    if !report.kept.is_empty() {
        lines.push("\nKept until you delete it:".to_owned());
    }
    for kept in &report.kept {
        lines.push(format!("{:>10}  {}", format_size(kept.bytes), kept.path.display()));
    }
    lines.extend(report.errors.iter().map(|error| format!("! {error}")));
    lines.join("\n")
}

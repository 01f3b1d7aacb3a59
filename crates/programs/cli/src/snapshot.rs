//! `conclave snapshot`: inspects a snapshot file without a manager.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Subcommand;
use conclave_snapshots::{Findings, report_import};

use crate::out::print_line;

#[derive(Subcommand)]
pub(crate) enum SnapshotCommand {
    /// List what in a Cloudify snapshot will not work here, without restoring it. Exits with 1 if there is a problem.
    Check {
        /// The snapshot's zip file. It is unpacked below `TMPDIR`.
        file: PathBuf,
        /// A Python interpreter for plugins that is not on `PATH`, as in `operations.interpreters`.
        #[arg(long = "interpreter", value_name = "PATH")]
        interpreters: Vec<PathBuf>,
        /// Print the report as JSON.
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(
    SnapshotCommand::Check {
        file,
        interpreters,
        json,
    }: SnapshotCommand,
) -> Result<ExitCode> {
    let work_dir = tempfile::tempdir().context("create a temporary directory")?;
    let report = report_import(&file, work_dir.path(), &conclave_plugins::python_check(&interpreters))?;
    if json {
        print_line(serde_json::to_string_pretty(&report)?);
    } else {
        for line in report.count_lines() {
            print_line(line);
        }
        print_findings("Will not work", &report.problems);
        print_findings("Notes", &report.notes);
    }
    Ok(ExitCode::from(u8::from(!report.problems.is_empty())))
}

fn print_findings(title: &str, findings: &Findings) {
    print_line(format!(
        "\n{title}:{}",
        if findings.is_empty() { " nothing was found" } else { "" }
    ));
    for (reason, subjects) in findings {
        print_line(format!("- {reason}"));
        subjects.iter().for_each(|subject| print_line(format!("    {subject}")));
    }
}

//! `conclave blueprint validate`: reports the errors and likely mistakes of blueprints, as text or as JSON.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use conclave_blueprint::{OfflineValidation, validate_offline};
use serde::Serialize;
use serde_json::json;

use super::rendering::{count, display_path, print_errors, render_diagnostic};
use super::{advise_resolve, resolver};
use crate::out::print_line;

/// The output of `--json` (docs/applications/blueprints.md#output-for-editors-and-pipelines).
#[derive(Serialize)]
struct Report {
    valid: bool,
    /// The plugin imports whose uses were not checked.
    unchecked_plugins: Vec<String>,
    findings: Vec<Finding>,
}

#[derive(Serialize)]
struct Finding {
    file: String,
    line: u32,
    column: u32,
    severity: Severity,
    message: String,
    suggestion: Option<String>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Error,
    Warning,
    Note,
}

impl Report {
    fn add(&mut self, main: &Path, validation: &OfflineValidation) {
        self.valid &= validation.errors.is_empty();
        for plugin in &validation.missing_plugins {
            if !self.unchecked_plugins.contains(plugin) {
                self.unchecked_plugins.push(plugin.clone());
            }
        }
        let mut findings = Vec::new();
        for (severity, diagnostics) in [
            (Severity::Error, &validation.errors),
            (Severity::Warning, &validation.warnings),
            (Severity::Note, &validation.notes),
        ] {
            for diagnostic in diagnostics {
                findings.push(Finding {
                    file: display_path(main, diagnostic),
                    line: diagnostic.line,
                    column: diagnostic.column,
                    severity,
                    message: diagnostic.message.clone(),
                    suggestion: diagnostic.suggestion.clone(),
                });
            }
        }
        findings.sort_by(|a, b| (&a.file, a.line, a.column).cmp(&(&b.file, b.line, b.column)));
        self.findings.extend(findings);
    }
}

pub(super) fn run(files: &[PathBuf], resolve: &[PathBuf], fail_on_warnings: bool, json: bool) -> ExitCode {
    let mut report = Report {
        valid: true,
        unchecked_plugins: Vec::new(),
        findings: Vec::new(),
    };
    let mut has_warnings = false;
    for file in files {
        let validation = validate_file(file, resolve);
        has_warnings |= !validation.warnings.is_empty();
        report.add(file, &validation);
        if !json {
            print_text(file, validation);
        }
    }
    if json {
        print_line(json!(report));
    }
    if !report.valid || (fail_on_warnings && has_warnings) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

fn validate_file(file: &Path, resolve: &[PathBuf]) -> OfflineValidation {
    match resolver(file, resolve) {
        Ok((name, resolver)) => {
            let mut validation = validate_offline(&name, &resolver);
            advise_resolve(&mut validation.errors);
            validation
        }
        Err(errors) => OfflineValidation {
            errors: errors.0,
            warnings: Vec::new(),
            notes: Vec::new(),
            missing_plugins: Vec::new(),
        },
    }
}

fn print_text(main: &Path, validation: OfflineValidation) {
    for note in &validation.notes {
        let file = display_path(main, note);
        eprintln!("note: {file}:{}:{}: {}", note.line, note.column, note.message);
    }
    let is_complete = validation.missing_plugins.is_empty();
    if !is_complete {
        eprintln!("help: to check everything, pass each plugin's YAML file with `--resolve plugin.yaml`");
    }
    for warning in &validation.warnings {
        eprintln!("{}", render_diagnostic(main, "warning", warning));
    }
    if !validation.errors.is_empty() {
        print_errors(main, validation.errors);
        return;
    }
    let mut verdict = vec!["valid".to_owned()];
    if !validation.warnings.is_empty() {
        verdict.push(format!("with {}", count(validation.warnings.len(), "warning")));
    }
    if !is_complete {
        let plugins = validation.missing_plugins.join(", ");
        verdict.push(format!("but not checked against {plugins}"));
    }
    print_line(format_args!("{}: {}", main.display(), verdict.join(", ")));
}

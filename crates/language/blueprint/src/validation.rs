//! Validates a blueprint for its author: parses it, and reports the likely mistakes that the language accepts
//! (docs/reference/language.md#likely-mistakes).

use crate::diagnostic::{Diagnostic, Diagnostics, ErrorReport};
use crate::lint::{Lint, LintLevel, find_lints};
use crate::missing_plugins::Definition;
use crate::parse::{ParseOptions, read};
use crate::plan::Plan;
use crate::replaced_relationships::find_replaced_relationships;
use crate::resolver::Resolver;

/// The result of validating a blueprint.
#[derive(Debug)]
pub struct Validation {
    pub plan: Result<Plan, Diagnostics>,
    /// Constructs in the blueprint's own files that are valid but probably unintended.
    pub warnings: Vec<Diagnostic>,
    /// The lost definitions and values in files that the author cannot correct.
    pub notes: Vec<Diagnostic>,
}

/// The result of validating a blueprint whose plugins may not be available.
#[derive(Debug)]
pub struct OfflineValidation {
    pub errors: Vec<Diagnostic>,
    /// See [`Validation::warnings`].
    pub warnings: Vec<Diagnostic>,
    /// [`Validation::notes`], and the plugins and types that were not checked.
    pub notes: Vec<Diagnostic>,
    /// The plugin imports that could not be resolved. If there is none, the result is that of [`validate`].
    pub missing_plugins: Vec<String>,
}

/// Parses a blueprint and checks it for likely mistakes. A definition or value that the blueprint's own files would
/// lose is an error.
pub fn validate(main: &str, resolver: &dyn Resolver) -> Validation {
    check(main, resolver, ErrorReport::default(), true).0
}

/// Like [`validate`], but accepts every blueprint that [`crate::parse`] accepts. The other errors become warnings.
pub fn validate_leniently(main: &str, resolver: &dyn Resolver) -> Validation {
    check(main, resolver, ErrorReport::default(), false).0
}

/// Like [`validate`], but assumes that the plugins which the resolver lacks define the blueprint's unknown types.
pub fn validate_offline(main: &str, resolver: &dyn Resolver) -> OfflineValidation {
    let (validation, report) = check(main, resolver, ErrorReport::allowing_missing_plugins(), true);
    let mut notes = report.diagnostics(report.missing_plugins.notes());
    notes.extend(validation.notes);
    OfflineValidation {
        errors: validation.plan.err().map(|errors| errors.0).unwrap_or_default(),
        warnings: validation.warnings,
        notes,
        missing_plugins: report.missing_plugins.imports(),
    }
}

fn check(main: &str, resolver: &dyn Resolver, report: ErrorReport, is_strict: bool) -> (Validation, ErrorReport) {
    let (plan, loaded, report) = read(main, resolver, &ParseOptions::default(), report);
    let mut lost_definitions = report.duplicate_keys();
    let mut lints = report.missing_plugins.near_misses();
    if let Some(loaded) = &loaded {
        lints.extend(find_lints(&loaded.document, &report));
        if let Ok(plan) = &plan
            && !report.missing_plugins.has_assumed(Definition::RelationshipType)
        {
            lost_definitions.extend(find_replaced_relationships(plan, &loaded.document));
        }
    }
    for (error, position) in lost_definitions {
        lints.push(Lint::loss(error, position));
    }

    let (mut errors, mut warnings, mut notes) = (Vec::new(), Vec::new(), Vec::new());
    for lint in lints {
        match (lint.level, report.is_in_own_file(lint.position)) {
            (LintLevel::Loss, true) if is_strict => errors.push(lint),
            (_, true) => warnings.push(lint),
            (LintLevel::Loss, false) => notes.push(lint),
            (LintLevel::Suspicious, false) => {}
        }
    }
    let errors = report.diagnostics(errors);
    let plan = match plan {
        Ok(plan) if errors.is_empty() => Ok(plan),
        Ok(_) => Err(Diagnostics(errors)),
        Err(Diagnostics(parse_errors)) => Err(Diagnostics([parse_errors, errors].concat())),
    };
    let validation = Validation {
        plan,
        warnings: report.diagnostics(warnings),
        notes: report.diagnostics(notes),
    };
    (validation, report)
}

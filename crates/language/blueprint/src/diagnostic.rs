//! Diagnostics: errors with their position in a source file and a "did you mean" suggestion.

use std::fmt;

use conclave_yaml::{RespelledScalars, SharedStr, SourcePosition};

use crate::lint::Lint;
use crate::missing_plugins::MissingPlugins;
use crate::{BlueprintError, ErrorClass};

/// A blueprint error with its source position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnostic {
    pub class: ErrorClass,
    /// The error code (docs/reference/language.md#errors), if the class has codes.
    pub code: Option<i32>,
    pub message: String,
    /// The file name; empty if the error does not belong to a file.
    pub file: String,
    /// The line, starting at 1; 0 if the error has no position.
    pub line: u32,
    /// The column, starting at 1; 0 if the error has no position.
    pub column: u32,
    /// The dotted path of the element within the blueprint.
    pub path: String,
    /// The text of the source line; empty if it is not available.
    pub source_line: String,
    /// A similar known name, for "did you mean".
    pub suggestion: Option<String>,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if let Some(name) = &self.suggestion {
            write!(f, "; did you mean '{name}'?")?;
        }
        if !self.file.is_empty() {
            write!(f, "\n  in: {}", self.file)?;
        }
        if self.line > 0 {
            write!(f, "\n  in line: {}, column: {}", self.line, self.column)?;
        }
        if !self.path.is_empty() {
            write!(f, "\n  path: {}", self.path)?;
        }
        Ok(())
    }
}

/// All errors of a blueprint, in reporting order. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl Diagnostics {
    /// Returns the error to report to clients that expect only one.
    pub fn first(&self) -> &Diagnostic {
        self.0.first().expect("diagnostics are never empty")
    }
}

/// Maximum number of errors that are reported. Users would not read more.
const MAX_ERRORS: usize = 200;

/// A source file: its display name and its contents.
pub(crate) struct Source {
    pub(crate) name: String,
    pub(crate) text: SharedStr,
    /// See [`crate::Resolver::is_own_file`].
    is_own: bool,
}

/// Collects errors while a blueprint is parsed.
#[derive(Default)]
pub(crate) struct ErrorReport {
    sources: Vec<Source>,
    errors: Vec<(Rank, Diagnostic)>,
    stage: Stage,
    pub(crate) missing_plugins: MissingPlugins,
}

/// The parsing stage in which an error is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Stage {
    /// Files are read and merged.
    #[default]
    Load,
    /// The elements of the plan are built.
    Build,
    /// The finished plan is checked.
    Check,
}

/// Sort key for the order in which Cloudify would find the errors. Cloudify reports only the first error, so this order
/// determines what clients see.
type Rank = (Stage, usize);

/// The sections in the order in which Cloudify processes them: in reverse, except that dependencies come first.
const SECTIONS: [&str; 18] = [
    "resource_tags",
    "deployment_settings",
    "blueprint_labels",
    "labels",
    "capabilities",
    "data_types",
    "outputs",
    "plugins",
    "workflows",
    "node_types",
    "node_templates",
    "policy_types",
    "policy_triggers",
    "groups",
    "policies",
    "relationships",
    "inputs",
    "metadata",
];

fn rank(stage: Stage, error: &BlueprintError) -> Rank {
    /// The error code for a dependency cycle. Cycles are detected before anything else is checked.
    const CYCLE_ERROR_CODE: i32 = 100;
    let section = error.path.split('.').next().unwrap_or_default();
    let index = match stage {
        Stage::Build if error.code == Some(CYCLE_ERROR_CODE) => 0,
        Stage::Build => {
            SECTIONS
                .iter()
                .position(|known| *known == section)
                .unwrap_or(SECTIONS.len())
                + 1
        }
        Stage::Load | Stage::Check => 0,
    };
    (stage, index)
}

impl ErrorReport {
    /// Creates a report for which the import of a plugin that is not available is no error.
    pub(crate) fn allowing_missing_plugins() -> Self {
        Self {
            missing_plugins: MissingPlugins::allowed(),
            ..Self::default()
        }
    }

    /// Registers a file and returns the number that its source positions carry. Returns `None` if there are too many
    /// files.
    pub(crate) fn add_source(&mut self, name: &str, text: SharedStr, is_own: bool) -> Option<u16> {
        let number = u16::try_from(self.sources.len()).ok()?;
        self.sources.push(Source {
            name: name.to_owned(),
            text,
            is_own,
        });
        Some(number)
    }

    pub(crate) fn source_name(&self, position: SourcePosition) -> &str {
        self.sources
            .get(usize::from(position.source))
            .map_or("", |source| source.name.as_str())
    }

    pub(crate) fn set_stage(&mut self, stage: Stage) {
        self.stage = stage;
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.errors.is_empty()
    }

    pub(crate) fn error_count(&self) -> usize {
        self.errors.len()
    }

    /// Adds an error at a source position, unless the same message was already reported there.
    pub(crate) fn add(&mut self, error: BlueprintError, position: SourcePosition) {
        self.add_with_suggestion(error, position, None);
    }

    pub(crate) fn add_with_suggestion(
        &mut self,
        error: BlueprintError,
        position: SourcePosition,
        suggestion: Option<String>,
    ) {
        if self.errors.len() >= MAX_ERRORS {
            return;
        }
        let rank = rank(self.stage, &error);
        let mut diagnostic = self.diagnostic(error, position, suggestion);
        if let Some(source) = self.sources.get(usize::from(position.source)) {
            conclave_yaml::explain_unusual_space(&mut diagnostic.message, &source.text, position.line);
        }
        let is_known = |known: &Diagnostic| {
            (&known.file, known.line, known.column, &known.message)
                == (
                    &diagnostic.file,
                    diagnostic.line,
                    diagnostic.column,
                    &diagnostic.message,
                )
        };
        if !self.errors.iter().any(|(_, known)| is_known(known)) {
            self.errors.push((rank, diagnostic));
        }
    }

    fn diagnostic(&self, error: BlueprintError, position: SourcePosition, suggestion: Option<String>) -> Diagnostic {
        let source = self.sources.get(usize::from(position.source));
        let source_line = source
            .and_then(|source| source.text.lines().nth((position.line as usize).checked_sub(1)?))
            .unwrap_or_default();
        // Users count columns in characters, but the YAML parser counts bytes.
        let before = source_line.get(..usize::from(position.column).saturating_sub(1));
        let column = before.map_or(u32::from(position.column), |before| {
            u32::try_from(before.chars().count()).map_or(u32::MAX, |count| count + 1)
        });
        Diagnostic {
            class: error.class,
            code: error.code,
            message: error.message,
            file: source.map_or_else(String::new, |source| source.name.clone()),
            line: position.line,
            column: if position.line > 0 { column } else { 0 },
            path: error.path,
            source_line: source_line.to_owned(),
            suggestion,
        }
    }

    /// Converts lints to diagnostics in source order, without recording them as errors.
    pub(crate) fn diagnostics(&self, mut lints: Vec<Lint>) -> Vec<Diagnostic> {
        lints.sort_by_key(|lint| (lint.position.source, lint.position.line, lint.position.column));
        // An anchored value is visited once for each of its aliases.
        lints.dedup_by(|a, b| a.position == b.position && a.error.message == b.error.message);
        lints.truncate(MAX_ERRORS);
        let diagnostic = |lint: Lint| self.diagnostic(lint.error, lint.position, lint.suggestion);
        lints.into_iter().map(diagnostic).collect()
    }

    /// Parses a file again to find the scalars that have lost their spelling.
    pub(crate) fn respelled_scalars(&self, source: u16) -> RespelledScalars {
        let text = self.sources.get(usize::from(source)).map_or("", |source| &*source.text);
        conclave_yaml::respelled_scalars(text, source, &conclave_yaml::Limits::default())
    }

    pub(crate) fn is_in_own_file(&self, position: SourcePosition) -> bool {
        let source = self.sources.get(usize::from(position.source));
        source.is_some_and(|source| source.is_own)
    }

    /// Returns an error for each key that is defined twice in one mapping. The language uses the later definition,
    /// but a duplicate is almost always a mistake.
    pub(crate) fn duplicate_keys(&self) -> Vec<(BlueprintError, SourcePosition)> {
        let mut errors = Vec::new();
        for (source, number) in self.sources.iter().zip(0..) {
            for repeated in conclave_yaml::duplicate_keys(&source.text, number, &conclave_yaml::Limits::default()) {
                let key = repeated.key;
                let line = repeated.first.line;
                let message = format!("'{key}' is defined twice: this definition replaces the one in line {line}");
                errors.push((BlueprintError::new(ErrorClass::Format, message, ""), repeated.duplicate));
            }
        }
        errors
    }

    /// Removes all errors from the report and returns them in reporting order.
    pub(crate) fn finish(&mut self) -> Diagnostics {
        if self.errors.is_empty() {
            let reason = "the blueprint cannot be read";
            self.add(
                BlueprintError::new(ErrorClass::Format, reason, ""),
                SourcePosition::default(),
            );
        }
        self.errors.sort_by_key(|(rank, _)| *rank);
        Diagnostics(
            std::mem::take(&mut self.errors)
                .into_iter()
                .map(|(_, error)| error)
                .collect(),
        )
    }
}

/// Returns the known name that is most similar to an unknown name, if any is close enough.
pub(crate) fn closest_name<'n>(name: &str, known: impl IntoIterator<Item = &'n str>) -> Option<String> {
    closest_name_within(name, known, 4)
}

/// Like [`closest_name`], with at most `max_edits` edits. A short name allows fewer.
pub(crate) fn closest_name_within<'n>(
    name: &str,
    known: impl IntoIterator<Item = &'n str>,
    max_edits: usize,
) -> Option<String> {
    /// Maximum length of a compared name. Longer names are not treated as typos, and the comparison takes quadratic
    /// time.
    const MAX_NAME_BYTES: usize = 120;
    /// Maximum number of known names that are compared.
    const MAX_CANDIDATES: usize = 5_000;
    if name.len() > MAX_NAME_BYTES {
        return None;
    }
    let max_edits = (name.chars().count() / 3).clamp(1, max_edits);
    known
        .into_iter()
        .take(MAX_CANDIDATES)
        .filter(|known| known.len() <= MAX_NAME_BYTES && known.len().abs_diff(name.len()) <= max_edits * 4)
        .map(|known| (edit_distance(name, known), known))
        .filter(|(edits, _)| (1..=max_edits).contains(edits))
        .min()
        .map(|(_, known)| known.to_owned())
}

/// Returns the case-insensitive edit distance: the number of substituted, missing, extra or transposed characters.
fn edit_distance(a: &str, b: &str) -> usize {
    // A difference in case alone counts as one edit.
    let minimum = usize::from(a != b);
    let a: Vec<char> = a.to_lowercase().chars().collect();
    let b: Vec<char> = b.to_lowercase().chars().collect();
    let mut before: Vec<usize> = Vec::new();
    let mut last: Vec<usize> = (0..=b.len()).collect();
    for i in 0..a.len() {
        let mut current = vec![i + 1; b.len() + 1];
        for j in 0..b.len() {
            let changed = last[j] + usize::from(a[i] != b[j]);
            let swapped = if i > 0 && j > 0 && a[i] == b[j - 1] && a[i - 1] == b[j] {
                before[j - 1] + 1
            } else {
                usize::MAX
            };
            current[j + 1] = changed.min(current[j] + 1).min(last[j + 1] + 1).min(swapped);
        }
        before = std::mem::replace(&mut last, current);
    }
    last[b.len()].max(minimum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_name_suggests_only_similar_names() {
        let known = ["cloudify.nodes.Compute", "cloudify.nodes.Root", "a"];
        assert_eq!(
            closest_name("cloudify.nodes.Compte", known).as_deref(),
            Some("cloudify.nodes.Compute")
        );
        assert_eq!(
            closest_name("cloudify.nodes.Rooot", known).as_deref(),
            Some("cloudify.nodes.Root")
        );
        assert_eq!(
            closest_name("get_inptu", ["get_input", "get_property"]).as_deref(),
            Some("get_input")
        );
        assert_eq!(closest_name("A", known).as_deref(), Some("a"));
        assert_eq!(closest_name("something.else", known), None);
        assert_eq!(closest_name("", [""]), None);
    }

    #[test]
    fn duplicate_error_is_reported_once_with_its_source_line() {
        let mut report = ErrorReport::default();
        let number = report.add_source("a.yaml", "x: 1\ny: 2\n".into(), true).unwrap();
        let position = SourcePosition {
            source: number,
            line: 2,
            column: 4,
        };
        report.add(BlueprintError::logic(7, "no such type", "y"), position);
        report.add(BlueprintError::logic(7, "no such type", "y"), position);
        let errors = report.finish().0;
        assert_eq!(errors.len(), 1);
        assert_eq!(errors[0].source_line, "y: 2");
        assert_eq!(
            errors[0].to_string(),
            "no such type\n  in: a.yaml\n  in line: 2, column: 4\n  path: y"
        );
    }
}

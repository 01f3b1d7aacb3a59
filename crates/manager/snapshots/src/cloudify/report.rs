//! The account of what an import keeps, changes and leaves out.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

/// Maximum number of objects that one event of the restore names.
const MAX_SUBJECTS_PER_EVENT: usize = 100;

/// The result of importing a snapshot.
#[derive(Debug, Default, Serialize)]
pub struct ImportReport {
    /// The number of objects that are imported, by kind.
    pub imported: BTreeMap<String, u64>,
    /// The number of objects that are left out, by kind.
    pub left_out: BTreeMap<String, u64>,
    /// The things that will not work. Each reason has the objects that it affects.
    pub problems: Findings,
    /// The things that change, or need a step after the import.
    pub notes: Findings,
    /// The schedules that were enabled on Cloudify. The import disables them.
    #[serde(default)]
    pub enabled_schedules: Vec<EnabledSchedule>,
}

/// The affected objects, by reason.
pub type Findings = BTreeMap<String, BTreeSet<String>>;

/// A schedule that the operator enables at the end of the cutover.
#[derive(Debug, Serialize)]
pub struct EnabledSchedule {
    pub tenant: String,
    pub deployment: String,
    pub id: String,
}

impl ImportReport {
    pub(super) fn add_problem(&mut self, reason: &str, subject: String) {
        self.problems.entry(reason.to_owned()).or_default().insert(subject);
    }

    pub(super) fn add_note(&mut self, reason: &str, subject: String) {
        self.notes.entry(reason.to_owned()).or_default().insert(subject);
    }

    /// Adds a note that concerns no particular object.
    pub(super) fn add_general_note(&mut self, text: &str) {
        self.notes.entry(text.to_owned()).or_default();
    }

    /// Returns one line with the numbers of imported objects, and one with those of the others.
    pub fn count_lines(&self) -> [String; 2] {
        let line = |title: &str, counts: &BTreeMap<String, u64>| {
            let describe = |(kind, count): (&String, &u64)| format!("{count} {}", kind.replace('_', " "));
            let parts: Vec<String> = counts.iter().map(describe).collect();
            if parts.is_empty() {
                return format!("{title}: nothing");
            }
            format!("{title}: {}", parts.join(", "))
        };
        [line("Imported", &self.imported), line("Left out", &self.left_out)]
    }

    /// Returns the report as the messages of the restore's events.
    pub(crate) fn messages(&self) -> Vec<String> {
        let mut messages = Vec::from(self.count_lines());
        for (reason, subjects) in self.problems.iter().chain(&self.notes) {
            if subjects.is_empty() {
                messages.push(reason.clone());
            }
            let subjects: Vec<&str> = subjects.iter().map(String::as_str).collect();
            for chunk in subjects.chunks(MAX_SUBJECTS_PER_EVENT) {
                messages.push(format!("{reason}. This affects: {}", chunk.join("; ")));
            }
        }
        messages
    }
}

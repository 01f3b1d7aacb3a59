//! The name, labels and schedules that an update changes.

use conclave_model::{DeploymentUpdate, stored};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::formatting::pluralize;
use crate::status_icons::StatusIcon;

#[derive(Default, Deserialize)]
#[serde(default)]
struct NewLabel {
    key: String,
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NewSchedule {
    id: String,
    workflow: String,
    parameters: Value,
    recurrence: Option<String>,
    weekdays: Option<Vec<String>>,
    next_occurrence: Option<String>,
    enabled: bool,
}

/// Labels have the form `key: value`.
pub(super) struct SideEffects {
    new_name: Option<String>,
    removed_labels: Vec<String>,
    added_labels: Vec<String>,
    /// A schedule that is also in `added_schedules` is replaced.
    removed_schedules: Vec<String>,
    added_schedules: Vec<NewSchedule>,
}

impl SideEffects {
    pub(super) fn of(update: &DeploymentUpdate) -> Self {
        let added: Vec<NewLabel> = stored::read(&update.labels_to_create);
        let removed = &update.labels_to_delete;
        Self {
            new_name: update.new_display_name.clone(),
            removed_labels: Vec::from_iter(removed.iter().map(|label| format!("{}: {}", label.key, label.value))),
            added_labels: Vec::from_iter(added.iter().map(|label| format!("{}: {}", label.key, label.value))),
            removed_schedules: stored::read(&update.schedules_to_delete),
            added_schedules: stored::read(&update.schedules_to_create),
        }
    }

    /// Returns a value that is equal for two previews of the same changes. It omits the times, which can be relative.
    pub(super) fn identity(&self) -> Value {
        let added_schedules = Vec::from_iter(self.added_schedules.iter().map(|schedule| &schedule.id));
        json!([
            self.new_name,
            self.removed_labels,
            self.added_labels,
            self.removed_schedules,
            added_schedules
        ])
    }

    fn deleted_schedules(&self) -> impl Iterator<Item = &String> {
        let is_replaced = |id: &String| self.added_schedules.iter().any(|schedule| schedule.id == *id);
        self.removed_schedules.iter().filter(move |id| !is_replaced(id))
    }

    fn count(&self) -> usize {
        let labels = self.removed_labels.len() + self.added_labels.len();
        labels + self.deleted_schedules().count() + self.added_schedules.len()
    }

    pub(super) fn summary(&self) -> String {
        let mut sentences = Vec::new();
        if let Some(name) = &self.new_name {
            sentences.push(format!("The deployment is renamed to {name}."));
        }
        if self.count() > 0 {
            sentences.push(format!(
                "{} to labels and schedules.",
                pluralize(self.count(), "change")
            ));
        }
        sentences.join(" ")
    }

    pub(super) fn html(&self) -> Markup {
        let remove = StatusIcon::Failed.with_label("Remove");
        let add = StatusIcon::NotCreated.with_label("Add");
        let replace = StatusIcon::Warning.with_label("Replace");
        let row = |action: &Markup, kind: &str, name: &str, details: Markup| {
            html! { tr { td { (action) } td { (kind) } td { strong { (name) } " " (details) } } }
        };
        html! { section #side-effects aria-labelledby="side-effects-title" hidden[self.count() == 0] {
            h2 #side-effects-title { "Labels and schedules (" (self.count()) ")" }
            div.scroll tabindex="0" role="group" aria-label="Labels and schedules" { table {
                thead { tr { th { "Action" } th { "Kind" } th { "Name" } } }
                tbody {
                    @for label in &self.removed_labels { (row(&remove, "Label", label, html! {})) }
                    @for label in &self.added_labels { (row(&add, "Label", label, html! {})) }
                    @for id in self.deleted_schedules() { (row(&remove, "Schedule", id, html! {})) }
                    @for schedule in &self.added_schedules {
                        @let action = if self.removed_schedules.contains(&schedule.id) { &replace } else { &add };
                        (row(action, "Schedule", &schedule.id, describe_schedule(schedule)))
                    }
                }
            } }
        } }
    }
}

fn describe_schedule(schedule: &NewSchedule) -> Markup {
    let has_parameters = schedule
        .parameters
        .as_object()
        .is_some_and(|parameters| !parameters.is_empty());
    html! {
        "runs " code { (schedule.workflow) }
        @if has_parameters { " with " code { (schedule.parameters) } }
        @if let Some(recurrence) = &schedule.recurrence { ", recurrence " code { (recurrence) } }
        @if let Some(weekdays) = &schedule.weekdays { ", on " (weekdays.join(", ")) }
        @if !schedule.enabled { ", disabled" }
        @else if let Some(next) = &schedule.next_occurrence { ", first at " time datetime=(next) { (next) } }
    }
}

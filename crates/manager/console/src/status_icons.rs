//! Status icons. Each status has the same icon on every page.

use maud::{Markup, PreEscaped, html};
use serde_json::Value;

use crate::api::text;

/// The icon and colour of a status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StatusIcon {
    Failed,
    Retrying,
    Warning,
    InProgress,
    Stopping,
    Waiting,
    Stopped,
    NotCreated,
    Active,
    Succeeded,
}

/// The SVG sprite with all icons, included once per page.
const SPRITE: &str = r##"<svg class="sprite">
<symbol id="run" viewBox="0 0 12 12"><rect class="f" x="1" y="1" width="10" height="10" rx="2"/></symbol>
<symbol id="come" viewBox="0 0 12 12"><rect class="o" x="1.75" y="1.75" width="8.5" height="8.5" rx="1.5"/><path class="f" d="M2 2h4v8H2z"/></symbol>
<symbol id="go" viewBox="0 0 12 12"><rect class="o" x="1.75" y="1.75" width="8.5" height="8.5" rx="1.5"/><path class="f" d="M2 7.5h8V10H2z"/></symbol>
<symbol id="none" viewBox="0 0 12 12"><rect class="o" x="1.75" y="1.75" width="8.5" height="8.5" rx="1.5"/></symbol>
<symbol id="ill" viewBox="0 0 12 12"><rect class="f" width="12" height="12" rx="2.5"/><path class="x" d="M3.5 3.5l5 5M8.5 3.5l-5 5"/></symbol>
<symbol id="retry" viewBox="0 0 12 12"><path class="o" d="M10.2 6.6A4.3 4.3 0 1 1 8.6 2.7"/><path class="f" d="M7.2 4.9h4.3V.6z"/></symbol>
<symbol id="drift" viewBox="0 0 12 12"><path class="f" d="M6 .8 11.8 11H.2z"/></symbol>
<symbol id="done" viewBox="0 0 12 12"><path class="o" d="M1.8 6.4 4.8 9.4 10.2 2.9"/></symbol>
<symbol id="stop" viewBox="0 0 12 12"><path class="o" d="M2 6h8"/></symbol>
<symbol id="wait" viewBox="0 0 12 12"><circle class="o" cx="6" cy="6" r="4.5"/><path class="o" d="M6 3.6V6l1.8 1.2"/></symbol>
</svg>"##;

pub(crate) fn sprite() -> Markup {
    PreEscaped(SPRITE.to_owned())
}

impl StatusIcon {
    /// Returns the icon's symbol ID, which is also the CSS class for its colour.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Failed => "ill",
            Self::Retrying => "retry",
            Self::Warning => "drift",
            Self::InProgress => "come",
            Self::Stopping => "go",
            Self::Waiting => "wait",
            Self::Stopped => "stop",
            Self::NotCreated => "none",
            Self::Active => "run",
            Self::Succeeded => "done",
        }
    }

    /// Renders the icon hidden from screen readers, for use next to an equivalent label.
    pub(crate) fn decorative(self) -> Markup {
        let name = self.name();
        html! { svg class={"m " (name)} aria-hidden="true" { use href={"#" (name)} {} } }
    }

    /// Renders the icon alone, with `caption` for screen readers.
    pub(crate) fn with_aria_label(self, caption: &str) -> Markup {
        let name = self.name();
        html! { svg class={"m " (name)} role="img" aria-label=(caption) { use href={"#" (name)} {} } }
    }

    /// Renders the icon followed by a visible caption.
    pub(crate) fn with_label(self, caption: &str) -> Markup {
        html! { span.state { (self.decorative()) (caption) } }
    }
}

/// Returns the icon and label for an execution's status.
pub(crate) fn execution_status(execution: &Value) -> (StatusIcon, &'static str) {
    match text(execution, "status") {
        "terminated" => (StatusIcon::Succeeded, "Succeeded"),
        "failed" => (StatusIcon::Failed, "Failed"),
        "cancelled" => (StatusIcon::Stopped, "Cancelled"),
        "cancelling" | "force_cancelling" | "kill_cancelling" => (StatusIcon::Stopping, "Cancelling"),
        "queued" => (StatusIcon::Waiting, "Queued"),
        "scheduled" => (StatusIcon::Waiting, "Scheduled"),
        "pending" => (StatusIcon::Waiting, "Pending"),
        _ if is_retrying(execution) => (StatusIcon::Retrying, "Retrying"),
        _ => (StatusIcon::InProgress, "Running"),
    }
}

/// Returns whether the execution is waiting to retry an operation.
fn is_retrying(execution: &Value) -> bool {
    let awaited = execution["waits_for"].as_array().into_iter().flatten();
    awaited
        .into_iter()
        .any(|blocker| text(blocker, "what").starts_with("another attempt"))
}

/// Returns the icon and label for a deployment's status.
pub(crate) fn deployment_status(deployment: &Value) -> (StatusIcon, &'static str) {
    let is_installed = text(deployment, "installation_status") == "active";
    match text(deployment, "latest_execution_status") {
        "in_progress" => (StatusIcon::InProgress, "in progress"),
        "failed" => (StatusIcon::Failed, "failed"),
        _ if is_installed => (StatusIcon::Active, "active"),
        "cancelled" => (StatusIcon::Stopped, "cancelled"),
        _ => (StatusIcon::NotCreated, "not installed"),
    }
}

/// Returns the icon for a node instance's state. `is_busy` is true while an execution runs on the deployment.
/// Otherwise, an instance in an intermediate state counts as failed.
pub(crate) fn instance_icon(state: &str, is_busy: bool) -> StatusIcon {
    match state {
        "uninitialized" | "deleted" => StatusIcon::NotCreated,
        "started" => StatusIcon::Active,
        _ if !is_busy => StatusIcon::Failed,
        "stopping" | "stopped" | "unlinking" | "deleting" => StatusIcon::Stopping,
        _ => StatusIcon::InProgress,
    }
}

/// Returns the icon and label for an operation's state.
pub(crate) fn operation_status(operation: &Value) -> (StatusIcon, &'static str) {
    match text(operation, "state") {
        "succeeded" => (StatusIcon::Succeeded, "succeeded"),
        "failed" => (StatusIcon::Failed, "failed"),
        "rescheduled" => (StatusIcon::Retrying, "failed and retried"),
        "started" => (StatusIcon::InProgress, "running"),
        _ if !operation["execute_after"].is_null() => (StatusIcon::Retrying, "waiting to retry"),
        _ => (StatusIcon::Waiting, "waiting"),
    }
}

/// Returns the icon and label for a log entry that reports a failure, retry or warning.
pub(crate) fn event_status(event: &Value) -> Option<(StatusIcon, &'static str)> {
    match (text(event, "event_type"), text(event, "level")) {
        (kind, _) if kind.ends_with("_failed") => Some((StatusIcon::Failed, "failure")),
        ("task_rescheduled", _) => Some((StatusIcon::Retrying, "retry")),
        (_, "error" | "critical") => Some((StatusIcon::Failed, "error")),
        (_, "warning" | "warn") => Some((StatusIcon::Warning, "warning")),
        _ => None,
    }
}

//! Status icons. Each status has the same icon on every page.

use conclave_model::{Event, Execution, ExecutionStatus, HealthStatus, Operation, OperationState};
use conclave_status::{ClusterStatus, Health, NodeStatus};
use maud::{Markup, PreEscaped, html};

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
const SPRITE: &str = concat!(
    r#"<svg class="sprite">"#,
    "\n",
    r#"<symbol id="run" viewBox="0 0 12 12"><rect class="f" x="1" y="1" width="10" height="10" rx="2"/></symbol>"#,
    "\n",
    r#"<symbol id="come" viewBox="0 0 12 12">"#,
    r#"<rect class="o" x="1.75" y="1.75" width="8.5" height="8.5" rx="1.5"/>"#,
    r#"<path class="f" d="M2 2h4v8H2z"/></symbol>"#,
    "\n",
    r#"<symbol id="go" viewBox="0 0 12 12">"#,
    r#"<rect class="o" x="1.75" y="1.75" width="8.5" height="8.5" rx="1.5"/>"#,
    r#"<path class="f" d="M2 7.5h8V10H2z"/></symbol>"#,
    "\n",
    r#"<symbol id="none" viewBox="0 0 12 12">"#,
    r#"<rect class="o" x="1.75" y="1.75" width="8.5" height="8.5" rx="1.5"/></symbol>"#,
    "\n",
    r#"<symbol id="ill" viewBox="0 0 12 12">"#,
    r#"<rect class="f" width="12" height="12" rx="2.5"/><path class="x" d="M3.5 3.5l5 5M8.5 3.5l-5 5"/></symbol>"#,
    "\n",
    r#"<symbol id="retry" viewBox="0 0 12 12">"#,
    r#"<path class="o" d="M10.2 6.6A4.3 4.3 0 1 1 8.6 2.7"/><path class="f" d="M7.2 4.9h4.3V.6z"/></symbol>"#,
    "\n",
    r#"<symbol id="drift" viewBox="0 0 12 12"><path class="f" d="M6 .8 11.8 11H.2z"/></symbol>"#,
    "\n",
    r#"<symbol id="done" viewBox="0 0 12 12"><path class="o" d="M1.8 6.4 4.8 9.4 10.2 2.9"/></symbol>"#,
    "\n",
    r#"<symbol id="stop" viewBox="0 0 12 12"><path class="o" d="M2 6h8"/></symbol>"#,
    "\n",
    r#"<symbol id="wait" viewBox="0 0 12 12">"#,
    r#"<circle class="o" cx="6" cy="6" r="4.5"/><path class="o" d="M6 3.6V6l1.8 1.2"/></symbol>"#,
    "\n",
    "</svg>",
);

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

pub(crate) fn execution_status(execution: &Execution) -> (StatusIcon, &'static str) {
    match execution.status {
        ExecutionStatus::Started if execution.retry.is_some() => (StatusIcon::Retrying, "Retrying"),
        _ if execution.status_display == conclave_model::WAITING_FOR_APPROVAL => {
            (StatusIcon::Waiting, "Waiting for approval")
        }
        status => plain_execution_status(status),
    }
}

pub(crate) fn plain_execution_status(status: ExecutionStatus) -> (StatusIcon, &'static str) {
    use ExecutionStatus::*;
    match status {
        Terminated => (StatusIcon::Succeeded, "Succeeded"),
        Failed => (StatusIcon::Failed, "Failed"),
        Cancelled => (StatusIcon::Stopped, "Cancelled"),
        Cancelling | ForceCancelling | KillCancelling => (StatusIcon::Stopping, "Cancelling"),
        Queued => (StatusIcon::Waiting, "Queued"),
        Scheduled => (StatusIcon::Waiting, "Scheduled"),
        Pending => (StatusIcon::Waiting, "Pending"),
        Started => (StatusIcon::InProgress, "Running"),
    }
}

pub(crate) fn health_status(status: HealthStatus) -> (StatusIcon, &'static str) {
    match status {
        HealthStatus::Failed => (StatusIcon::Failed, "Failed"),
        HealthStatus::Retrying => (StatusIcon::Retrying, "Retrying"),
        HealthStatus::Drifted => (StatusIcon::Warning, "Drifted"),
        HealthStatus::InProgress => (StatusIcon::InProgress, "In progress"),
        HealthStatus::Queued => (StatusIcon::Waiting, "Queued"),
        HealthStatus::Stopped => (StatusIcon::Stopped, "Stopped"),
        HealthStatus::Healthy => (StatusIcon::Active, "Healthy"),
        HealthStatus::NotInstalled => (StatusIcon::NotCreated, "Not installed"),
    }
}

pub(crate) fn node_status(cluster: &ClusterStatus, node: &NodeStatus) -> (StatusIcon, &'static str) {
    match node.status {
        _ if node.is_starting => (StatusIcon::InProgress, "Starting"),
        _ if node.report.is_none() && cluster.stopped_nodes.contains_key(&node.name) => {
            (StatusIcon::Stopped, "Stopped")
        }
        _ if node.report.is_none() => (StatusIcon::Failed, "Down"),
        Health::Healthy => (StatusIcon::Active, "Healthy"),
        Health::Degraded => (StatusIcon::Warning, "Degraded"),
        Health::Unavailable => (StatusIcon::Failed, "Unavailable"),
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

pub(crate) fn operation_status(operation: &Operation) -> (StatusIcon, &'static str) {
    match operation.state {
        OperationState::Succeeded => (StatusIcon::Succeeded, "succeeded"),
        OperationState::Failed => (StatusIcon::Failed, "failed"),
        // The operations of components wait by retrying.
        OperationState::Rescheduled if operation.name.starts_with("cloudify_types.") => {
            (StatusIcon::Succeeded, "waited")
        }
        OperationState::Rescheduled => (StatusIcon::Retrying, "failed and retried"),
        OperationState::Started => (StatusIcon::InProgress, "running"),
        _ if operation.execute_after.is_some() => (StatusIcon::Retrying, "retrying"),
        _ => (StatusIcon::Waiting, "waiting"),
    }
}

/// Returns the icon and label for a log entry that reports a failure, retry or warning.
pub(crate) fn event_status(event: &Event) -> Option<(StatusIcon, &'static str)> {
    match event.event_type.as_deref().or(event.level.as_deref())? {
        "task_failed" | "workflow_failed" => Some((StatusIcon::Failed, "failure")),
        "task_rescheduled" => Some((StatusIcon::Retrying, "retry")),
        "error" | "critical" => Some((StatusIcon::Failed, "error")),
        "warning" | "warn" => Some((StatusIcon::Warning, "warning")),
        _ => None,
    }
}

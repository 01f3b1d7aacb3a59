//! The audit log, which shows who changed what, and which requests were rejected.

use std::sync::Arc;

use conclave_model::{AuditEntry, AuditOutcome, Execution};
use maud::{Markup, html};

use super::executions::target_name;
use super::lists::ListPage;
use crate::api::ApiError;
use crate::formatting::render_time;
use crate::layout::{Page, Tab};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

const FILTERS: [(&str, &str); 2] = [
    ("creator_name", "User"),
    ("ref_table", "Resource type, such as deployments"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let query: Vec<_> = FILTERS
        .iter()
        .map(|(name, _)| (*name, visitor.param(name)))
        .chain([("desc", "true")])
        .collect();
    let list = ListPage::<AuditEntry>::load(&visitor, "/audit", &query).await?;
    let ids = list
        .items
        .iter()
        .filter(|entry| entry.ref_table == "executions")
        .filter_map(|entry| entry.ref_identifier.id.as_deref());
    let ids: Vec<_> = ids.map(|id| ("id", id)).chain([("_all_tenants", "true")]).collect();
    let executions: Vec<Execution> = if ids.len() > 1 {
        visitor.api.list("/executions", &ids).await?.items
    } else {
        Vec::new()
    };
    let main = html! {
        div.head { div { h1 { "Audit log" } p.dim { (list.describe_total("request")) } } }
        form.find method="get" {
            @for (name, caption) in FILTERS {
                input name=(name) value=(visitor.param(name)) placeholder=(caption) aria-label=(caption);
            }
            button { "Filter" }
        }
        @if list.items.is_empty() { (list.empty_state(&visitor, &html! { h2 { "No requests yet" } })) } @else {
            div.scroll tabindex="0" role="region" aria-label="Audit log" { table {
                thead {
                    tr { th { "Result" } th { "Time" } th { "User" } th { "Action" } th { "Resource" } th { "Source" } }
                }
                tbody { @for entry in &list.items {
                    @let id = entry.ref_identifier.id.as_deref().unwrap_or_default();
                    @let execution = executions.iter().find(|execution| execution.id.to_string() == id);
                    tr {
                        td { (render_outcome(entry)) }
                        td.dim { @if let Ok(at) = format!("{}Z", entry.created_at).parse() { (render_time(at)) } }
                        td { strong { (entry.creator_name) } }
                        td title=(entry.request) { (describe_action(entry, execution)) }
                        td {
                            (execution.map_or(id, target_name))
                            @if let Some(tenant) = &entry.ref_identifier.tenant_name { span.dim { " in " (tenant) } }
                            @if !entry.changes.is_empty() { div.dim { (describe_changes(entry)) } }
                        }
                        td.dim { (entry.source) }
                    }
                } }
            } }
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Audit log", Tab::Access, main))
}

fn render_outcome(entry: &AuditEntry) -> Markup {
    let failure = |label: &str| StatusIcon::Failed.with_label(&format!("{label} ({})", entry.status));
    match entry.outcome {
        Some(AuditOutcome::Started) => html! { "Started" },
        Some(AuditOutcome::Interrupted) => StatusIcon::Failed.with_label("Interrupted"),
        Some(AuditOutcome::Suppressed) => StatusIcon::Failed.with_label("Suppressed"),
        Some(AuditOutcome::Denied) => failure("Denied"),
        // A command on a node has no HTTP status.
        Some(AuditOutcome::Failed) if entry.request.starts_with("conclave ") => StatusIcon::Failed.with_label("Failed"),
        Some(AuditOutcome::Failed) => failure("Failed"),
        _ if entry.status >= 400 => failure("Refused"),
        _ => StatusIcon::Succeeded.with_label("Done"),
    }
}

fn describe_action(entry: &AuditEntry, execution: Option<&Execution>) -> String {
    match (entry.action.as_deref(), execution) {
        (Some("start execution"), Some(execution)) => format!("start {}", execution.workflow_id),
        (Some(action), _) => action.to_owned(),
        (None, Some(execution)) if entry.operation == "create" => format!("start {}", execution.workflow_id),
        (None, _) => format!("{} {}", entry.operation, entry.ref_table.replace('_', " ")),
    }
}

/// Returns the recorded fields, as in `username: ada, role: manager`.
fn describe_changes(entry: &AuditEntry) -> String {
    let mut fields = Vec::new();
    for (name, value) in &entry.changes {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        fields.push(format!("{name}: {text}"));
    }
    fields.join(", ")
}

//! The tables of what an update or a workflow would do to instances.

use conclave_model::{AffectedInstances, InstanceAction};
use maud::{Markup, html};

use crate::formatting::format_number;
use crate::status_icons::StatusIcon;

/// Each action with its icon, its caption and its verb.
pub(super) const ACTIONS: [(InstanceAction, StatusIcon, &str, &str); 4] = [
    (InstanceAction::Remove, StatusIcon::Failed, "Remove", "remove"),
    (InstanceAction::Reinstall, StatusIcon::Warning, "Reinstall", "reinstall"),
    (
        InstanceAction::Update,
        StatusIcon::InProgress,
        "Update in place",
        "update",
    ),
    (InstanceAction::Add, StatusIcon::NotCreated, "Add", "add"),
];

pub(super) fn render_affected(
    certain: &[AffectedInstances],
    possible: &[AffectedInstances],
    pending: &[AffectedInstances],
) -> Markup {
    let with_action = |action| certain.iter().filter(move |group| group.action == action);
    html! { section #affected aria-labelledby="affected-title" {
        h2 #affected-title {
            "Affected instances (" (certain.iter().map(|group| group.instance_ids.len()).sum::<usize>()) ")"
        }
        div.scroll tabindex="0" role="group" aria-label="Affected instances" { table {
            thead { tr { th { "Action" } th { "Node" } th.num { "Instances" } th { "Reason" } } }
            tbody { @for (action, icon, caption, _) in ACTIONS { @for group in with_action(action) { tr {
                td { (icon.with_label(caption)) }
                td { (render_node(group)) }
                td.num title=(group.instance_ids[..group.instance_ids.len().min(20)].join(", ")) {
                    (format_number(group.instance_ids.len()))
                }
                td {
                    (group.reason)
                    @if action == InstanceAction::Remove { " " strong { "Its data will be deleted." } }
                }
            } } } }
        } }
        (render_further("possibly-affected", "Possibly affected instances", "Condition", possible))
        (render_further("pending", "Left for a later update", "Reason", pending))
    } }
}

fn render_further(id: &str, title: &str, last_column: &str, groups: &[AffectedInstances]) -> Markup {
    html! { @if !groups.is_empty() {
        h2 { (title) }
        div.scroll id=(id) tabindex="0" role="group" aria-label=(title) { table {
            thead { tr { th { "Action" } th { "Node" } th.num { "Instances" } th { (last_column) } } }
            tbody { @for (action, icon, caption, _) in ACTIONS {
                @for group in groups.iter().filter(|group| group.action == action) { tr {
                    td { (icon.with_label(caption)) }
                    td { (render_node(group)) }
                    td.num { (format_number(group.instance_ids.len())) }
                    td { (group.reason) }
                } }
            } }
        } }
    } }
}

fn render_node(group: &AffectedInstances) -> Markup {
    html! { strong { (group.node_id) } @if let Some(child) = &group.deployment_id { span.dim { " in " (child) } } }
}

//! Administration pages: deployment updates, agents, snapshots, backups and log bundles.

use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::{ResourceForm, ResourceType, RowAction, render_relative_time, resource_path};
use crate::api::{encode, text};
use crate::formatting::capitalize;
use crate::layout::Tab;
use crate::status_icons::StatusIcon;

pub(super) const RESOURCE_TYPES: &[ResourceType] = &[
    ResourceType {
        path: "/deployment-updates",
        title: "Updates",
        tab: Tab::Resources,
        permission: "deployment_update_list",
        singular: "update",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Deployment", |update, visitor| {
                let id = text(update, "deployment_id");
                html! { a href=(visitor.resource_url("deployments", id)) { (id) } }
            }),
            ("Status", |update, visitor| {
                let rendered = state(&text(update, "state").replace("_workflow", ""));
                match text(update, "execution_id") {
                    "" => rendered,
                    id => html! { a.plain href=(visitor.resource_url("executions", id)) { (rendered) } },
                }
            }),
            (
                "Previous blueprint",
                |update, _| html! { (text(update, "old_blueprint_id")) },
            ),
            (
                "New blueprint",
                |update, _| html! { (text(update, "new_blueprint_id")) },
            ),
            ("Changed inputs", |update, _| {
                let inputs = update["new_inputs"].as_object().into_iter().flatten();
                html! { @for (name, value) in inputs { @if update["old_inputs"][name] != *value { (name) " " } } }
            }),
            ("Started", |update, _| render_relative_time(&update["created_at"])),
        ],
        forms: &[ResourceForm {
            label: "Update",
            permission: "deployment_update_create",
            fields: || {
                json!({
                    "deployment_id": {"type": "deployment_id", "display_label": "Deployment"},
                    "blueprint_id": {"type": "blueprint_id", "required": false, "display_label": "New blueprint"},
                    "inputs": {"type": "dict", "required": false, "display_label": "Input overrides"},
                })
            },
            request: |values| {
                (
                    Method::POST,
                    resource_path("deployment-updates", values, "deployment_id") + "/update/initiate",
                    json!({"blueprint_id": values["blueprint_id"], "inputs": values["inputs"]}),
                )
            },
            reveals: None,
        }],
        actions: &[],
        description: "An update applies a new blueprint or new inputs to a running deployment. A failed update is rolled back.",
    },
    ResourceType {
        path: "/agents",
        title: "Agents",
        tab: Tab::Resources,
        permission: "agent_list",
        singular: "agent",
        keys: &["name"],
        query: &[("_sort", "name")],
        columns: &[
            ("Agent", |agent, visitor| {
                html! {
                    a href={(visitor.resource_url("deployments", text(agent, "deployment_id"))) "?instance=" (encode(text(agent, "node_instance_id")))} { (text(agent, "name")) }
                }
            }),
            ("Status", |agent, _| state(text(agent, "state"))),
            ("Last seen", |agent, _| render_relative_time(&agent["last_seen"])),
            ("Deployment", |agent, _| html! { (text(agent, "deployment_id")) }),
            (
                "Host",
                |agent, _| html! { (text(agent, "ip")) " " span.dim { (text(agent, "system")) } },
            ),
            ("Version", |agent, _| html! { (text(agent, "version")) }),
        ],
        forms: &[],
        actions: &[],
        description: "An agent is installed with each host and runs operations on it.",
    },
    ResourceType {
        path: "/snapshots",
        title: "Snapshots",
        tab: Tab::Resources,
        permission: "snapshot_list",
        singular: "snapshot",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Snapshot", |snapshot, _| html! { strong { (text(snapshot, "id")) } }),
            (
                "Status",
                |snapshot, _| html! { (state(text(snapshot, "status"))) " " (text(snapshot, "error")) },
            ),
            ("Created", |snapshot, _| render_relative_time(&snapshot["created_at"])),
            ("File", |snapshot, visitor| {
                html! {
                    @if is_complete(snapshot) { a href=(visitor.resource_url("snapshots", text(snapshot, "id"))) download { "Download" } }
                }
            }),
        ],
        forms: &[ResourceForm {
            label: "New snapshot",
            permission: "snapshot_create",
            fields: || {
                json!({
                    "id": {"type": "string", "display_label": "Name"},
                    "without_logs": {"type": "boolean", "default": false, "display_label": "Exclude logs"},
                })
            },
            request: |values| {
                (
                    Method::PUT,
                    resource_path("snapshots", values, "id"),
                    json!({"include_logs": values["without_logs"] != true}),
                )
            },
            reveals: None,
        }],
        actions: &[
            RowAction {
                label: "Restore",
                permission: "snapshot_restore",
                warning: "This replaces all data in all tenants, including users and passwords. Later changes are lost.",
                is_offered: is_complete,
                method: Method::POST,
                path: |snapshot| resource_path("snapshots", snapshot, "id") + "/restore",
                body: || json!({"force": true}),
                reveals: None,
            },
            RowAction::delete(
                "snapshot_delete",
                "The snapshot will be permanently deleted.",
                |snapshot| resource_path("snapshots", snapshot, "id"),
            ),
        ],
        description: "A snapshot is a restorable export of all manager data. Only the admin user can restore one.",
    },
    ResourceType {
        path: "/backups",
        title: "Backups",
        tab: Tab::Resources,
        permission: "snapshot_list",
        singular: "backup",
        keys: &["id"],
        query: &[],
        columns: &[
            ("Backup", |backup, _| html! { strong { (text(backup, "id")) } }),
            ("Created", |backup, _| render_relative_time(&backup["created_at"])),
            (
                "Size",
                |backup, _| html! { (backup["bytes"].as_u64().unwrap_or_default() >> 20) " MiB" },
            ),
            ("Verified", |backup, _| {
                if backup["verified_at"].is_null() {
                    StatusIcon::Warning.with_label("Never")
                } else {
                    render_relative_time(&backup["verified_at"])
                }
            }),
            ("Last WAL archived", |backup, _| {
                render_relative_time(&backup["archived_at"])
            }),
        ],
        forms: &[],
        actions: &[],
        description: "To back up the database, set backup.target on each node and run conclave backup create.",
    },
    ResourceType {
        path: "/log-bundles",
        title: "Log bundles",
        tab: Tab::Resources,
        permission: "log_bundle_list",
        singular: "log bundle",
        keys: &["id"],
        query: &[("_sort", "-created_at")],
        columns: &[
            ("Log bundle", |bundle, _| html! { strong { (text(bundle, "id")) } }),
            (
                "Status",
                |bundle, _| html! { (state(text(bundle, "status"))) " " (text(bundle, "error")) },
            ),
            ("Created", |bundle, _| render_relative_time(&bundle["created_at"])),
            ("File", |bundle, visitor| {
                html! {
                    @if bundle["status"] == "created" { a href=(visitor.resource_url("log-bundles", text(bundle, "id"))) download { "Download" } }
                }
            }),
        ],
        forms: &[ResourceForm {
            label: "New log bundle",
            permission: "log_bundle_create",
            fields: || json!({"id": {"type": "string", "display_label": "Name"}}),
            request: |values| {
                (
                    Method::PUT,
                    resource_path("log-bundles", values, "id"),
                    json!({"queue": false}),
                )
            },
            reveals: None,
        }],
        actions: &[RowAction::delete(
            "log_bundle_delete",
            "The bundle will be deleted. The logs on the nodes will be kept.",
            |bundle| resource_path("log-bundles", bundle, "id"),
        )],
        description: "A log bundle is an archive of the logs of all nodes.",
    },
];

fn is_complete(snapshot: &Value) -> bool {
    ["created", "uploaded"].contains(&text(snapshot, "status"))
}

fn state(state: &str) -> maud::Markup {
    let icon = match state {
        "started" => StatusIcon::Active,
        "failed" | "nonresponsive" => StatusIcon::Failed,
        "created" | "uploaded" | "successful" => StatusIcon::Succeeded,
        _ if state.ends_with("ing") => StatusIcon::InProgress,
        _ => StatusIcon::NotCreated,
    };
    icon.with_label(&capitalize(state))
}

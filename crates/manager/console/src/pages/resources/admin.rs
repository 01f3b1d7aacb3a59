//! Administration pages: deployment updates, agents, snapshots, backups and log bundles.

use conclave_auth::Permission;
use conclave_model::stored::{self, StepAction, UpdateStep};
use conclave_model::{Agent, ArchiveStatus, Backup, DeploymentUpdate, ExecutionGroup, LogBundle, Snapshot, Time};
use conclave_types::format_size;
use http::Method;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::json;

use super::form_field::field;
use super::side_form::{Entries, form};
use super::{
    ResourcePage, ResourceType, Sequel, action, delete, entry, render_creator, render_optional, render_optional_time,
};
use crate::api::{encode, resource_path};
use crate::formatting::{capitalize, format_number, render_time};
use crate::layout::Tab;
use crate::status_icons::{StatusIcon, plain_execution_status};

pub(super) static PAGES: &[&dyn ResourcePage] = &[&BULK_RUNS, &UPDATES, &AGENTS, &SNAPSHOTS, &BACKUPS, &LOG_BUNDLES];

static BULK_RUNS: ResourceType<ExecutionGroup> = ResourceType {
    entry: entry(
        "/execution-groups",
        "Bulk runs",
        Tab::Resources,
        Permission::ExecutionGroupList,
    ),
    singular: "bulk run",
    keys: |group| vec![("id", group.id.to_string())],
    query: &[("_sort", "-created_at")],
    columns: &[
        ("Workflow", |group, visitor| {
            html! { a href={(visitor.page_url("/executions?group=")) (group.id)} { (group.workflow_id) } }
        }),
        ("Status", |group, _| {
            let (icon, caption) = match group.paused_concurrency {
                Some(_) => (StatusIcon::Warning, "Paused after a failure"),
                None => plain_execution_status(group.status),
            };
            icon.with_label(caption)
        }),
        (
            "Executions",
            |group, _| html! { (format_number(group.execution_ids.len())) },
        ),
        ("Started", |group, _| render_time(group.created_at.0)),
        ("Started by", |group, _| render_creator(&group.owner)),
    ],
    forms: &[],
    edits: &[],
    actions: &[],
    description: "A bulk run starts one workflow on several deployments. Select them in the list of deployments.",
    summary: None,
};

static UPDATES: ResourceType<DeploymentUpdate> = ResourceType {
    entry: entry(
        "/deployment-updates",
        "Updates",
        Tab::Resources,
        Permission::DeploymentUpdateList,
    ),
    singular: "update",
    keys: |update| vec![("id", update.id.to_string())],
    query: &[
        ("_sort", "-created_at"),
        ("state", "successful"),
        ("state", "updating"),
        ("state", "executing_workflow"),
        ("state", "failed"),
    ],
    columns: &[
        ("Deployment", |update, visitor| {
            html! {
                a href=(visitor.resource_url("deployments", &update.deployment_id)) { (update.deployment_id) }
            }
        }),
        ("Status", |update, visitor| {
            let rendered = state(&update.state.as_str().replace("_workflow", ""));
            html! {
                @match update.execution_id {
                    Some(id) => a.plain href=(visitor.resource_url("executions", &id.to_string())) { (rendered) },
                    None => (rendered),
                }
            }
        }),
        (
            "Blueprint",
            |update, _| html! { (update.old_blueprint_id) " → " (update.new_blueprint_id) },
        ),
        ("Changes", |update, _| render_changes(update)),
        ("Started", |update, _| render_time(update.created_at.0)),
    ],
    forms: &[],
    edits: &[],
    actions: &[],
    description: "An update applies a new blueprint or new inputs to a running deployment. \
                  Start one from the deployment's page.",
    summary: None,
};

static AGENTS: ResourceType<Agent> = ResourceType {
    entry: entry("/agents", "Agents", Tab::Resources, Permission::AgentList),
    singular: "agent",
    keys: |agent| vec![("name", agent.name.to_string())],
    query: &[("_sort", "name")],
    columns: &[
        ("Agent", |agent, visitor| {
            html! {
                @let deployment_url = visitor.resource_url("deployments", &agent.deployment_id);
                a href={(deployment_url) "?instance=" (encode(&agent.node_instance_id))} { (agent.name) }
            }
        }),
        ("Status", |agent, _| {
            html! {
                (state(agent.state.as_str()))
                @if agent.api_connected != agent.broker_connected {
                    div.dim { "Cannot reach " (if agent.api_connected { "a broker" } else { "the API" }) }
                }
                @if let Some(address) = &agent.duplicate_host {
                    div { (StatusIcon::Failed.with_label(&format!("Duplicate refused at {address}"))) }
                }
            }
        }),
        ("Last seen", |agent, _| render_optional_time(agent.last_seen)),
        ("Deployment", |agent, _| html! { (agent.deployment_id) }),
        ("Host", |agent, _| {
            html! {
                (render_optional(agent.ip.as_deref()))
                " "
                span.dim { (render_optional(agent.system.as_deref())) }
            }
        }),
        ("Version", |agent, _| render_optional(agent.version.as_deref())),
    ],
    forms: &[],
    edits: &[],
    actions: &[],
    description: "An agent is installed with each host and runs operations on it.",
    summary: None,
};

static SNAPSHOTS: ResourceType<Snapshot> = ResourceType {
    entry: entry("/snapshots", "Snapshots", Tab::Resources, Permission::SnapshotList),
    singular: "snapshot",
    keys: |snapshot| vec![("id", snapshot.id.to_string())],
    query: &[("_sort", "-created_at")],
    columns: &[
        ("Snapshot", |snapshot, _| html! { strong { (snapshot.id) } }),
        (
            "Status",
            |snapshot, _| html! { (state(snapshot.status.as_str())) " " (snapshot.error) },
        ),
        ("Created", |snapshot, _| render_time(snapshot.created_at.0)),
        ("File", |snapshot, visitor| {
            html! {
                @if is_complete(&snapshot.status) {
                    a href=(visitor.resource_url("snapshots", &snapshot.id)) download { "Download" }
                }
            }
        }),
    ],
    forms: &[form(
        "New snapshot",
        Permission::SnapshotCreate,
        |_| {
            vec![
                field("id", "string", "Name"),
                field("without_logs", "boolean", "Exclude logs").with_default(false),
            ]
        },
        |Entries { all: values, .. }| {
            let values: ArchiveValues<'_> = stored::read(values);
            let body = json!({"include_logs": !values.without_logs});
            Ok(vec![(Method::PUT, resource_path("snapshots", values.id), body)])
        },
    )],
    edits: &[],
    actions: &[
        action(
            "Restore",
            "Began to restore",
            "This replaces all data in all tenants, including users and passwords. Later changes are lost.",
            |snapshot: &Snapshot| {
                (
                    Method::POST,
                    resource_path("snapshots", &snapshot.id) + "/restore",
                    json!({"force": true}),
                )
            },
        )
        .followed_by(Sequel::Execution),
        action(
            "Delete",
            "Deleted",
            "The snapshot will be permanently deleted.",
            |snapshot| delete("snapshots", &snapshot.id),
        ),
    ],
    description: "A snapshot is a restorable export of all manager data. Only the admin user can restore one.",
    summary: Some(|_, visitor, _| {
        let url = visitor.page_url("/executions?workflow=restore_snapshot");
        html! { p.told { a href=(url) { "Results of restores" } } }
    }),
};

static BACKUPS: ResourceType<Backup> = ResourceType {
    entry: entry("/backups", "Backups", Tab::Resources, Permission::SnapshotList),
    singular: "backup",
    keys: |backup| vec![("id", backup.id.clone())],
    query: &[],
    columns: &[
        ("Backup", |backup, _| html! { strong { (backup.id) } }),
        ("Created", |backup, _| render_time(backup.created_at)),
        ("Size", |backup, _| html! { (format_size(backup.bytes)) }),
        ("Verified", |backup, _| {
            backup
                .verified_at
                .map_or_else(|| StatusIcon::Warning.with_label("Never"), render_time)
        }),
        ("Last WAL archived", |backup, _| {
            render_optional_time(backup.archived_at.map(Time))
        }),
    ],
    forms: &[],
    edits: &[],
    actions: &[],
    description: "To back up the cluster, run conclave backup configure on any node.",
    summary: None,
};

static LOG_BUNDLES: ResourceType<LogBundle> = ResourceType {
    entry: entry("/log-bundles", "Log bundles", Tab::Resources, Permission::LogBundleList),
    singular: "log bundle",
    keys: |bundle| vec![("id", bundle.id.to_string())],
    query: &[("_sort", "-created_at")],
    columns: &[
        ("Log bundle", |bundle, _| html! { strong { (bundle.id) } }),
        (
            "Status",
            |bundle, _| html! { (state(bundle.status.as_str())) " " (bundle.error) },
        ),
        ("Created", |bundle, _| render_time(bundle.created_at.0)),
        ("File", |bundle, visitor| {
            html! {
                @if is_complete(&bundle.status) {
                    a href=(visitor.resource_url("log-bundles", &bundle.id)) download { "Download" }
                }
            }
        }),
    ],
    forms: &[form(
        "New log bundle",
        Permission::LogBundleCreate,
        |_| vec![field("id", "string", "Name")],
        |Entries { all: values, .. }| {
            let values: ArchiveValues<'_> = stored::read(values);
            Ok(vec![(Method::PUT, resource_path("log-bundles", values.id), json!({}))])
        },
    )],
    edits: &[],
    actions: &[action(
        "Delete",
        "Deleted",
        "The bundle will be deleted. The logs on the nodes will be kept.",
        |bundle| delete("log-bundles", &bundle.id),
    )],
    description: "A log bundle is an archive of the logs of all nodes.",
    summary: None,
};

/// The values of the form for a snapshot or a log bundle.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ArchiveValues<'a> {
    id: &'a str,
    without_logs: bool,
}

fn is_complete(status: &ArchiveStatus) -> bool {
    matches!(status, ArchiveStatus::Created | ArchiveStatus::Uploaded)
}

/// Names the nodes that an update added or removed, and the inputs that it changed.
fn render_changes(update: &DeploymentUpdate) -> Markup {
    let steps: Vec<UpdateStep> = stored::read(&update.steps);
    let nodes = steps.iter().filter(|step| step.entity_type == "node");
    let nodes = nodes.map(|step| {
        let verb = match step.action {
            Some(StepAction::Add) => "added",
            _ => "removed",
        };
        let node = step.entity_id.get(1).and_then(|id| id.as_str());
        format!("{verb} node {}", node.unwrap_or_default())
    });
    let inputs = update
        .new_inputs
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, value)| update.old_inputs[name] != **value);
    html! {
        (capitalize(&Vec::from_iter(nodes.chain(inputs.map(|(name, _)| format!("changed input {name}")))).join(", ")))
    }
}

fn state(state: &str) -> Markup {
    let icon = match state {
        "started" => StatusIcon::Active,
        "failed" | "nonresponsive" => StatusIcon::Failed,
        "created" | "uploaded" | "successful" => StatusIcon::Succeeded,
        _ if state.ends_with("ing") => StatusIcon::InProgress,
        _ => StatusIcon::NotCreated,
    };
    icon.with_label(&capitalize(state))
}

//! Pages for the resources that blueprints and deployments use: plugins, secrets, sites, schedules and deployment
//! groups.

use http::Method;
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{ResourceForm, ResourceType, RowAction, render_relative_time, resource_path};
use crate::api::{encode, text};
use crate::formatting::{capitalize, pluralize};
use crate::layout::Tab;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

pub(super) const RESOURCE_TYPES: &[ResourceType] = &[
    ResourceType {
        path: "/plugins",
        title: "Plugins",
        tab: Tab::Resources,
        permission: "plugin_list",
        singular: "plugin",
        keys: &["id"],
        query: &[("_sort", "package_name")],
        columns: &[
            (
                "Plugin",
                |plugin, _| html! { strong { (text(plugin, "package_name")) } },
            ),
            ("Version", |plugin, _| html! { (text(plugin, "package_version")) }),
            ("Status", |plugin, _| render_installation_state(plugin)),
            ("Uploaded", |plugin, _| render_relative_time(&plugin["uploaded_at"])),
            ("Created by", render_creator),
        ],
        forms: &[],
        actions: &[RowAction::delete(
            "plugin_delete",
            "Blueprints that import this plugin will fail to upload.",
            |plugin| resource_path("plugins", plugin, "id"),
        )],
        description: "Upload a plugin with cfy plugins upload. Plugins are installed on every manager.",
    },
    ResourceType {
        path: "/secrets",
        title: "Secrets",
        tab: Tab::Resources,
        permission: "secret_list",
        singular: "secret",
        keys: &["key"],
        query: &[("_sort", "key")],
        columns: &[
            ("Secret", |secret, _| html! { strong { (text(secret, "key")) } }),
            ("Value", |secret, _| {
                html! {
                    span.dim {
                        @if secret["is_hidden_value"] == true { "Hidden" } @else { "••••••" }
                        @if !text(secret, "provider_name").is_empty() { " in " (text(secret, "provider_name")) }
                    }
                }
            }),
            ("Visibility", render_visibility),
            ("Updated", |secret, _| render_relative_time(&secret["updated_at"])),
            ("Created by", render_creator),
        ],
        forms: &[ResourceForm {
            label: "New secret",
            permission: "secret_create",
            fields: || {
                json!({
                    "key": {"type": "string", "display_label": "Name"},
                    "value": {"type": "textarea", "display_label": "Value"},
                    "is_hidden_value": {
                        "type": "boolean", "default": false, "display_label": "Hide the value from other users, except managers",
                    },
                })
            },
            request: |values| {
                let path = format!("/secrets/{}", encode(text(values, "key")));
                let hidden = values["is_hidden_value"] == true;
                (
                    Method::PUT,
                    path,
                    json!({"value": values["value"], "is_hidden_value": hidden}),
                )
            },
            reveals: None,
        }],
        actions: &[
            RowAction {
                label: "Show",
                permission: "secret_get",
                warning: "",
                is_offered: |_| true,
                method: Method::GET,
                path: |secret| resource_path("secrets", secret, "key"),
                body: || Value::Null,
                reveals: Some("value"),
            },
            RowAction::delete(
                "secret_delete",
                "Deployments that use this secret will fail.",
                |secret| resource_path("secrets", secret, "key"),
            ),
        ],
        description: "Use secrets to keep credentials out of blueprints.",
    },
    ResourceType {
        path: "/sites",
        title: "Sites",
        tab: Tab::Resources,
        permission: "site_list",
        singular: "site",
        keys: &["name"],
        query: &[("_sort", "name")],
        columns: &[
            ("Site", |site, visitor| {
                html! {
                    a href={(visitor.page_url("/deployments")) "?site_name=" (encode(text(site, "name")))} { (text(site, "name")) }
                }
            }),
            ("Location", |site, _| html! { (text(site, "location")) }),
            ("Visibility", render_visibility),
            ("Created by", render_creator),
        ],
        forms: &[ResourceForm {
            label: "New site",
            permission: "site_create",
            fields: || {
                json!({
                    "name": {"type": "string", "display_label": "Name"},
                    "location": {"type": "string", "required": false, "display_label": "Location", "description": "Latitude and longitude, for example 52.52, 13.40"},
                })
            },
            request: |values| {
                let path = format!("/sites/{}", encode(text(values, "name")));
                (Method::PUT, path, json!({"location": values["location"]}))
            },
            reveals: None,
        }],
        actions: &[RowAction::delete(
            "site_delete",
            "The site's deployments will be kept, without a site.",
            |site| resource_path("sites", site, "name"),
        )],
        description: "Use sites to group deployments by location.",
    },
    ResourceType {
        path: "/execution-schedules",
        title: "Schedules",
        tab: Tab::Resources,
        permission: "execution_schedule_list",
        singular: "schedule",
        keys: &["id", "deployment_id"],
        query: &[("_sort", "next_occurrence")],
        columns: &[
            ("Schedule", |schedule, _| html! { strong { (text(schedule, "id")) } }),
            ("Workflow", |schedule, _| html! { (text(schedule, "workflow_id")) }),
            ("Deployment", |schedule, visitor| {
                html! {
                    a.plain href=(visitor.resource_url("deployments", text(schedule, "deployment_id"))) { (text(schedule, "deployment_id")) }
                }
            }),
            ("Next run", |schedule, _| {
                html! {
                    @if schedule["enabled"] == false { (StatusIcon::Stopped.with_label("Paused")) } @else { (render_relative_time(&schedule["next_occurrence"])) }
                }
            }),
            ("Last run", |schedule, _| {
                html! {
                    @let error = text(schedule, "latest_error");
                    @if error.is_empty() { (text(schedule, "latest_execution_status")) } @else { (StatusIcon::Failed.with_label(error)) }
                }
            }),
            ("Created by", render_creator),
        ],
        forms: &[ResourceForm {
            label: "New schedule",
            permission: "execution_schedule_create",
            fields: || {
                json!({
                    "id": {"type": "string", "display_label": "Name"},
                    "deployment_id": {"type": "deployment_id", "display_label": "Deployment"},
                    "workflow_id": {"type": "string", "display_label": "Workflow"},
                    "since": {"type": "string", "display_label": "Start time", "description": "For example, 2027-01-31 22:00 or +2h"},
                    "recurrence": {
                        "type": "string", "required": false, "display_label": "Repeat every", "description": "For example, 15 minutes or 1 day. Leave empty to run once.",
                    },
                })
            },
            request: |values| {
                let (id, deployment) = (text(values, "id"), text(values, "deployment_id"));
                let path = format!(
                    "/execution-schedules/{}?deployment_id={}",
                    encode(id),
                    encode(deployment)
                );
                let mut body = json!({"workflow_id": values["workflow_id"], "since": values["since"]});
                if let Some(recurrence) = values.get("recurrence") {
                    body["recurrence"] = recurrence.clone();
                }
                (Method::PUT, path, body)
            },
            reveals: None,
        }],
        actions: &[
            toggle_schedule(
                "Pause",
                |schedule| schedule["enabled"] != false,
                || json!({"enabled": false}),
            ),
            toggle_schedule(
                "Resume",
                |schedule| schedule["enabled"] == false,
                || json!({"enabled": true}),
            ),
            RowAction::delete(
                "execution_schedule_create",
                "Future runs will not start.",
                schedule_path,
            ),
        ],
        description: "A schedule starts a workflow automatically, once or at regular intervals.",
    },
    ResourceType {
        path: "/deployment-groups",
        title: "Deployment groups",
        tab: Tab::Resources,
        permission: "deployment_group_list",
        singular: "group",
        keys: &["id"],
        query: &[("_sort", "id")],
        columns: &[
            ("Group", |group, _| html! { strong { (text(group, "id")) } }),
            ("Deployments", |group, _| {
                let members = group["deployment_ids"].as_array().map_or(0, Vec::len);
                html! { (capitalize(&pluralize(members, "deployment"))) }
            }),
            ("Blueprint", |group, _| html! { (text(group, "default_blueprint_id")) }),
            ("Description", |group, _| html! { (text(group, "description")) }),
            ("Created by", render_creator),
        ],
        forms: &[],
        actions: &[RowAction::delete(
            "deployment_group_delete",
            "The group's deployments will be kept.",
            |group| resource_path("deployment-groups", group, "id"),
        )],
        description: "Use a group to run a workflow on several deployments. Create one with cfy deployments groups create.",
    },
];

/// Builds an action that pauses or resumes a schedule.
const fn toggle_schedule(label: &'static str, is_offered: fn(&Value) -> bool, body: fn() -> Value) -> RowAction {
    RowAction {
        label,
        permission: "execution_schedule_create",
        warning: "",
        is_offered,
        method: Method::PATCH,
        path: schedule_path,
        body,
        reveals: None,
    }
}

fn schedule_path(schedule: &Value) -> String {
    let deployment = encode(text(schedule, "deployment_id"));
    format!(
        "{}?deployment_id={deployment}",
        resource_path("execution-schedules", schedule, "id")
    )
}

fn render_creator(item: &Value, _: &Visitor) -> Markup {
    html! { span.dim { (text(item, "created_by")) } }
}

fn render_visibility(item: &Value, _: &Visitor) -> Markup {
    html! {
        @match text(item, "visibility") { "private" => "Private", "global" => "Global", _ => "Tenant" }
    }
}

/// Renders a plugin's installation state across the managers. A failure takes precedence.
fn render_installation_state(plugin: &Value) -> Markup {
    let states = plugin["installation_state"].as_array().map_or(&[][..], Vec::as_slice);
    let failed = states.iter().find(|state| text(state, "state") == "error");
    let installed = states
        .iter()
        .filter(|state| text(state, "state") == "installed")
        .count();
    html! {
        @if let Some(failed) = failed { (StatusIcon::Failed.with_label("Failed")) p { (text(failed, "error")) } }
        @else if installed == 0 { (StatusIcon::NotCreated.with_label("Installs on first use")) }
        @else if installed < states.len() { (StatusIcon::InProgress.with_label("Installing")) }
        @else { (StatusIcon::Succeeded.with_label("Installed")) }
    }
}

//! Pages for the resources that blueprints and deployments use: plugins, secrets, sites, schedules and deployment
//! groups.

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{DeploymentGroup, InstallationState, Plugin, Schedule, Secret, Site};
use http::Method;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

use super::form_field::{FormField, field};
use super::{
    ResourcePage, ResourceType, RowAction, action, delete, entry, form, render_creator, render_optional,
    render_optional_time,
};
use crate::api::{ApiRequest, encode, resource_path};
use crate::formatting::{capitalize, pluralize, render_time};
use crate::layout::Tab;
use crate::status_icons::StatusIcon;
use crate::value_text::Syntax;

pub(super) static PAGES: &[&dyn ResourcePage] = &[&PLUGINS, &SECRETS, &SITES, &SCHEDULES, &GROUPS];

static PLUGINS: ResourceType<Plugin> = ResourceType {
    entry: entry("/plugins", "Plugins", Tab::Resources, Permission::PluginList),
    singular: "plugin",
    keys: |plugin| {
        vec![
            ("package_name", plugin.package_name.clone()),
            ("id", plugin.id.to_string()),
        ]
    },
    query: &[("_sort", "package_name")],
    columns: &[
        ("Plugin", |plugin, _| html! { strong { (plugin.package_name) } }),
        ("Version", |plugin, _| html! { (plugin.package_version) }),
        ("Status", |plugin, _| render_installation_state(plugin)),
        ("Uploaded", |plugin, _| render_time(plugin.uploaded_at.0)),
        ("Created by", |plugin, _| render_creator(&plugin.owner)),
    ],
    forms: &[],
    actions: &[action(
        "Delete",
        Permission::PluginDelete,
        "Blueprints that import this plugin will fail to upload.",
        |plugin| delete("plugins", &plugin.id.to_string()),
    )],
    description: "A plugin provides node types and operations. It is installed on each manager when it is first used.",
    summary: None,
};

static SECRETS: ResourceType<Secret> = ResourceType {
    entry: entry("/secrets", "Secrets", Tab::Resources, Permission::SecretList),
    singular: "secret",
    keys: |secret| vec![("key", secret.key.to_string())],
    query: &[("_sort", "key")],
    columns: &[
        ("Secret", |secret, _| html! { strong { (secret.key) } }),
        ("Value", |secret, _| {
            html! {
                span.dim {
                    @if secret.is_hidden_value { "Hidden" } @else { "••••••" }
                    @if let Some(provider) = &secret.provider_name { " in " (provider) }
                }
            }
        }),
        (
            "Visibility",
            |secret, _| html! { (capitalize(secret.owner.visibility.as_str())) },
        ),
        ("Updated", |secret, _| render_time(secret.updated_at.0)),
        ("Created by", |secret, _| render_creator(&secret.owner)),
    ],
    forms: &[
        form("New secret", Permission::SecretCreate, new_secret_fields, |values| {
            let values: SecretValues<'_> = stored::read(values);
            vec![(
                Method::PUT,
                resource_path("secrets", values.key),
                json!({"value": values.value, "is_hidden_value": values.is_hidden_value}),
            )]
        }),
        form(
            "Change value",
            Permission::SecretUpdate,
            changed_secret_fields,
            |values| {
                let values: SecretValues<'_> = stored::read(values);
                // The secret's schema rejects a text that does not parse.
                let structured = Syntax::Structured
                    .parse(values.value)
                    .ok()
                    .filter(|_| values.is_structured);
                vec![(
                    Method::PATCH,
                    resource_path("secrets", values.key),
                    json!({"value": structured.unwrap_or_else(|| values.value.into())}),
                )]
            },
        )
        .for_row(),
    ],
    actions: &[
        RowAction {
            reveals: Some("value"),
            reserved_for: |secret| secret.is_hidden_value.then_some(&secret.owner),
            ..action("Show", Permission::SecretGet, "", |secret: &Secret| {
                (Method::GET, resource_path("secrets", &secret.key), Value::Null)
            })
        },
        action(
            "Delete",
            Permission::SecretDelete,
            "Deployments that use this secret will fail.",
            |secret| delete("secrets", &secret.key),
        ),
    ],
    description: "Use secrets to keep credentials out of blueprints.",
    summary: None,
};

static SITES: ResourceType<Site> = ResourceType {
    entry: entry("/sites", "Sites", Tab::Resources, Permission::SiteList),
    singular: "site",
    keys: |site| vec![("name", site.name.to_string())],
    query: &[("_sort", "name")],
    columns: &[
        ("Site", |site, visitor| {
            html! {
                a href={(visitor.page_url("/deployments")) "?site_name=" (encode(&site.name))} { (site.name) }
            }
        }),
        ("Location", |site, _| render_optional(site.location.as_deref())),
        (
            "Visibility",
            |site, _| html! { (capitalize(site.owner.visibility.as_str())) },
        ),
        ("Created by", |site, _| render_creator(&site.owner)),
    ],
    forms: &[form("New site", Permission::SiteCreate, site_fields, |values| {
        let values: SiteValues<'_> = stored::read(values);
        vec![(
            Method::PUT,
            resource_path("sites", values.name),
            json!({"location": values.location}),
        )]
    })],
    actions: &[action(
        "Delete",
        Permission::SiteDelete,
        "The site's deployments will be kept, without a site.",
        |site| delete("sites", &site.name),
    )],
    description: "Use sites to group deployments by location.",
    summary: None,
};

static SCHEDULES: ResourceType<Schedule> = ResourceType {
    entry: entry(
        "/execution-schedules",
        "Schedules",
        Tab::Resources,
        Permission::ExecutionScheduleList,
    ),
    singular: "schedule",
    keys: |schedule| {
        vec![
            ("id", schedule.id.to_string()),
            ("deployment_id", schedule.deployment_id.to_string()),
        ]
    },
    query: &[("_sort", "next_occurrence")],
    columns: &[
        ("Schedule", |schedule, _| html! { strong { (schedule.id) } }),
        ("Workflow", |schedule, _| html! { (schedule.workflow_id) }),
        ("Deployment", |schedule, visitor| {
            html! {
                a.plain href=(visitor.resource_url("deployments", &schedule.deployment_id)) { (schedule.deployment_id) }
            }
        }),
        ("Next run", |schedule, _| {
            if schedule.enabled {
                render_optional_time(schedule.next_occurrence)
            } else {
                StatusIcon::Stopped.with_label("Paused")
            }
        }),
        ("Last run", |schedule, _| match &schedule.latest_error {
            Some(error) => StatusIcon::Failed.with_label(error),
            None => html! { @if let Some(status) = schedule.latest_execution_status { (status) } },
        }),
        ("Created by", |schedule, _| render_creator(&schedule.owner)),
    ],
    forms: &[form(
        "New schedule",
        Permission::ExecutionScheduleCreate,
        schedule_fields,
        |values| {
            let values: ScheduleValues<'_> = stored::read(values);
            let body = json!({
                "workflow_id": values.workflow_id,
                "parameters": values.parameters,
                "since": values.since,
                "recurrence": values.recurrence,
                "count": values.recurrence.is_none().then_some(1),
            });
            vec![(Method::PUT, schedule_path(values.id, values.deployment_id), body)]
        },
    )],
    actions: &[
        action("Pause", Permission::ExecutionScheduleCreate, "", |schedule| {
            change_schedule(Method::PATCH, schedule, json!({"enabled": false}))
        })
        .offered_if(|schedule| schedule.enabled),
        action("Resume", Permission::ExecutionScheduleCreate, "", |schedule| {
            change_schedule(Method::PATCH, schedule, json!({"enabled": true}))
        })
        .offered_if(|schedule| !schedule.enabled),
        action(
            "Delete",
            Permission::ExecutionScheduleCreate,
            "Future runs will not start.",
            |schedule| change_schedule(Method::DELETE, schedule, json!({})),
        ),
    ],
    description: "A schedule starts a workflow automatically, once or at regular intervals.",
    summary: None,
};

static GROUPS: ResourceType<DeploymentGroup> = ResourceType {
    entry: entry(
        "/deployment-groups",
        "Deployment groups",
        Tab::Resources,
        Permission::DeploymentGroupList,
    ),
    singular: "group",
    keys: |group| vec![("id", group.id.to_string())],
    query: &[("_sort", "id")],
    columns: &[
        ("Group", |group, _| html! { strong { (group.id) } }),
        (
            "Deployments",
            |group, _| html! { (capitalize(&pluralize(group.deployment_ids.len(), "deployment"))) },
        ),
        ("Blueprint", |group, _| {
            render_optional(group.default_blueprint_id.as_deref())
        }),
        ("Description", |group, _| render_optional(group.description.as_deref())),
        ("Created by", |group, _| render_creator(&group.owner)),
    ],
    forms: &[],
    actions: &[action(
        "Delete",
        Permission::DeploymentGroupDelete,
        "The group's deployments will be kept.",
        |group| delete("deployment-groups", &group.id),
    )],
    description: "Use a group to run a workflow on several deployments. Create one with cfy deployments groups create.",
    summary: None,
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct SecretValues<'a> {
    key: &'a str,
    value: &'a str,
    is_hidden_value: bool,
    is_structured: bool,
}

fn secret_fields() -> Vec<FormField> {
    vec![field("key", "string", "Name"), field("value", "textarea", "Value")]
}

fn changed_secret_fields() -> Vec<FormField> {
    let label = "Read the value as YAML or JSON, for a secret that is a list, dictionary, number or boolean";
    let mut fields = secret_fields();
    fields.push(field("is_structured", "boolean", label).with_default(false));
    fields
}

fn new_secret_fields() -> Vec<FormField> {
    let label = "Hide the value from other users, except managers";
    let is_hidden = field("is_hidden_value", "boolean", label)
        .with_default(false)
        .with_hint("Otherwise every member of the tenant who may upload code can read it.");
    let mut fields = secret_fields();
    fields.push(is_hidden);
    fields
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SiteValues<'a> {
    name: &'a str,
    location: Option<&'a str>,
}

fn site_fields() -> Vec<FormField> {
    vec![
        field("name", "string", "Name"),
        field("location", "string", "Location")
            .optional()
            .with_hint("Latitude and longitude, for example 52.52, 13.40"),
    ]
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ScheduleValues<'a> {
    id: &'a str,
    deployment_id: &'a str,
    workflow_id: &'a str,
    parameters: Value,
    since: &'a str,
    recurrence: Option<&'a str>,
}

fn schedule_fields() -> Vec<FormField> {
    vec![
        field("id", "string", "Name"),
        field("deployment_id", "deployment_id", "Deployment"),
        field("workflow_id", "string", "Workflow")
            .with_hint("It runs without a confirmation, even if it deletes instances, as uninstall does."),
        field("parameters", "dict", "Parameters")
            .optional()
            .with_hint("For example, {scalable_entity_name: web, delta: 1}."),
        field("since", "string", "Start time").with_hint("For example, 2027-01-31 22:00 (UTC) or +2h"),
        field("recurrence", "string", "Repeat every")
            .optional()
            .with_hint("For example, 15 minutes or 1 day. Leave empty to run once."),
    ]
}

fn schedule_path(id: &str, deployment: &str) -> String {
    format!(
        "{}?deployment_id={}",
        resource_path("execution-schedules", id),
        encode(deployment)
    )
}

fn change_schedule(method: Method, schedule: &Schedule, body: Value) -> ApiRequest {
    (method, schedule_path(&schedule.id, &schedule.deployment_id), body)
}

/// Renders a plugin's installation state across the managers. A failure takes precedence.
fn render_installation_state(plugin: &Plugin) -> Markup {
    let states = &plugin.installation_state;
    let failed = states.iter().find(|host| host.state == InstallationState::Error);
    let installed = states
        .iter()
        .filter(|host| host.state == InstallationState::Installed)
        .count();
    html! {
        @if let Some(failed) = failed {
            (StatusIcon::Failed.with_label("Failed"))
            p { (render_optional(failed.error.as_deref())) }
        }
        @else if installed == 0 { (StatusIcon::NotCreated.with_label("Installs on first use")) }
        @else if installed < states.len() { (StatusIcon::InProgress.with_label("Installing")) }
        @else { (StatusIcon::Succeeded.with_label("Installed")) }
    }
}

//! Pages for the resources that blueprints and deployments use: plugins, secrets, sites and deployment groups.

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{DeploymentGroup, InstallationState, Plugin, PluginInstallation, Secret, Site};
use http::Method;
use jiff::tz::TimeZone;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

use super::form_field::{FormField, field};
use super::side_form::{edit, form};
use super::{ResourcePage, ResourceType, Sequel, action, delete, entry, render_creator, render_optional};
use crate::api::{ApiRequest, encode, resource_path};
use crate::formatting::{capitalize, pluralize, render_time};
use crate::layout::Tab;
use crate::pages::inputs::STRUCTURED;
use crate::status_icons::StatusIcon;

pub(super) static PAGES: &[&dyn ResourcePage] = &[&PLUGINS, &SECRETS, &SITES, &GROUPS];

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
    edits: &[],
    actions: &[action(
        "Delete",
        "Deleted",
        "Blueprints that import this plugin will fail to upload.",
        |plugin| delete("plugins", &plugin.id.to_string()),
    )],
    description: "A plugin provides node types and operations. Each manager installs it after the upload.",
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
    forms: &[form(
        "New secret",
        Permission::SecretCreate,
        new_secret_fields,
        |entries| {
            let values: SecretValues<'_> = stored::read(&entries.all);
            let body = json!({"value": values.value, "is_hidden_value": values.is_hidden_value});
            Ok(vec![(Method::PUT, resource_path("secrets", values.key), body)])
        },
    )],
    edits: &[edit(
        "Change value",
        changed_secret_fields,
        |secret, entries| Ok(vec![change_secret(secret, entries.changed.clone())]),
        |secret| change_secret(secret, json!({"value": "a sample"})),
    )
    .adapted_for_cfy(|secret: &Secret, body| {
        // `cfy` reads the value of a secret that has a schema as JSON.
        if let Some(value) = body.get_mut("value").filter(|_| !secret.schema.is_null()) {
            *value = value.to_string().into();
        }
    })],
    actions: &[
        action("Show", "Showing", "", |secret: &Secret| {
            (Method::GET, resource_path("secrets", &secret.key), Value::Null)
        })
        .followed_by(Sequel::Value {
            field: "value",
            caption: "",
        }),
        action(
            "Delete",
            "Deleted",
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
    forms: &[form("New site", Permission::SiteCreate, site_fields, |entries| {
        let values: SiteValues<'_> = stored::read(&entries.all);
        Ok(vec![(
            Method::PUT,
            resource_path("sites", values.name),
            json!({"location": values.location}),
        )])
    })],
    edits: &[edit(
        "Edit",
        |site, _| {
            let name = field("new_name", "string", "Name").with_default(site.name.as_str());
            vec![name, location_field().with_default(site.location.clone())]
        },
        |site, entries| Ok(vec![change_site(site, entries.cleared_as_empty())]),
        |site| change_site(site, json!({"location": site.location.as_deref().unwrap_or_default()})),
    )],
    actions: &[action(
        "Delete",
        "Deleted",
        "The site's deployments will be kept, without a site.",
        |site| delete("sites", &site.name),
    )],
    description: "Use sites to group deployments by location.",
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
    edits: &[],
    actions: &[action(
        "Delete",
        "Deleted",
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
}

fn hidden_field(is_hidden: bool) -> FormField {
    field(
        "is_hidden_value",
        "boolean",
        "Hide the value from other users, except managers",
    )
    .with_default(is_hidden)
    .with_hint("Otherwise every member of the tenant who may upload code can read it.")
}

fn new_secret_fields(_: &TimeZone) -> Vec<FormField> {
    vec![
        field("key", "string", "Name"),
        field("value", "textarea", "Value"),
        hidden_field(false),
    ]
}

/// The secret's schema decides whether its value is text.
fn changed_secret_fields(secret: &Secret, _: &TimeZone) -> Vec<FormField> {
    let is_text = secret.schema.is_null() || secret.schema["type"] == "string";
    let value = field("value", if is_text { "textarea" } else { STRUCTURED }, "Value");
    vec![
        value.optional().with_hint("Leave it empty to keep the value."),
        hidden_field(secret.is_hidden_value),
    ]
}

fn change_secret(secret: &Secret, body: Value) -> ApiRequest {
    (Method::PATCH, resource_path("secrets", &secret.key), body)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SiteValues<'a> {
    name: &'a str,
    location: Option<&'a str>,
}

fn location_field() -> FormField {
    field("location", "string", "Location")
        .optional()
        .with_hint("Latitude and longitude, for example 52.52, 13.40")
}

fn site_fields(_: &TimeZone) -> Vec<FormField> {
    vec![field("name", "string", "Name"), location_field()]
}

fn change_site(site: &Site, body: Value) -> ApiRequest {
    (Method::POST, resource_path("sites", &site.name), body)
}

/// Renders a plugin's installation state across the managers. A failure takes precedence.
fn render_installation_state(plugin: &Plugin) -> Markup {
    let states = &plugin.installation_state;
    let failed = states.iter().find(|host| host.state == InstallationState::Error);
    let installed = states
        .iter()
        .filter(|host| host.state == InstallationState::Installed)
        .count();
    let is_requested = |host: &PluginInstallation| {
        use InstallationState::{Installed, Installing, PendingInstall};
        matches!(host.state, PendingInstall | Installing | Installed)
    };
    html! {
        @if let Some(failed) = failed {
            (StatusIcon::Failed.with_label("Failed"))
            p { (render_optional(failed.error.as_deref())) }
        }
        @else if !states.iter().any(is_requested) { (StatusIcon::NotCreated.with_label("Installs on first use")) }
        @else if installed < states.len() { (StatusIcon::InProgress.with_label("Installing")) }
        @else { (StatusIcon::Succeeded.with_label("Installed")) }
    }
}

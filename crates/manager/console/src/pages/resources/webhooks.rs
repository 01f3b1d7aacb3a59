//! The page of a tenant's webhooks, with their latest deliveries.

use conclave_auth::Permission;
use conclave_model::{DeliveryState, Webhook, WebhookDelivery, WebhookEventType};
use http::Method;
use jiff::tz::TimeZone;
use maud::{Markup, html};
use serde_json::{Map, Value, json};

use super::form_field::{FormField, field};
use super::side_form::{Entries, Requests, edit, form};
use super::{ResourcePage, ResourceType, Sequel, action, delete, entry};
use crate::api::{ApiRequest, resource_path};
use crate::formatting::{pluralize, render_time};
use crate::layout::Tab;
use crate::pages::inputs::PASSWORD;
use crate::status_icons::StatusIcon;

pub(super) static PAGES: &[&dyn ResourcePage] = &[&WEBHOOKS];

/// The events that the form offers: the name of the field, its caption and its default.
const EVENTS: [(WebhookEventType, &str, &str, bool); 5] = [
    (
        WebhookEventType::ExecutionFailed,
        "on_failure",
        "Failed executions",
        true,
    ),
    (
        WebhookEventType::ExecutionSucceeded,
        "on_success",
        "Successful executions",
        false,
    ),
    (
        WebhookEventType::ExecutionCancelled,
        "on_cancellation",
        "Cancelled executions",
        false,
    ),
    (
        WebhookEventType::ApprovalRequested,
        "on_approval_request",
        "Requests for approval",
        true,
    ),
    (WebhookEventType::HealthChanged, "on_health", "Health changes", true),
];

static WEBHOOKS: ResourceType<Webhook> = ResourceType {
    entry: entry("/webhooks", "Webhooks", Tab::Resources, Permission::WebhookList),
    singular: "webhook",
    keys: |webhook| vec![("name", webhook.name.to_string())],
    query: &[("_sort", "name")],
    columns: &[
        ("Webhook", |webhook, _| {
            html! {
                strong { (webhook.name) }
                p.dim { (webhook.host) " · " (json!(webhook.format).as_str().unwrap_or_default()) }
                @if let Some(url) = &webhook.console_url { p.dim { "Links to " (url) } }
            }
        }),
        ("Events", |webhook, _| render_subscription(webhook)),
        ("Deliveries", |webhook, _| render_deliveries(webhook)),
    ],
    forms: &[form("New webhook", Permission::WebhookCreate, new_fields, new_requests)
        .never_replacing()
        .followed_by(Sequel::Value {
            field: "secret",
            caption: "Signing secret: the receiver can verify each event's signature with it",
        })],
    edits: &[edit("Edit", edit_fields, edit_requests, |webhook| {
        change(webhook, json!({}))
    })],
    actions: &[
        action(
            "Send test",
            "Deliveries shows the result of the test of",
            "",
            |webhook| {
                (
                    Method::POST,
                    resource_path("webhooks", &webhook.name) + "/test",
                    json!({}),
                )
            },
        ),
        action(
            "Delete",
            "Deleted",
            "Its pending events will not be delivered.",
            |webhook| delete("webhooks", &webhook.name),
        ),
    ],
    description: "A webhook reports the results of executions and changes of health to a chat or another service.",
    summary: None,
};

/// The settings that the API never returns, with their captions.
const CONFIDENTIAL: [(&str, &str, &str); 2] = [
    ("authorization", PASSWORD, "Authorization header"),
    ("ca_cert", "textarea", "CA certificate"),
];

/// Returns the fields of the settings that the API returns, with the values of an existing webhook.
fn public_fields(current: Option<&Webhook>) -> Vec<FormField> {
    let joined = |items: &[String]| (!items.is_empty()).then(|| items.join(", "));
    let format = field("format", "string", "Format").with_constraint("valid_values", ["json", "slack", "teams"]);
    let mut fields = vec![format.with_default(current.map_or(json!("json"), |webhook| json!(webhook.format)))];
    for (event, name, caption, default) in EVENTS {
        let is_chosen = current.map_or(default, |webhook| webhook.events.contains(&event));
        fields.push(field(name, "boolean", caption).with_default(is_chosen));
    }
    fields.extend([
        field("workflows", "string", "Workflows")
            .optional()
            .with_default(current.and_then(|webhook| joined(&webhook.workflows)))
            .with_hint("For example, install, update. Leave empty for all."),
        field("labels", "string", "Labels")
            .optional()
            .with_default(current.and_then(|webhook| joined(&webhook.labels)))
            .with_hint("For example, env=prod, team. A deployment must have all of them."),
        field("console_url", "string", "Address for links")
            .optional()
            .with_default(current.and_then(|webhook| webhook.console_url.clone()))
            .with_hint("For example, that of your load balancer."),
    ]);
    fields
}

fn new_fields(_: &TimeZone) -> Vec<FormField> {
    let mut fields = vec![field("name", "string", "Name"), field("url", "string", "URL")];
    fields.extend(public_fields(None));
    fields.extend(CONFIDENTIAL.map(|(name, kind, caption)| field(name, kind, caption).optional()));
    fields
}

fn edit_fields(webhook: &Webhook, _: &TimeZone) -> Vec<FormField> {
    let keep = "It is not shown. Leave this empty to keep it.";
    let mut fields = vec![field("url", "string", "URL").optional().with_hint(keep)];
    fields.extend(public_fields(Some(webhook)));
    fields.extend(CONFIDENTIAL.map(|(name, kind, caption)| field(name, kind, caption).optional().with_hint(keep)));
    fields.extend([
        field("without_authorization", "boolean", "Remove the authorization header").with_default(false),
        field("without_ca_cert", "boolean", "Remove the CA certificate").with_default(false),
    ]);
    fields
}

/// Converts these values of the form to the API's fields. `all` has the others too.
fn api_fields(values: &Value, all: &Value) -> Value {
    let mut body = Map::new();
    for (name, value) in values.as_object().into_iter().flatten() {
        if EVENTS.iter().any(|(_, event_field, ..)| event_field == name) {
            let chosen = EVENTS.into_iter().filter(|(_, name, ..)| all[*name] == true);
            body.insert("events".into(), chosen.map(|(event, ..)| json!(event)).collect());
        } else if name == "workflows" || name == "labels" {
            let items = value.as_str().unwrap_or_default().split(',').map(str::trim);
            body.insert(name.clone(), items.filter(|item| !item.is_empty()).collect());
        } else if let Some(removed) = name.strip_prefix("without_") {
            body.entry(removed).or_insert("".into());
        } else if name != "name" {
            body.insert(name.clone(), value.clone());
        }
    }
    body.into()
}

fn new_requests(entries: &Entries<'_>) -> Requests {
    let path = resource_path("webhooks", entries.all["name"].as_str().unwrap_or_default());
    Ok(vec![(Method::PUT, path, api_fields(&entries.all, &entries.all))])
}

fn edit_requests(webhook: &Webhook, entries: &Entries<'_>) -> Requests {
    Ok(vec![change(
        webhook,
        api_fields(&entries.cleared_as_empty(), &entries.all),
    )])
}

fn change(webhook: &Webhook, body: Value) -> ApiRequest {
    (Method::PATCH, resource_path("webhooks", &webhook.name), body)
}

fn render_subscription(webhook: &Webhook) -> Markup {
    let chosen = EVENTS.iter().filter(|(event, ..)| webhook.events.contains(event));
    html! {
        @for (_, _, caption, _) in chosen { p { (caption) } }
        @if !webhook.workflows.is_empty() { p.dim { "Workflows: " (webhook.workflows.join(", ")) } }
        @if !webhook.labels.is_empty() { p.dim { "Labels: " (webhook.labels.join(", ")) } }
    }
}

fn render_result(delivery: &WebhookDelivery) -> Markup {
    let (icon, caption) = match delivery.state {
        DeliveryState::Delivered => (StatusIcon::Succeeded, "Delivered"),
        DeliveryState::Failed => (StatusIcon::Failed, "Failed"),
        DeliveryState::Pending if delivery.last_error.is_some() => (StatusIcon::Warning, "Retrying"),
        DeliveryState::Pending => (StatusIcon::Waiting, "Pending"),
    };
    html! { (icon.with_label(caption)) @if let Some(error) = &delivery.last_error { ": " (error) } }
}

fn render_deliveries(webhook: &Webhook) -> Markup {
    let deliveries = &webhook.recent_deliveries;
    let attempted = deliveries.iter().max_by_key(|delivery| delivery.last_attempt_at);
    html! {
        @if let Some(delivery) = attempted {
            p { (render_result(delivery)) }
            @if webhook.pending > 0 { p.dim { (pluralize(webhook.pending as usize, "event")) " pending" } }
            details.fold { summary { "Log" } ul { @for delivery in deliveries { li {
                p { (render_time(delivery.event.timestamp.0)) " " (delivery.event.summary()) }
                p.dim { (render_result(delivery)) }
            } } } }
        } @else { span.dim { "None yet" } }
    }
}

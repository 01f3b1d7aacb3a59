//! The page of a tenant's webhooks, with their latest deliveries.

use conclave_auth::Permission;
use conclave_model::stored;
use conclave_model::{DeliveryState, Webhook, WebhookDelivery, WebhookEventType};
use http::Method;
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Value, json};

use super::form_field::{FormField, field};
use super::{ResourceForm, ResourcePage, ResourceType, action, delete, entry, form};
use crate::api::{ApiRequest, resource_path};
use crate::formatting::{pluralize, render_time};
use crate::layout::Tab;
use crate::pages::inputs::PASSWORD;
use crate::status_icons::StatusIcon;

pub(super) static PAGES: &[&dyn ResourcePage] = &[&WEBHOOKS];

/// The events that the form offers: the name of the field, its caption and its default.
const EVENTS: [(WebhookEventType, &str, &str, bool); 4] = [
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
    (WebhookEventType::HealthChanged, "on_health", "Health changes", true),
];

static WEBHOOKS: ResourceType<Webhook> = ResourceType {
    entry: entry("/webhooks", "Webhooks", Tab::Resources, Permission::WebhookList),
    singular: "webhook",
    keys: |webhook| vec![("name", webhook.name.to_string())],
    query: &[("_sort", "name")],
    columns: &[
        (
            "Webhook",
            |webhook, _| html! { strong { (webhook.name) } p.dim { (webhook.host) } },
        ),
        ("Events", |webhook, _| render_subscription(webhook)),
        ("Deliveries", |webhook, _| render_deliveries(webhook)),
    ],
    forms: &[ResourceForm {
        reveals: Some("secret"),
        ..form("New webhook", Permission::WebhookCreate, fields, requests)
    }],
    actions: &[
        action("Send test", Permission::WebhookCreate, "", |webhook| {
            (
                Method::POST,
                resource_path("webhooks", &webhook.name) + "/test",
                json!({}),
            )
        }),
        action(
            "Delete",
            Permission::WebhookDelete,
            "Its pending events will not be delivered.",
            |webhook| delete("webhooks", &webhook.name),
        ),
    ],
    description: "A webhook reports the results of executions and changes of health to a chat or another service.",
    summary: None,
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct WebhookValues<'a> {
    name: &'a str,
    url: &'a str,
    format: Option<&'a str>,
    workflows: &'a str,
    labels: &'a str,
    console_url: Option<&'a str>,
    authorization: Option<&'a str>,
    ca_cert: Option<&'a str>,
}

fn fields() -> Vec<FormField> {
    let mut fields = vec![
        field("name", "string", "Name").with_hint("It replaces a webhook with this name."),
        field("url", "string", "URL"),
        field("format", "string", "Format")
            .with_default("json")
            .with_constraint("valid_values", ["json", "slack", "teams"]),
    ];
    for (_, name, caption, default) in EVENTS {
        fields.push(field(name, "boolean", caption).with_default(default));
    }
    fields.extend([
        field("workflows", "string", "Workflows")
            .optional()
            .with_hint("For example, install, update. Leave empty for all."),
        field("labels", "string", "Labels")
            .optional()
            .with_hint("For example, env=prod, team. A deployment must have all of them."),
        field("console_url", "string", "Address for links")
            .optional()
            .with_hint("For example, that of your load balancer."),
        field("authorization", PASSWORD, "Authorization header").optional(),
        field("ca_cert", "textarea", "CA certificate").optional(),
    ]);
    fields
}

fn split_list(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect()
}

fn requests(values: &Value) -> Vec<ApiRequest> {
    let chosen = EVENTS
        .into_iter()
        .filter(|(_, name, _, default)| values[*name].as_bool().unwrap_or(*default));
    let events: Vec<_> = chosen.map(|(event, ..)| event).collect();
    let values: WebhookValues<'_> = stored::read(values);
    let body = json!({
        "url": values.url,
        "format": values.format.unwrap_or("json"),
        "events": events,
        "workflows": split_list(values.workflows),
        "labels": split_list(values.labels),
        "console_url": values.console_url,
        "authorization": values.authorization,
        "ca_cert": values.ca_cert,
    });
    vec![(Method::PUT, resource_path("webhooks", values.name), body)]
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

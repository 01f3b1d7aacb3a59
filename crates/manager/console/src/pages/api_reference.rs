//! The REST API reference, rendered from the OpenAPI document.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::StatusCode;
use maud::{Markup, html};
use serde_json::Value;

use super::actions::response_or_error;
use super::commands::curl;
use crate::api::{ApiError, request_json, text};
use crate::components::copy_button;
use crate::form_data::FormData;
use crate::layout::Page;
use crate::live::page_response;
use crate::visitor::Visitor;

const DOCUMENT: &str = "/api/openapi.json";
/// Limits for a request that a user tries out. A stream would never end.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);
const TRIAL_BYTES_MAX: usize = 1 << 20;

/// The outcome of a request that a user has tried out.
struct Trial<'t> {
    operation: &'t str,
    path: &'t str,
    response: String,
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    render(&visitor, None).await
}

/// Sends a GET request as the user, and shows the response below its route.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let operation = fields.get("operation");
    let path = fields.get("path");
    let response = match tokio::time::timeout(TRIAL_TIMEOUT, try_request(&visitor, path)).await {
        Ok(Ok(text)) => text,
        Ok(Err(error)) => format!("{}\n{error}", error.status),
        Err(_elapsed) => format!("The response did not end within {} s.", TRIAL_TIMEOUT.as_secs()),
    };
    let response = match render(
        &visitor,
        Some(Trial {
            operation,
            path,
            response,
        }),
    )
    .await
    {
        Ok(page) => Ok(page_response(&visitor, StatusCode::OK, page).await),
        Err(error) => Err(error),
    };
    response_or_error(&visitor, response).await
}

async fn try_request(visitor: &Visitor, path: &str) -> Result<String, ApiError> {
    let response = visitor
        .api
        .download(&format!("/api/v3.1/{}", path.trim_start_matches('/')))
        .await?;
    let status = response.status();
    let text = match axum::body::to_bytes(response.into_body(), TRIAL_BYTES_MAX).await {
        Ok(bytes) => serde_json::from_slice::<Value>(&bytes).map_or_else(
            |_| String::from_utf8_lossy(&bytes).into_owned(),
            |json| format!("{json:#}"),
        ),
        Err(error) => format!(
            "Failed to read a response of at most {} MB: {error}.",
            TRIAL_BYTES_MAX >> 20
        ),
    };
    Ok(format!("{status}\n{text}"))
}

async fn render(visitor: &Visitor, trial: Option<Trial<'_>>) -> Result<Page, ApiError> {
    let document: Value = request_json(
        &visitor.console.rest,
        http::Request::get(DOCUMENT).body(Body::empty()).unwrap_or_default(),
    )
    .await?;
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for operation in document["paths"]
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(_, methods)| methods.as_object())
        .flat_map(|methods| methods.values())
    {
        groups
            .entry(operation["tags"][0].as_str().unwrap_or_default())
            .or_default()
            .push(operation);
    }
    let search = visitor.param("search").to_lowercase();
    let selected = if search.is_empty() { "deployments" } else { &search };
    let is_match = |operation: &&Value| {
        ["operationId", "description"]
            .iter()
            .any(|key| text(operation, key).to_lowercase().contains(selected))
    };
    let shown: Vec<_> = groups
        .get(selected)
        .cloned()
        .unwrap_or_else(|| groups.values().flatten().copied().filter(is_match).collect());
    let main = html! {
        div.head {
            div { h1 { "REST API " span.dim { (selected) } } }
            a.button href=(DOCUMENT) download { "OpenAPI 3.1" }
        }
        form.find method="get" {
            input type="search" name="search" value=(search) placeholder="Search routes" aria-label="Search routes"
                aria-keyshortcuts="/";
            button { "Search" }
        }
        div.split {
            @if shown.is_empty() { p.dim { "No matching routes." } }
            @else {
                ul.todo {
                    @for operation in shown { li { (render_operation(visitor, &document, operation, trial.as_ref())) } }
                }
            }
            aside.area aria-label="Resources" {
                ul.many { @for name in groups.keys() { li { a href=(visitor.with_param("search", name)) { (name) } } } }
            }
        }
    };
    Ok(Page {
        title: "REST API".into(),
        tab: None,
        is_active: false,
        main,
    })
}

fn render_operation(visitor: &Visitor, document: &Value, operation: &Value, trial: Option<&Trial<'_>>) -> Markup {
    let trial = trial.filter(|trial| trial.operation == text(operation, "operationId"));
    let (method, path) = text(operation, "operationId").split_once(' ').unwrap_or_default();
    let parameters = |place: &'static str| {
        operation["parameters"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(move |parameter| parameter["in"] == place)
    };
    let example_path = parameters("path").fold(path.to_owned(), |path, parameter| {
        path.replace(&format!("{{{}}}", text(parameter, "name")), text(parameter, "example"))
    });
    let body = &operation["requestBody"]["content"]["application/json"];
    let command = curl(
        &visitor.tenant,
        &(
            method.parse().unwrap_or_default(),
            example_path.clone(),
            body["example"].clone(),
        ),
    );
    let responses = || operation["responses"].as_object().into_iter().flatten();
    let success = responses()
        .find(|(status, _)| status.starts_with('2'))
        .map_or(&Value::Null, |(_, response)| response);
    let response = resolve(document, &success["content"]["application/json"]["schema"]);
    let item = response
        .pointer("/properties/items/items")
        .map(|item| resolve(document, item));
    html! {
        div.title { h2 { code { (method) " " (path) } } span.dim { (render_description(operation)) } }
        details.fold open[trial.is_some()] {
            summary { "Details" }
            div.cmd.area { code { (command) } (copy_button()) }
            @if method == "GET" && !response.is_null() {
                form.find.foot method="post" {
                    input type="hidden" name="operation" value=(text(operation, "operationId"));
                    input name="path" value=(trial.map_or(example_path.as_str(), |trial| trial.path))
                        aria-label="Path and query" required;
                    button { "Send request" }
                }
                @if let Some(trial) = trial { pre.area role="status" { (trial.response) } }
            }
            (render_fields("Request body", &body["schema"]))
            @if parameters("query").next().is_some() {
                h3 { "Query parameters" }
                dl.pairs {
                    @for parameter in parameters("query") {
                        dt { code { (text(parameter, "name")) } }
                        dd { (render_description(parameter)) }
                    }
                }
            }
            (render_fields(if item.is_some() { "Response items" } else { "Response" }, item.unwrap_or(response)))
            h3 { "Statuses" }
            dl.pairs {
                @for (status, response) in responses() { dt { (status) } dd { (render_description(response)) } }
            }
        }
    }
}

/// Renders a description, in which backticks enclose code.
fn render_description(described: &Value) -> Markup {
    html! { @for (at, part) in text(described, "description").split('`').enumerate() {
        @if at % 2 == 1 { code { (part) } } @else { (part) }
    } }
}

fn resolve<'d>(document: &'d Value, schema: &'d Value) -> &'d Value {
    text(schema, "$ref")
        .strip_prefix('#')
        .and_then(|pointer| document.pointer(pointer))
        .unwrap_or(schema)
}

fn render_fields(title: &str, schema: &Value) -> Markup {
    let is_required = |name: &str| {
        schema["required"]
            .as_array()
            .is_some_and(|names| names.iter().any(|required| required == name))
    };
    html! {
        @if let Some(fields) = schema["properties"].as_object().filter(|fields| !fields.is_empty()) {
            h3 { (title) }
            dl.pairs { @for (name, field) in fields {
                dt { code { (name) } }
                dd {
                    (conclave_model::json_type(field).unwrap_or("any"))
                    @if !is_required(name) { ", optional" }
                    ". "
                    (render_description(field))
                }
            } }
        }
    }
}

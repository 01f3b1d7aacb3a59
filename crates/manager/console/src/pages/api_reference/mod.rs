//! The REST API reference, rendered from the OpenAPI document.

mod document;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use conclave_model::stored;
use http::StatusCode;
use maud::{Markup, html};
use serde_json::Value;

use self::document::{ApiOperation, Document, Schema};
use super::actions::response_or_error;
use super::commands::curl;
use crate::api::{ApiError, request_json};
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
    let document: Document = stored::read(&document);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for operation in document.paths.values().flat_map(|methods| methods.values()) {
        let tag = operation.tags.first().map_or("", String::as_str);
        groups.entry(tag).or_default().push(operation);
    }
    let search = visitor.param("search").to_lowercase();
    let selected = if search.is_empty() { "deployments" } else { &search };
    let is_match = |operation: &&ApiOperation| {
        [&operation.operation_id, &operation.description]
            .iter()
            .any(|text| text.to_lowercase().contains(selected))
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
                    @for operation in shown { li data-key="operation" {
                        (render_operation(visitor, &document, operation, trial.as_ref()))
                    } }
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

fn render_operation(
    visitor: &Visitor,
    document: &Document,
    operation: &ApiOperation,
    trial: Option<&Trial<'_>>,
) -> Markup {
    let trial = trial.filter(|trial| trial.operation == operation.operation_id);
    let (method, path) = operation.operation_id.split_once(' ').unwrap_or_default();
    let parameters = |place: &'static str| {
        operation
            .parameters
            .iter()
            .filter(move |parameter| parameter.place == place)
    };
    let example_path = parameters("path").fold(path.to_owned(), |path, parameter| {
        path.replace(&format!("{{{}}}", parameter.name), &parameter.example)
    });
    let body = &operation.request_body.content.json;
    let command = curl(
        &visitor.tenant,
        &(
            method.parse().unwrap_or_default(),
            example_path.clone(),
            body.example.clone(),
        ),
    );
    let response = operation.success_schema().map(|schema| document.resolve(schema));
    let item = response.and_then(Schema::list_item).map(|item| document.resolve(item));
    html! {
        div.title { h2 { code { (method) " " (path) } } span.dim { (render_description(&operation.description)) } }
        details.fold open[trial.is_some()] {
            summary { "Details" }
            div.cmd.area { code { (command) } (copy_button()) }
            @if method == "GET" && response.is_some() {
                form.find.foot method="post" {
                    input type="hidden" name="operation" value=(operation.operation_id);
                    input name="path" value=(trial.map_or(example_path.as_str(), |trial| trial.path))
                        aria-label="Path and query" required;
                    button { "Send request" }
                }
                @if let Some(trial) = trial { pre.area role="status" { (trial.response) } }
            }
            (render_fields("Request body", body.schema.as_ref()))
            @if parameters("query").next().is_some() {
                h3 { "Query parameters" }
                dl.pairs {
                    @for parameter in parameters("query") {
                        dt { code { (parameter.name) } }
                        dd { (render_description(&parameter.description)) }
                    }
                }
            }
            (render_fields(if item.is_some() { "Response items" } else { "Response" }, item.or(response)))
            h3 { "Statuses" }
            dl.pairs {
                @for (status, response) in &operation.responses.0 {
                    dt { (status) }
                    dd { (render_description(&response.description)) }
                }
            }
        }
    }
}

/// Renders a description, in which backticks enclose code.
fn render_description(description: &str) -> Markup {
    html! { @for (at, part) in description.split('`').enumerate() {
        @if at % 2 == 1 { code { (part) } } @else { (part) }
    } }
}

fn render_fields(title: &str, schema: Option<&Schema>) -> Markup {
    html! {
        @if let Some(schema) = schema.filter(|schema| !schema.properties.0.is_empty()) {
            h3 { (title) }
            dl.pairs { @for (name, field) in &schema.properties.0 {
                dt { code { (name) } }
                dd {
                    (field.type_name())
                    @if !schema.required.contains(name) { ", optional" }
                    ". "
                    (render_description(&field.description))
                }
            } }
        }
    }
}

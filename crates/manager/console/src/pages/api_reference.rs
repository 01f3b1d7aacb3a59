//! The REST API reference, rendered from the OpenAPI document.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use maud::{Markup, html};
use serde_json::Value;

use super::commands::curl;
use crate::api::{ApiError, request_json, text};
use crate::components::copy_button;
use crate::layout::Page;
use crate::visitor::Visitor;

const DOCUMENT: &str = "/api/openapi.json";

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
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
        div.head { div { h1 { "REST API " span.dim { (selected) } } } a.button href=(DOCUMENT) download { "OpenAPI 3.1" } }
        form.find method="get" {
            input type="search" name="search" value=(search) placeholder="Search routes" aria-label="Search routes" aria-keyshortcuts="/";
            button { "Search" }
        }
        div.split {
            @if shown.is_empty() { p.dim { "No matching routes." } }
            @else { ul.todo { @for operation in shown { li { (render_operation(&visitor, &document, operation)) } } } }
            aside.area aria-label="Resources" { ul.many { @for name in groups.keys() { li { a href=(visitor.with_param("search", name)) { (name) } } } } }
        }
    };
    Ok(Page {
        title: "REST API".into(),
        tab: None,
        is_active: false,
        main,
    })
}

fn render_operation(visitor: &Visitor, document: &Value, operation: &Value) -> Markup {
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
            example_path,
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
        div.title { h2 { code { (method) " " (path) } } span.dim { (text(operation, "description")) } }
        details.fold {
            summary { "Details" }
            div.cmd.area { code { (command) } (copy_button()) }
            (render_fields("Request body", &body["schema"]))
            @if parameters("query").next().is_some() {
                h3 { "Query parameters" }
                dl.pairs { @for parameter in parameters("query") { dt { code { (text(parameter, "name")) } } dd { (text(parameter, "description")) } } }
            }
            (render_fields(if item.is_some() { "Response items" } else { "Response" }, item.unwrap_or(response)))
            h3 { "Statuses" }
            dl.pairs { @for (status, response) in responses() { dt { (status) } dd { (text(response, "description")) } } }
        }
    }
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
                dd { (conclave_model::json_type(field).unwrap_or("any")) @if !is_required(name) { ", optional" } ". " (text(field, "description")) }
            } }
        }
    }
}

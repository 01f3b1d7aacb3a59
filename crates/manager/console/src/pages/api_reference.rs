//! The REST API reference, rendered from the OpenAPI document.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use maud::{Markup, html};
use serde_json::Value;

use super::overview::copy_button;
use crate::api::{ApiError, request_json, text};
use crate::layout::Page;
use crate::visitor::Visitor;

const DOCUMENT: &str = "/api/openapi.json";

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let document = request_json(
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
    let selected = Some(visitor.param("search"))
        .filter(|name| groups.contains_key(name))
        .unwrap_or("deployments");
    let main = html! {
        div.head { div { h1 { "REST API " span.dim { (selected) } } } a.button href=(DOCUMENT) download { "OpenAPI 3.1" } }
        div.split {
            ul.todo { @for operation in groups.get(selected).into_iter().flatten() { li { (render_operation(&visitor, &document, operation)) } } }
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
    let parameters: Vec<_> = operation["parameters"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|parameter| parameter["in"] == "query")
        .collect();
    let fields = operation["requestBody"]["content"]["application/json"]["schema"]["properties"].as_object();
    let response_schema = &operation["responses"]["2XX"]["content"]["application/json"]["schema"];
    let item = response_schema.pointer("/properties/items/items");
    let object = text(item.unwrap_or(response_schema), "$ref").strip_prefix('#');
    let object = object.and_then(|pointer| document.pointer(pointer)?["properties"].as_object());
    html! {
        div.title { h2 { code { (method) " " (path) } } span.dim { (text(operation, "description")) } }
        details.fold {
            summary { "Example request" }
            div.cmd.area { code { "curl --cacert ca.pem -u USER -H 'Tenant: " (visitor.tenant) "' -X " (method) " https://NODE/api/v3.1" (path) } (copy_button()) }
            @if let Some(fields) = fields.filter(|fields| !fields.is_empty()) {
                h3 { "Request body" }
                dl.pairs { @for (name, schema) in fields { dt { code { (name) } } dd { (text(schema, "type")) } } }
            }
            @if !parameters.is_empty() { h3 { "Query parameters" } dl.pairs { @for parameter in parameters { dt { code { (text(parameter, "name")) } } dd { (text(parameter, "description")) } } } }
            @if let Some(object) = object {
                h3 { @if item.is_some() { "Response items" } @else { "Response" } }
                dl.pairs { @for (name, schema) in object { dt { code { (name) } } dd { (schema["type"][0].as_str().unwrap_or("any")) } } }
            }
        }
    }
}

//! The API for programs to read: OpenAPI 3.1, made from the table of routes.

use axum::Json;
use axum::http::Method;
use conclave_store::Resource;
use serde_json::{Map, Value, json};

use crate::routes;
use crate::shape::{Content, Kind, Shape};
use crate::table::{Access, Route};

/// Parameters that every list takes.
const OF_LISTS: [(&str, &str, &str); 6] = [
    ("_size", "integer", "How many at most."),
    ("_offset", "integer", "How many to leave out first."),
    ("_sort", "string", "A field; with a minus sign, the other way round."),
    ("_include", "string", "The fields to answer, separated by commas."),
    ("_search", "string", "What names contain."),
    (
        "_all_tenants",
        "boolean",
        "Whether those of all tenants are meant, as far as the caller sees them.",
    ),
];

pub(crate) async fn show() -> Json<Value> {
    Json(document())
}

fn document() -> Value {
    let mut paths = Map::new();
    for route in routes::api().into_table() {
        let path = paths.entry(path(&route)).or_insert_with(|| json!({}));
        path[route.method.as_str().to_lowercase()] = operation(&route);
    }
    let count = schema(Kind::Number);
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Conclave", "version": env!("CARGO_PKG_VERSION"), "description": "As Cloudify's clients know it."},
        "servers": [{"url": "/api/v3.1"}],
        "security": [{"password": []}, {"token": []}],
        "paths": paths,
        "components": {
            "securitySchemes": {
                "password": {"type": "http", "scheme": "basic"},
                "token": {"type": "apiKey", "in": "header", "name": "Authentication-Token"},
            },
            "parameters": {
                "Tenant": {"name": "Tenant", "in": "header", "schema": {"type": "string"}},
            },
            "schemas": {
                "Error": record(json!({"message": {"type": "string"}, "error_code": {"type": "string"}})),
                "Page": record(json!({
                    "items": {"type": "array", "items": {"type": "object"}},
                    "metadata": record(json!({"pagination": record(json!({"total": count, "size": count, "offset": count}))})),
                })),
            },
            "responses": {"Error": {
                "description": "What is wrong, in words and as a code.",
                "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
            }},
        },
    })
}

/// The schema of an object that has all of these properties.
fn record(properties: Value) -> Value {
    let names: Vec<&String> = properties.as_object().into_iter().flat_map(Map::keys).collect();
    json!({"type": "object", "required": names, "properties": properties})
}

fn schema(kind: Kind) -> Value {
    match kind {
        Kind::Text => json!({"type": "string"}),
        Kind::Flag => json!({"type": "boolean"}),
        Kind::Number => json!({"type": "integer", "minimum": 0}),
        Kind::List => json!({"type": "array", "items": {}}),
        Kind::Mapping => json!({"type": "object"}),
        Kind::Any => json!({}),
    }
}

fn body(shape: &Shape) -> Option<Value> {
    let fields = shape
        .fields
        .iter()
        .map(|(name, kind)| ((*name).to_owned(), schema(*kind)));
    let fields = json!({
        "type": "object", "properties": fields.collect::<Map<_, _>>(), "additionalProperties": shape.content != Content::Fields,
    });
    let content = match shape.content {
        Content::Fields if shape.fields.is_empty() => return None,
        Content::Fields | Content::MoreFields => json!({"application/json": {"schema": fields}}),
        Content::Form => json!({"application/x-www-form-urlencoded": {"schema": fields}}),
        Content::File => json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}),
    };
    Some(json!({"content": content}))
}

/// A name that stands for several parts is one like any other here.
fn path(route: &Route) -> String {
    route.path.replace("{*", "{")
}

fn names(route: &Route) -> impl Iterator<Item = &str> {
    let parts = route.path.split('{').skip(1);
    parts
        .filter_map(|part| part.split('}').next())
        .map(|name| name.trim_start_matches('*'))
}

fn operation(route: &Route) -> Value {
    let (asks, summary) = match route.access {
        Access::Open => ("nothing", String::new()),
        Access::Login => ("a login", String::new()),
        Access::Permission(name) | Access::Handler(name, _) => (name, name.replace('_', " ")),
    };
    let mut parameters: Vec<Value> = names(route)
        .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "minLength": 1}}))
        .collect();
    if route.access != Access::Open {
        parameters.push(json!({"$ref": "#/components/parameters/Tenant"}));
    }
    let in_query =
        |(name, kind, about)| json!({"name": name, "in": "query", "description": about, "schema": {"type": kind}});
    let is_list = route.method != Method::DELETE && (route.shape.list.is_some() || asks.ends_with("_list"));
    if is_list {
        parameters.extend(OF_LISTS.map(in_query));
    }
    let fields = route.shape.list.map(Resource::fields).unwrap_or_default();
    parameters.extend(
        fields
            .iter()
            .map(|name| in_query((name, "string", "Only those that have this value."))),
    );
    parameters.extend(route.shape.query.iter().map(|name| in_query((name, "string", ""))));
    let tag = route.path.split('/').nth(1).unwrap_or_default();
    let mut operation = json!({
        "operationId": format!("{} {}", route.method, route.path),
        "summary": summary,
        "description": format!("Asks for {asks}."),
        "tags": [tag],
        "parameters": parameters,
        "responses": {
            "2XX": {"description": "Done."},
            "304": {"description": "It is so already."},
            "default": {"$ref": "#/components/responses/Error"},
        },
    });
    if route.access == Access::Open {
        operation["security"] = json!([]);
    }
    if is_list && route.shape.list.is_some() {
        operation["responses"]["2XX"]["content"] =
            json!({"application/json": {"schema": {"$ref": "#/components/schemas/Page"}}});
    }
    if let Some(body) = body(&route.shape) {
        operation["requestBody"] = body;
    }
    operation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_and_filters_are_described() {
        let executions = &document()["paths"]["/executions"];
        let body = &executions["post"]["requestBody"]["content"]["application/json"]["schema"];
        assert_eq!(body["properties"]["dry_run"]["type"], "boolean");
        assert_eq!(body["additionalProperties"], false);
        let filters = executions["get"]["parameters"].as_array().unwrap();
        assert!(filters.iter().any(|filter| filter["name"] == "workflow_id"));
    }

    #[test]
    fn every_route_is_described_with_its_names() {
        let document = document();
        for route in routes::api().into_table() {
            let operation = &document["paths"][path(&route)][route.method.as_str().to_lowercase()];
            let parameters = operation["parameters"].as_array().unwrap();
            for name in names(&route) {
                assert!(
                    parameters.iter().any(|one| one["name"] == name),
                    "{} {name}",
                    route.path
                );
            }
        }
    }
}

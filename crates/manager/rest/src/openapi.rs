//! The API for programs to read: OpenAPI 3.1, made from the table of routes.

use axum::Json;
use serde_json::{Map, Value, json};

use crate::routes;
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
            "schemas": {"Error": {
                "type": "object",
                "required": ["message", "error_code"],
                "properties": {"message": {"type": "string"}, "error_code": {"type": "string"}},
            }},
            "responses": {"Error": {
                "description": "What is wrong, in words and as a code.",
                "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
            }},
        },
    })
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
    if asks.ends_with("_list") && route.method.is_safe() {
        let parameter =
            |(name, kind, about)| json!({"name": name, "in": "query", "description": about, "schema": {"type": kind}});
        parameters.extend(OF_LISTS.map(parameter));
    }
    let of_change = crate::parameters::of(&route.method, route.path).unwrap_or_default();
    parameters.extend(
        of_change
            .iter()
            .map(|name| json!({"name": name, "in": "query", "schema": {"type": "string"}})),
    );
    let tag = route.path.split('/').nth(1).unwrap_or_default();
    let mut operation = json!({
        "operationId": format!("{} {}", route.method, route.path),
        "summary": summary,
        "description": format!("Asks for {asks}."),
        "tags": [tag],
        "parameters": parameters,
        "responses": {
            "2XX": {"description": "Done."},
            "default": {"$ref": "#/components/responses/Error"},
        },
    });
    if route.access == Access::Open {
        operation["security"] = json!([]);
    }
    if ["PUT", "POST", "PATCH"].contains(&route.method.as_str()) {
        operation["requestBody"] = json!({"content": {"application/json": {"schema": {"type": "object"}}}});
    }
    operation
}

#[cfg(test)]
mod tests {
    use super::*;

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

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
    ("_size", "integer", "The maximum number of items to return."),
    ("_offset", "integer", "The number of items to skip."),
    (
        "_sort",
        "string",
        "The field to sort by. Prefix it with a minus sign for descending order.",
    ),
    ("_include", "string", "The fields to return, separated by commas."),
    ("_search", "string", "Returns only items whose name contains this text."),
    (
        "_all_tenants",
        "boolean",
        "Includes the items of all tenants that the caller may see.",
    ),
];

/// What handlers add to the record's objects, or give in another form.
const ADDED: [(Resource, &str, Kind); 7] = [
    (Resource::AGENTS, "rabbitmq_username", Kind::Text),
    (Resource::AGENTS, "rabbitmq_password", Kind::Text),
    (Resource::BLUEPRINTS, "plan", Kind::Mapping),
    (Resource::DEPLOYMENTS, "workflows", Kind::List),
    (Resource::EXECUTIONS, "waits_for", Kind::Any),
    (Resource::SCHEDULES, "all_next_occurrences", Kind::List),
    (Resource::SECRETS, "value", Kind::Any),
];

pub(crate) async fn show() -> Json<Value> {
    Json(document())
}

fn document() -> Value {
    let table = routes::api().into_table();
    let count = schema(Kind::Number);
    let mut schemas = json!({
        "Error": record(json!({"message": {"type": "string"}, "error_code": {"type": "string"}})),
        "Metadata": record(json!({"pagination": record(json!({"total": count, "size": count, "offset": count}))})),
    });
    let mut paths = Map::new();
    for route in &table {
        let object = answered(route, &table);
        if let Some(resource) = object {
            schemas[title(resource)] = self::object(resource);
        }
        let path = paths.entry(path(route)).or_insert_with(|| json!({}));
        path[route.method.as_str().to_lowercase()] = operation(route, object);
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Conclave", "version": env!("CARGO_PKG_VERSION"), "description": "Success, in the format that Cloudify's clients expect."},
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
            "schemas": schemas,
            "responses": {"Error": {
                "description": "An error, with a message and a code.",
                "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
            }},
        },
    })
}

/// The resource whose objects a route answers with: a list's, or those of the list that its path lies in.
fn answered(route: &Route, table: &[Route]) -> Option<Resource> {
    if route.shape.list.is_some() {
        return route
            .shape
            .list
            .filter(|_| route.method != Method::DELETE && !route.shape.of_parts);
    }
    let (above, last) = route.path.trim_end_matches("/set-visibility").rsplit_once('/')?;
    let is_one = last.starts_with('{') && [Method::GET, Method::PUT, Method::PATCH].contains(&route.method);
    let list = table
        .iter()
        .find(|list| list.path == above && list.method == Method::GET)?;
    list.shape.list.filter(|_| is_one)
}

fn title(resource: Resource) -> String {
    resource.name().replace(' ', "_")
}

fn reference(title: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{title}")})
}

/// No field is required, for `_include` leaves any out.
fn object(resource: Resource) -> Value {
    let added = ADDED.iter().filter(|(to, ..)| *to == resource);
    let fields = resource.object().chain(added.map(|(_, name, kind)| (*name, *kind)));
    let nullable = |kind| match (kind, schema(kind)) {
        (Kind::Any, any) => any,
        (Kind::Number, _) => json!({"type": ["number", "null"]}),
        (_, schema) => json!({"type": [schema["type"], "null"]}),
    };
    let fields: Map<String, Value> = fields.map(|(name, kind)| (name.to_owned(), nullable(kind))).collect();
    json!({"type": "object", "properties": fields})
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

fn operation(route: &Route, object: Option<Resource>) -> Value {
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
            .map(|name| in_query((name, "string", "Returns only items that have this value."))),
    );
    parameters.extend(route.shape.query.iter().map(|name| in_query((name, "string", ""))));
    let tag = route.path.split('/').nth(1).unwrap_or_default();
    let mut operation = json!({
        "operationId": format!("{} {}", route.method, route.path),
        "summary": summary,
        "description": format!("Required permission: {asks}."),
        "tags": [tag],
        "parameters": parameters,
        "responses": {
            "2XX": {"description": "Done."},
            "304": {"description": "Not modified."},
            "default": {"$ref": "#/components/responses/Error"},
        },
    });
    if route.access == Access::Open {
        operation["security"] = json!([]);
    }
    let mut answer = object.map(|resource| reference(&title(resource)));
    if is_list && route.shape.list.is_some() {
        let items = json!({"type": "array", "items": answer.unwrap_or_else(|| schema(Kind::Mapping))});
        answer = Some(record(json!({"items": items, "metadata": reference("Metadata")})));
    }
    if let Some(answer) = answer {
        operation["responses"]["2XX"]["content"] = json!({"application/json": {"schema": answer}});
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
    fn objects_are_described() {
        let document = document();
        let answer =
            |path: &str| &document["paths"][path]["get"]["responses"]["2XX"]["content"]["application/json"]["schema"];
        assert_eq!(*answer("/deployments/{id}"), reference("Deployment"));
        assert_eq!(
            answer("/deployments")["properties"]["items"]["items"],
            reference("Deployment")
        );
        assert!(answer("/deployments/{id}/outputs").is_null());
        let schemas = document["components"]["schemas"].as_object().unwrap();
        assert_eq!(schemas["Deployment"]["properties"]["workflows"]["type"][0], "array");
        for (title, schema) in schemas {
            assert!(!title.contains(' '), "{title}");
            assert!(!schema["properties"].as_object().unwrap().is_empty(), "{title}");
        }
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

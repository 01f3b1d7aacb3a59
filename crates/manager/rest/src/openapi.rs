//! Generates the OpenAPI 3.1 document from the route table.

use axum::Json;
use axum::http::Method;
use conclave_store::Resource;
use serde_json::{Map, Value, json};

use crate::request_schema::{BodyKind, JsonKind, RequestSchema};
use crate::route_table::{Access, Route};
use crate::routes;

/// Parameters that every list accepts.
const LIST_PARAMETERS: [(&str, &str, &str); 6] = [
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

/// Fields that handlers add to the stored objects, or return in a different form.
const EXTRA_FIELDS: [(Resource, &str, JsonKind); 7] = [
    (Resource::AGENTS, "rabbitmq_username", JsonKind::Text),
    (Resource::AGENTS, "rabbitmq_password", JsonKind::Text),
    (Resource::BLUEPRINTS, "plan", JsonKind::Mapping),
    (Resource::DEPLOYMENTS, "workflows", JsonKind::List),
    (Resource::EXECUTIONS, "waits_for", JsonKind::Any),
    (Resource::SCHEDULES, "all_next_occurrences", JsonKind::List),
    (Resource::SECRETS, "value", JsonKind::Any),
];

pub(crate) async fn show() -> Json<Value> {
    Json(document())
}

fn document() -> Value {
    let table = routes::api().into_table();
    let count = schema(JsonKind::Number);
    let mut schemas = json!({
        "Error": required_object(json!({"message": {"type": "string"}, "error_code": {"type": "string"}})),
        "Metadata": required_object(json!({"pagination": required_object(json!({"total": count, "size": count, "offset": count}))})),
    });
    let mut paths = Map::new();
    for route in &table {
        let object = response_resource(route, &table);
        if let Some(resource) = object {
            schemas[title(resource)] = self::object(resource);
        }
        let path = paths.entry(path(route)).or_insert_with(|| json!({}));
        path[route.method.as_str().to_lowercase()] = operation(route, object);
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Conclave", "version": env!("CARGO_PKG_VERSION"), "description": "The REST API of Conclave, compatible with Cloudify Manager."},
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

/// Returns the resource that a route responds with: the route's own list resource, or that of the list at its parent
/// path.
fn response_resource(route: &Route, table: &[Route]) -> Option<Resource> {
    if route.schema.list.is_some() {
        return route
            .schema
            .list
            .filter(|_| route.method != Method::DELETE && !route.schema.lists_nested_items);
    }
    let (parent, last) = route.path.trim_end_matches("/set-visibility").rsplit_once('/')?;
    let is_single_item = last.starts_with('{') && [Method::GET, Method::PUT, Method::PATCH].contains(&route.method);
    let list = table
        .iter()
        .find(|list| list.path == parent && list.method == Method::GET)?;
    list.schema.list.filter(|_| is_single_item)
}

fn title(resource: Resource) -> String {
    resource.name().replace(' ', "_")
}

fn reference(title: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{title}")})
}

/// Returns the schema of a resource. No field is required, because `_include` can omit any of them.
fn object(resource: Resource) -> Value {
    let added = EXTRA_FIELDS.iter().filter(|(to, ..)| *to == resource);
    let fields = resource
        .object_fields()
        .chain(added.map(|(_, name, kind)| (*name, *kind)));
    let nullable = |kind| match (kind, schema(kind)) {
        (JsonKind::Any, any) => any,
        (JsonKind::Number, _) => json!({"type": ["number", "null"]}),
        (_, schema) => json!({"type": [schema["type"], "null"]}),
    };
    let fields: Map<String, Value> = fields.map(|(name, kind)| (name.to_owned(), nullable(kind))).collect();
    json!({"type": "object", "properties": fields})
}

/// Returns the schema of an object in which all of these properties are required.
fn required_object(properties: Value) -> Value {
    let path_parameters: Vec<&String> = properties.as_object().into_iter().flat_map(Map::keys).collect();
    json!({"type": "object", "required": path_parameters, "properties": properties})
}

fn schema(kind: JsonKind) -> Value {
    match kind {
        JsonKind::Text => json!({"type": "string"}),
        JsonKind::Boolean => json!({"type": "boolean"}),
        JsonKind::Number => json!({"type": "integer", "minimum": 0}),
        JsonKind::List => json!({"type": "array", "items": {}}),
        JsonKind::Mapping => json!({"type": "object"}),
        JsonKind::Any => json!({}),
    }
}

fn body(request: &RequestSchema) -> Option<Value> {
    let fields = request
        .fields
        .iter()
        .map(|(name, kind)| ((*name).to_owned(), schema(*kind)));
    let fields = json!({
        "type": "object", "properties": fields.collect::<Map<_, _>>(), "additionalProperties": request.body_kind != BodyKind::Fields,
    });
    let content = match request.body_kind {
        BodyKind::Fields if request.fields.is_empty() => return None,
        BodyKind::Fields | BodyKind::OpenFields => json!({"application/json": {"schema": fields}}),
        BodyKind::Form => json!({"application/x-www-form-urlencoded": {"schema": fields}}),
        BodyKind::File => json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}),
    };
    Some(json!({"content": content}))
}

/// Returns the OpenAPI path of a route. A wildcard that spans several segments becomes an ordinary parameter.
fn path(route: &Route) -> String {
    route.path.replace("{*", "{")
}

fn path_parameters(route: &Route) -> impl Iterator<Item = &str> {
    let parts = route.path.split('{').skip(1);
    parts
        .filter_map(|part| part.split('}').next())
        .map(|name| name.trim_start_matches('*'))
}

fn operation(route: &Route, object: Option<Resource>) -> Value {
    let (required, summary) = match route.access {
        Access::Open => ("nothing", String::new()),
        Access::Login => ("a login", String::new()),
        Access::Permission(name) | Access::Handler(name, _) => (name, name.replace('_', " ")),
    };
    let mut parameters: Vec<Value> = path_parameters(route)
        .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "minLength": 1}}))
        .collect();
    if route.access != Access::Open {
        parameters.push(json!({"$ref": "#/components/parameters/Tenant"}));
    }
    let query_parameter = |(name, kind, description)| json!({"name": name, "in": "query", "description": description, "schema": {"type": kind}});
    let is_list = route.method != Method::DELETE && (route.schema.list.is_some() || required.ends_with("_list"));
    if is_list {
        parameters.extend(LIST_PARAMETERS.map(query_parameter));
    }
    let fields = route.schema.list.map(Resource::fields).unwrap_or_default();
    parameters.extend(
        fields
            .iter()
            .map(|name| query_parameter((name, "string", "Returns only items that have this value."))),
    );
    parameters.extend(
        route
            .schema
            .query
            .iter()
            .map(|name| query_parameter((name, "string", ""))),
    );
    let tag = route.path.split('/').nth(1).unwrap_or_default();
    let mut operation = json!({
        "operationId": format!("{} {}", route.method, route.path),
        "summary": summary,
        "description": format!("Required permission: {required}."),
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
    let mut response_schema = object.map(|resource| reference(&title(resource)));
    if is_list && route.schema.list.is_some() {
        let items = json!({"type": "array", "items": response_schema.unwrap_or_else(|| schema(JsonKind::Mapping))});
        response_schema = Some(required_object(
            json!({"items": items, "metadata": reference("Metadata")}),
        ));
    }
    if let Some(response_schema) = response_schema {
        operation["responses"]["2XX"]["content"] = json!({"application/json": {"schema": response_schema}});
    }
    if let Some(body) = body(&route.schema) {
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
        let response_schema =
            |path: &str| &document["paths"][path]["get"]["responses"]["2XX"]["content"]["application/json"]["schema"];
        assert_eq!(*response_schema("/deployments/{id}"), reference("Deployment"));
        assert_eq!(
            response_schema("/deployments")["properties"]["items"]["items"],
            reference("Deployment")
        );
        assert!(response_schema("/deployments/{id}/outputs").is_null());
        let schemas = document["components"]["schemas"].as_object().unwrap();
        assert_eq!(schemas["Deployment"]["properties"]["workflows"]["type"][0], "array");
        for (title, schema) in schemas {
            assert!(!title.contains(' '), "{title}");
            assert!(!schema["properties"].as_object().unwrap().is_empty(), "{title}");
        }
    }

    #[test]
    fn every_route_is_described_with_its_path_parameters() {
        let document = document();
        for route in routes::api().into_table() {
            let operation = &document["paths"][path(&route)][route.method.as_str().to_lowercase()];
            let parameters = operation["parameters"].as_array().unwrap();
            for name in path_parameters(&route) {
                assert!(
                    parameters.iter().any(|parameter| parameter["name"] == name),
                    "{} {name}",
                    route.path
                );
            }
        }
    }
}

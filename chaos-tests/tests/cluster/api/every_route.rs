//! Sends a request to every route of the OpenAPI document, which is generated from the route table. The objects have
//! the names of the document's examples, so a new route is covered without a change here.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Api, TestCluster};
use conclave_localcluster::RestClient;
use conclave_rest::Access;
use serde_json::{Map, Value, json};

const PASSWORD: &str = "long-enough-1";
const TIMEOUT: Duration = Duration::from_secs(60);
const MARKER: &str = "marker-5f2c";
const DEPLOYMENT: &str = "shop-berlin";
const BLUEPRINT: &str = "
inputs: {password: {}}
node_templates:
  web_server:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create:
          implementation: create.sh
          executor: central_deployment_agent
          inputs: {PASSWORD: {get_input: password}, UPPER: {string_upper: {get_input: password}}}
";
const SCRIPT: &str =
    "#!/bin/sh\necho $PASSWORD $UPPER\nctx instance runtime-properties state \"password=$PASSWORD $UPPER\"";
/// The lists that show what the objects of a tenant are.
const LISTS: [&str; 11] = [
    "/blueprints",
    "/deployments",
    "/node-instances",
    "/executions",
    "/secrets",
    "/sites",
    "/filters/deployments",
    "/deployment-groups",
    "/secrets-providers",
    "/execution-schedules",
    "/execution-groups",
];

pub(super) async fn member(test: &TestCluster, tenant: &str, role: &str) -> Api {
    let name = format!("{tenant}-{role}");
    let admin = test.api(1);
    admin
        .send("PUT /users", json!({"username": name, "password": PASSWORD}))
        .await;
    admin
        .send(
            "PUT /tenants/users",
            json!({"username": name, "tenant_name": tenant, "role": role}),
        )
        .await;
    Api(test.client(1).as_user(&name, PASSWORD).in_tenant(tenant))
}

/// Creates one object of each kind, with a hidden secret in every place that accepts one. Returns the generated IDs by
/// the first component of their routes.
async fn create_objects(admin: &Api, visibility: &str) -> BTreeMap<&'static str, Value> {
    let send = async |request: &str, mut body: Value| {
        body["visibility"] = visibility.into();
        admin.send(request, body).await
    };
    send(
        "PUT /secrets/db_password",
        json!({"value": MARKER, "is_hidden_value": true}),
    )
    .await;
    let connection = json!({"url": "https://vault.invalid", "token": MARKER, "path": "apps"});
    send(
        "PUT /secrets-providers",
        json!({"name": "vault", "type": "vault", "connection_parameters": connection}),
    )
    .await;
    let blueprint = format!("web-shop?visibility={visibility}");
    admin.upload(&blueprint, BLUEPRINT, &[("create.sh", SCRIPT)]).await;
    let inputs = json!({"password": {"get_secret": "db_password"}});
    send(
        "PUT /deployments/shop-berlin",
        json!({"blueprint_id": "web-shop", "inputs": inputs, "runtime_only_evaluation": true}),
    )
    .await;
    send("PUT /sites/berlin", json!({})).await;
    let rule = json!({"key": "env", "values": ["prod"], "operator": "any_of", "type": "label"});
    send("PUT /filters/deployments/production", json!({"filter_rules": [rule]})).await;
    send("PUT /deployment-groups/europe", json!({"deployment_ids": [DEPLOYMENT]})).await;
    let schedule = json!({"workflow_id": "install", "since": "2099-01-01T00:00:00.000Z", "count": 1});
    admin
        .send(
            "PUT /execution-schedules/nightly-heal?deployment_id=shop-berlin",
            schedule,
        )
        .await;
    let execution = admin.run(DEPLOYMENT, "install", json!({})).await;
    let modification = admin
        .send("POST /deployment-modifications", json!({"deployment_id": DEPLOYMENT}))
        .await;
    let finish = format!(
        "POST /deployment-modifications/{}/finish",
        modification["id"].as_str().unwrap()
    );
    admin.send(&finish, Value::Null).await;
    let instance = admin.instances(DEPLOYMENT, "web_server").await.remove(0);
    assert!(instance["runtime_properties"].to_string().contains(MARKER));
    BTreeMap::from([
        ("executions", execution["id"].clone()),
        ("node-instances", instance["id"].clone()),
        ("deployment-modifications", modification["id"].clone()),
    ])
}

struct Request {
    method: String,
    /// The path with its parameters in braces.
    route: String,
    url: String,
    body: Value,
}

fn example(name: &str, schema: &Value) -> Value {
    match name {
        "workflow_id" => "install".into(),
        "action" => "cancel".into(),
        "visibility" => "tenant".into(),
        "version" => 1.into(),
        "deployment_ids" => json!([DEPLOYMENT]),
        "labels" => json!([{"changed": "yes"}]),
        "payload" => json!({"x": {"string_upper": {"get_attribute": ["web_server", "state"]}}}),
        _ => schema["examples"][0].clone(),
    }
}

/// Returns a request for each route: with its required fields, and with all that have an example.
async fn requests(admin: &Api, ids: &BTreeMap<&str, Value>) -> Vec<Request> {
    let document = admin.0.get("/api/openapi.json").await.unwrap();
    let document = document.body;
    let mut requests = Vec::new();
    // A stream does not end.
    let paths = document["paths"].as_object().unwrap().iter();
    for (route, operations) in paths.filter(|(route, _)| !route.ends_with("/stream")) {
        for (method, operation) in operations.as_object().unwrap() {
            let mut url = format!("/api/v3.1{route}?");
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let name = parameter["name"].as_str().unwrap_or_default();
                let id = ids.get(route.split('/').nth(1).unwrap());
                let value = id.or(parameter.get("example")).and_then(Value::as_str);
                url = url.replace(
                    &format!("{{{name}}}"),
                    value.unwrap_or("00000000-0000-4000-8000-000000000000"),
                );
                if name == "deployment_id" && parameter["in"] == "query" {
                    url.push_str("deployment_id=shop-berlin");
                }
            }
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            let fields = schema["properties"].as_object().into_iter().flatten();
            let mut all: Map<_, _> = fields
                .map(|(name, field)| (name.clone(), example(name, field)))
                .collect();
            all.retain(|name, value| !value.is_null() && name != "creator");
            let mut required = all.clone();
            required.retain(|name, _| {
                schema["required"]
                    .as_array()
                    .is_some_and(|names| names.contains(&json!(name)))
            });
            let mut bodies = if schema.is_null() {
                vec![Value::Null]
            } else {
                vec![required.into(), all.into()]
            };
            bodies.dedup();
            requests.extend(bodies.into_iter().map(|body| Request {
                method: method.to_uppercase(),
                route: route.clone(),
                url: url.trim_end_matches('?').to_owned(),
                body,
            }));
        }
    }
    assert!(requests.len() > 200);
    requests
}

async fn send(client: &RestClient, request: &Request) -> (u16, String) {
    let body = if request.body.is_null() {
        String::new()
    } else {
        request.body.to_string()
    };
    let response = client
        .call(&request.method, &request.url, body.into(), TIMEOUT)
        .await
        .unwrap();
    let text = response.body.to_string();
    let context = format!(
        "{} {} {}: {} {text}",
        request.method, request.url, request.body, response.status
    );
    assert!(
        response.status != 500 && !text.to_lowercase().contains(MARKER),
        "{context}"
    );
    (response.status, context)
}

async fn objects_of_admin(admin: &Api) -> Vec<Value> {
    let mut objects = Vec::new();
    for list in LISTS {
        objects.extend(admin.list(list).await);
    }
    objects.retain(|object| object["created_by"] == "admin" || object.to_string().contains(DEPLOYMENT));
    objects
}

#[tokio::test(flavor = "multi_thread")]
async fn no_role_reaches_private_objects_or_another_tenant_through_any_route() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/other", json!({})).await;
    let requests = requests(&admin, &create_objects(&admin, "private").await).await;
    let before = objects_of_admin(&admin).await;
    for role in ["viewer", "operations", "user"] {
        let client = member(&test, "default_tenant", role).await.0;
        for request in &requests {
            let (status, context) = send(&client, request).await;
            let mut routes = conclave_rest::routes().iter();
            let route = routes.find(|route| route.path == request.route && route.method.as_str() == request.method);
            if let Some(Access::Permission(permission)) = route.map(|route| route.access) {
                let roles = permission.default_roles();
                let is_permitted = roles.contains(&role) || roles.contains(&"default");
                assert!(is_permitted || status == 403, "{role}: {context}");
            }
            let is_list = request.method == "GET" && !request.route.contains('{');
            let names_object = context.matches(DEPLOYMENT).count() > request.url.matches(DEPLOYMENT).count();
            assert!(!(is_list && status == 200 && names_object), "{role}: {context}");
        }
    }
    let stranger = member(&test, "other", "manager").await.0;
    for client in [stranger.clone(), stranger.in_tenant("default_tenant")] {
        for request in &requests {
            send(&client, request).await;
        }
    }
    assert_eq!(objects_of_admin(&admin).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_shows_a_hidden_secret_to_a_reader_who_may_not_see_it() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let ids = create_objects(&admin, "tenant").await;
    let mut requests = requests(&admin, &ids).await;
    // The objects must exist for as long as possible.
    requests.sort_by_key(|request| ["GET", "POST", "PATCH", "PUT", "DELETE"].map(|method| method != request.method));
    let viewer = member(&test, "default_tenant", "viewer").await;
    let operator = member(&test, "default_tenant", "operations").await;

    let path = format!("/node-instances/{}", ids["node-instances"].as_str().unwrap());
    let mut instance = operator.get(&path).await;
    assert_eq!(instance["runtime_properties"]["state"], "password=******** ********");
    instance["runtime_properties"]["added"] = true.into();
    let patch = json!({"version": instance["version"], "runtime_properties": instance["runtime_properties"]});
    operator.send(&format!("PATCH {path}"), patch).await;
    let stored = json!({"state": format!("password={MARKER} {}", MARKER.to_uppercase()), "added": true});
    assert_eq!(admin.get(&path).await["runtime_properties"], stored);

    let moved = json!({"moved": instance["runtime_properties"]["state"]});
    let patch = json!({"version": 0, "runtime_properties": moved});
    operator
        .assert_rejected(&format!("PATCH {path}?force=true"), patch, &["masked secret"])
        .await;
    admin
        .send("PATCH /secrets/db_password", json!({"value": format!("{MARKER}-2")}))
        .await;

    for reader in [viewer, operator] {
        for request in &requests {
            send(&reader.0, request).await;
        }
    }
}

//! Passes a secret along every route that a value can travel, and then looks for it in everything that a user
//! can read. The requests come from the OpenAPI document, so a new field or route is covered without a change here.

use std::collections::BTreeSet;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Api, TestCluster};
use conclave_services::ObjectMask;
use serde_json::{Map, Value, json};

use super::atomic_requests::{sql, wait_until};
use super::every_route::{
    DEPLOYMENT, PASSWORD, Request, Streams, create_objects, member, requests, running_execution, send,
};
use super::secret_readers::UPLOADS_CODE;
use super::webhooks::allow_receiver;
use crate::console::browser::Browser;

const SECRET: &str = "carried-91d3";
/// The input is inserted into every section of a blueprint that accepts a function.
const BLUEPRINT: &str = r#"
inputs: {password: {}}
dsl_definitions:
  value: &value {get_input: password}
  run: &run {implementation: fail.sh, executor: central_deployment_agent, max_retries: 0, inputs: {given: *value}}
node_types: {Client: {derived_from: cloudify.nodes.Root, properties: {password: {}}}}
node_templates:
  web_server: {type: Client, properties: {password: *value}, interfaces: {cloudify.interfaces.lifecycle: {start: *run}}}
  client:
    type: cloudify.nodes.Root
    relationships:
      - type: cloudify.relationships.depends_on
        target: web_server
        source_interfaces: {cloudify.interfaces.relationship_lifecycle: {establish: *run}}
policy_types: {own: {source: fail.sh, properties: {given: {default: ''}}}}
groups: {all: {members: [client], policies: {one: {type: own, properties: {given: *value}}}}}
resource_tags: {given: *value}
outputs:
  inserted: {value: *value}
  named: {value: {get_secret: carried}}
  late: {value: {get_attribute: [web_server, password]}}
capabilities: {inserted: {value: {concat: [a, *value]}}}
"#;
const SCRIPT: &str = "#!/bin/sh\nctx instance runtime-properties state $given\necho refused $given >&2\nexit 1";
const FIND_IN_PAGE: &str = "
    const [page, text] = JSON.parse(given);
    return (await (await fetch(page)).text()).toLowerCase().includes(text);";

fn assert_no_secret(text: &str) {
    assert!(!text.to_lowercase().contains(SECRET), "{text}");
}

/// Returns a request for each field of a body that accepts any object, with the secret in that field.
fn carrying(document: &Value, request: &Request) -> Vec<(String, Request)> {
    let operation = &document["paths"][&request.route][request.method.to_lowercase()];
    let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
    let mut carrying = Vec::new();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let is_object = field["type"].is_null() || field["type"].to_string().contains("object");
        if is_object && field["properties"].is_null() {
            let mut changed = request.clone();
            // An update that changes nothing passes nothing on.
            changed.body[name] = json!({"password": format!("{SECRET} {} {}", request.method, request.body)});
            // A group's parameters are given for each deployment.
            if request.route == "/execution-groups" && name == "parameters" {
                changed.body[name] = json!({DEPLOYMENT: changed.body[name]});
            }
            for option in ["allow_custom_parameters", "force", "skip_reinstall"] {
                if !schema["properties"][option].is_null() {
                    changed.body[option] = true.into();
                }
            }
            carrying.push((format!("{} {} {name}", request.method, request.route), changed));
        }
    }
    carrying
}

/// Sends the secret in every request that an execution can make. Returns the routes and fields that accepted it.
async fn send_everywhere(test: &TestCluster, execution: &Api, requests: &[Request]) -> BTreeSet<String> {
    let document = execution.0.get("/api/openapi.json").await.unwrap().body;
    let mut accepted = BTreeSet::new();
    // An execution that stores a secret chooses who may read it.
    let is_write = |request: &&Request| request.method != "DELETE" && !request.route.starts_with("/secrets");
    for request in requests.iter().filter(is_write) {
        for (name, request) in carrying(&document, request) {
            // Each request must pass on the protection itself.
            let forget = format!(
                "DELETE FROM used_secrets WHERE secret_key = 'carried'
                    AND deployment_row_id = (SELECT row_id FROM deployments WHERE id = '{DEPLOYMENT}')"
            );
            sql(test, &forget).await;
            let path = request.url.trim_start_matches("/api/v3.1");
            let sent = execution
                .try_send(&format!("{} {path}", request.method), request.body)
                .await;
            if sent.is_err() || request.route == "/evaluate/functions" || request.route.contains("previews") {
                continue;
            }
            let is_recorded = format!(
                "SELECT count(*)::text FROM used_secrets s JOIN deployments d ON d.row_id = s.deployment_row_id
                WHERE secret_key = 'carried' AND d.id = '{DEPLOYMENT}'"
            );
            assert_eq!(sql(test, &is_recorded).await, ["1"], "{name}");
            accepted.insert(name);
            wait_until(test, "(SELECT count(*) FROM executions WHERE ended_at IS NULL) = 1").await;
        }
    }
    accepted
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_uploader_sees_a_hidden_secret_whichever_route_it_has_taken() {
    search_all_routes(true, &["user"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_role_that_cannot_upload_code_sees_any_secret_whichever_route_it_has_taken() {
    search_all_routes(false, &["viewer", "operations", "manager"]).await;
}

/// The role `manager` stands for a changed role: it keeps all permissions except those that upload code.
async fn search_all_routes(is_hidden: bool, roles: &[&str]) {
    let test = TestCluster::in_process_with(1, allow_receiver(Map::new())).await;
    let admin = test.api(1);
    let mut readers = Vec::new();
    for &role in roles {
        readers.push((role, member(&test, "default_tenant", role).await));
    }
    let chat = Receiver::start();
    let webhook = json!({"url": chat.url(""), "events": ["execution.failed"]});
    admin.send("PUT /webhooks/chat", webhook).await;
    let requests = requests(&admin, &create_objects(&admin, "tenant").await).await;
    let secret = json!({"value": SECRET, "is_hidden_value": is_hidden});
    admin.send("PUT /secrets/carried", secret).await;
    let (waiting, client) = running_execution(&admin).await;
    let execution = Api(client);
    assert_eq!(execution.get("/secrets/carried").await["value"], SECRET);

    let accepted = send_everywhere(&test, &execution, &requests).await;
    for route in ["POST /executions parameters", "POST /deployment-modifications context"] {
        assert!(accepted.contains(route), "{accepted:#?}");
    }
    let streams = Streams::open(&test, &format!("default_tenant-{}", roles[0])).await;
    let inputs = json!({"password": SECRET});
    let update = format!("POST /deployment-updates/{DEPLOYMENT}/update/initiate");
    admin.upload("carrier", BLUEPRINT, &[("fail.sh", SCRIPT)]).await;
    let body = json!({"blueprint_id": "carrier", "inputs": inputs});
    execution.send("PUT /deployments/carrier", body).await;
    admin.run_failing("carrier", "install", json!({}), "refused").await;
    execution
        .send(&update, json!({"inputs": inputs, "preview": true}))
        .await;
    for permission in UPLOADS_CODE {
        let revocation = format!("DELETE /permissions/manager/{permission}");
        admin.send(&revocation, Value::Null).await;
    }
    let stop = format!("POST /executions/{}", waiting.as_str().unwrap());
    admin.send(&stop, json!({"action": "kill"})).await;
    admin.finish(&waiting).await;
    let stored = admin.get("/deployments/carrier").await;
    for field in ["inputs", "outputs", "capabilities"] {
        assert!(stored[field].to_string().contains(SECRET), "{field}: {stored}");
    }

    let browser = Browser::start();
    let is_read = |request: &&Request| {
        request.method == "GET"
            || ["/searches", "/evaluate"]
                .iter()
                .any(|start| request.route.starts_with(start))
    };
    for (role, reader) in &readers {
        for request in requests.iter().filter(is_read) {
            let mut of_carrier = request.clone();
            of_carrier.url = request
                .url
                .replace(DEPLOYMENT, "carrier")
                .replace("db_password", "carried");
            of_carrier.body = serde_json::from_str(&request.body.to_string().replace(DEPLOYMENT, "carrier")).unwrap();
            let mut evaluated = of_carrier.clone();
            evaluated.url += if request.url.contains('?') { "&" } else { "?" };
            evaluated.url += "_evaluate_functions=true";
            for request in [request, &of_carrier, &evaluated] {
                let (_, request_and_response) = send(&reader.0, request).await;
                assert_no_secret(&request_and_response);
            }
        }
        let name = format!("default_tenant-{role}");
        let home = format!("{}/console/tenants/default_tenant", test.cluster.node(1).rest);
        browser.log_in(&home, &name, PASSWORD);
        browser.wait_for_text(".bar", &name);
        for page in browser.crawl() {
            let is_shown = browser.evaluate(FIND_IN_PAGE, &json!([page, SECRET]).to_string());
            assert_eq!(is_shown, false, "{role}: {page}");
        }
    }
    assert_no_secret(&streams.text_until("refused").await);
    assert_no_secret(&chat.wait_for("refused").await.body);
    for path in ["/v1/cluster/status", "/v1/cluster/history"] {
        let public = admin.0.clone().anonymous().get_status(path).await;
        assert_no_secret(&public.unwrap().to_string());
    }

    let (_, user) = readers.last().unwrap();
    let shown = user.get("/deployments/carrier?_include=inputs").await;
    assert_eq!(shown, json!({"inputs": {"password": "********"}}));
    let write_back = "POST /deployment-updates/carrier/update/initiate";
    user.assert_rejected(write_back, shown, &["inputs.password", "masked secret"])
        .await;
}

/// Replaces the references in a schema with their targets.
fn inline(schema: &Value, schemas: &Value) -> Value {
    if let Some(target) = schema["$ref"].as_str() {
        return inline(&schemas[target.rsplit('/').next().unwrap()], schemas);
    }
    match schema {
        Value::Array(items) => items.iter().map(|item| inline(item, schemas)).collect(),
        Value::Object(fields) => {
            let inlined = fields
                .iter()
                .map(|(name, field)| (name.clone(), inline(field, schemas)));
            Value::Object(inlined.collect())
        }
        other => other.clone(),
    }
}

/// The mask finds a deployment's objects at the top of a response and in its `items`.
#[test]
fn every_object_of_a_deployment_names_its_tenant_and_is_nested_only_in_another_one() {
    let document = json!(conclave_rest::openapi());
    let schemas = &document["components"]["schemas"];
    let has_mask = |name: &str| ObjectMask::from_schema(name, &inline(&schemas[name], schemas)).is_some();
    for (name, schema) in schemas.as_object().unwrap() {
        let is_response = document["paths"].to_string().contains(&format!("{name}\""));
        let is_page = name.starts_with("List_of_") || name == "HealthReport";
        if has_mask(name) {
            let has_tenant = inline(schema, schemas).to_string().contains("tenant_name");
            assert!(has_tenant || !is_response, "{name} has no tenant_name");
        } else if !is_page {
            let text = schema.to_string();
            let nested = text.split("#/components/schemas/").skip(1);
            for nested in nested.filter_map(|rest| rest.split('"').next()) {
                // The execution that parses a blueprint has no deployment.
                assert!(
                    !has_mask(nested) || nested == "UploadExecution",
                    "{name} would show {nested} without its mask"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_operation_of_a_removed_user_gets_no_secret() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let user = member(&test, "default_tenant", "user").await;
    admin.send("PUT /secrets/password", json!({"value": SECRET})).await;
    let wait =
        "#!/bin/sh\n[ \"$(ctx instance runtime-properties ready 2>&1)\" = yes ] || ctx retry_operation waiting 1";
    let operation =
        |inputs| json!({"implementation": "wait.sh", "executor": "central_deployment_agent", "inputs": inputs});
    let lifecycle =
        json!({"create": operation(json!({})), "start": operation(json!({"a": {"get_secret": "password"}}))});
    let node = json!({"type": "cloudify.nodes.Root", "interfaces": {"cloudify.interfaces.lifecycle": lifecycle}});
    user.deploy(
        "app",
        &format!("node_templates: {{node: {node}}}"),
        &[("wait.sh", wait)],
    )
    .await;
    let execution = user.start("app", "install", json!({})).await;
    wait_until(&test, "EXISTS (SELECT FROM operations WHERE state = 'rescheduled')").await;

    let membership = json!({"username": "default_tenant-user", "tenant_name": "default_tenant"});
    admin.send("DELETE /tenants/users", membership).await;
    let id = admin.instances("app", "node").await[0]["id"].take();
    let ready = json!({"version": 0, "runtime_properties": {"ready": "yes"}});
    let patch = format!("PATCH /node-instances/{}?force=true", id.as_str().unwrap());
    admin.send(&patch, ready).await;
    let error = admin.finish(&execution["id"]).await["error"].to_string();
    assert!(error.contains("can no longer read secrets"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_execution_of_a_demoted_user_gets_the_mask() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let ids = create_objects(&admin, "tenant").await;
    let (waiting, client) = running_execution(&member(&test, "default_tenant", "user").await).await;
    let execution = Api(client);
    let instance = format!("/node-instances/{}", ids["node-instances"].as_str().unwrap());
    let is_masked = async || {
        execution.get(&instance).await["runtime_properties"]
            .to_string()
            .contains("********")
    };
    assert!(!is_masked().await);
    let demotion = json!({"username": "default_tenant-user", "tenant_name": "default_tenant", "role": "viewer"});
    admin.send("PATCH /tenants/users", demotion).await;
    assert!(is_masked().await);
    let stop = format!("POST /executions/{}", waiting.as_str().unwrap());
    admin.send(&stop, json!({"action": "kill"})).await;
    admin.finish(&waiting).await;
}

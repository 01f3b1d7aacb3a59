//! A deployment's mask covers whatever its operations produce, and contains only the secrets that have reached it.

use std::time::Duration;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Api, TestCluster};
use conclave_consensus::identity_dir;
use conclave_messaging::{BrokerAddress, BrokerCredentials, Message, Publisher, topology};
use conclave_net::NodeIdentity;
use conclave_runtime::Tasks;
use serde_json::{Map, Value, json};

use super::atomic_requests::{sql, wait_until};
use super::every_route::member;
use super::webhooks::allow_receiver;

const TIMEOUT: Duration = Duration::from_secs(90);
const MARKER: &str = "marker-77ab";
pub(super) const BLUEPRINT: &str = "
inputs: {given: {default: ''}}
node_templates:
  node:
    type: cloudify.nodes.Root
    interfaces:
      test:
        run: {implementation: script.script_runner.tasks.run, executor: central_deployment_agent, max_retries: 0}
      cloudify.interfaces.validation:
        check_status: {implementation: check.sh, executor: central_deployment_agent}
workflows:
  custom: {mapping: workflow.py}
capabilities:
  dsn: {value: {get_attribute: [node, dsn]}}
outputs:
  url: {value: {concat: [{get_attribute: [node, dsn]}, /app]}}
";
const WORKFLOW: &str = "
from cloudify.workflows import ctx
from cloudify.manager import get_rest_client
instance = next(iter(ctx.node_instances))
dsn = get_rest_client().node_instances.get(instance.id).runtime_properties['dsn']
graph = ctx.graph_mode()
graph.add_task(instance.send_event('event ' + dsn))
graph.add_task(instance.execute_operation('test.run', kwargs={'script_source': '#!/bin/sh\\nctx returns ' + dsn}))
graph.store(name='custom')
graph.execute()
raise Exception('workflow ' + dsn)
";
pub(super) const FILES: &[(&str, &str)] = &[
    (
        "check.sh",
        "#!/bin/sh\nctx returns \"check $(ctx instance runtime-properties dsn)\"",
    ),
    ("workflow.py", WORKFLOW),
];
const STORE: &str = "ctx instance runtime-properties dsn \"db://$value@localhost\"; echo \"stored $value\"";

/// Returns the parameters of `execute_operation` for a shell script with the variable `value`.
fn shell(code: &str, value: Value) -> Value {
    let source = format!("#!/bin/sh\n{code}");
    json!({"operation": "test.run", "operation_kwargs": {"script_source": source, "value": value}})
}

pub(super) fn python(code: &str) -> Value {
    let source = format!("from cloudify import ctx, manager\nclient = manager.get_rest_client()\n{code}");
    json!({"operation": "test.run", "operation_kwargs": {"script_source": source, "process": {"eval_python": true}}})
}

async fn create_and_run(admin: &Api, id: &str, parameters: Value) {
    admin
        .send(&format!("PUT /deployments/{id}"), json!({"blueprint_id": "app"}))
        .await;
    admin.run(id, "execute_operation", parameters).await;
}

async fn dsn(reader: &Api, deployment: &str) -> Value {
    reader.instances(deployment, "node").await[0]["runtime_properties"]["dsn"].clone()
}

async fn assert_masked(reader: &Api, list: &str, expected: &[&str]) {
    let shown = reader.get(list).await.to_string();
    assert!(!shown.to_lowercase().contains(MARKER), "{list}: {shown}");
    for text in expected {
        assert!(shown.contains(text), "{list} lacks {text}: {shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn later_executions_other_deployments_and_webhooks_show_no_secret() {
    let test = TestCluster::in_process_with(1, allow_receiver(Map::new())).await;
    let admin = test.api(1);
    let viewer = member(&test, "default_tenant", "viewer").await;
    let chat = Receiver::start();
    admin
        .send(
            "PUT /webhooks/chat",
            json!({"url": chat.url(""), "format": "slack", "events": ["execution.failed"]}),
        )
        .await;
    for (key, value) in [("password", MARKER), ("unused", "localhost")] {
        admin
            .send(
                &format!("PUT /secrets/{key}"),
                json!({"value": value, "is_hidden_value": true}),
            )
            .await;
    }
    admin.upload("app", BLUEPRINT, FILES).await;
    create_and_run(&admin, "app", shell(STORE, json!({"get_secret": "password"}))).await;
    admin.send("DELETE /secrets/password", json!({})).await;
    assert_eq!(dsn(&viewer, "app").await, "db://********@localhost");

    admin.run("app", "install", json!({})).await;
    admin.run("app", "check_status", json!({})).await;
    admin
        .run_failing("app", "custom", json!({}), "workflow db://********")
        .await;
    let changed = json!({"string_upper": {"get_attribute": ["node", "dsn"]}});
    let failing = shell(
        "echo \"refused $value $(ctx instance runtime-properties dsn)\" >&2; exit 1",
        changed,
    );
    admin
        .run_failing("app", "execute_operation", failing, "refused ******** db://********")
        .await;
    chat.wait_for("refused").await;
    for delivery in chat.accepted() {
        assert!(!delivery.body.to_lowercase().contains(MARKER), "{}", delivery.body);
    }

    create_and_run(
        &admin,
        "by-function",
        shell(STORE, json!({"get_capability": ["app", "dsn"]})),
    )
    .await;
    let by_capability = "value = client.deployments.capabilities.get('app')['capabilities']['dsn']";
    let by_instance = "value = client.node_instances.list(deployment_id='app')[0].runtime_properties['dsn']\n\
        client.deployments.create('app', 'child', inputs={'given': value})";
    let by_creation = "value = 'marker-' + '77ab-new'; client.secrets.create('new', value, is_hidden_value=True)";
    for (id, code) in [
        ("by-capability", by_capability),
        ("by-instance", by_instance),
        ("by-creation", by_creation),
    ] {
        let code = format!("{code}\nctx.instance.runtime_properties['dsn'] = {{value: value}}; ctx.logger.info(value)");
        create_and_run(&admin, id, python(&code)).await;
        assert!(dsn(&admin, id).await.to_string().contains(MARKER), "{id}");
    }
    let code = "ctx.logger.info('child ' + client.deployments.get('child').inputs['given'])";
    admin.run("child", "execute_operation", python(code)).await;

    assert_masked(&viewer, "/node-instances", &["check db://****"]).await;
    assert_masked(
        &viewer,
        "/node-instances?_include=system_properties",
        &["check db://****"],
    )
    .await;
    assert_masked(&viewer, "/operations", &["ctx returns db://****", "event db://****"]).await;
    assert_masked(
        &admin,
        "/events",
        &["check db://****", "event db://****", " - db://****", "child db://****"],
    )
    .await;
    assert_masked(&admin, "/executions", &["refused ****"]).await;
    assert_masked(&admin, "/deployment-health", &[]).await;
    assert_masked(&admin, "/audit?size=1000", &["(hidden)"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_of_earlier_releases_stay_masked_and_get_their_own_mask() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin.send("POST /tenants/other", json!({})).await;
    let manager = member(&test, "other", "manager").await;
    let viewer = member(&test, "other", "viewer").await;
    let global = |value: &str| json!({"value": value, "is_hidden_value": true, "visibility": "global"});
    admin.send("PUT /secrets/password", global(MARKER)).await;
    manager.upload("app", BLUEPRINT, FILES).await;
    create_and_run(&manager, "old", shell(STORE, json!({"get_secret": "password"}))).await;
    // The constraint keeps the records incomplete, so only the tenant's mask hides the value.
    let remove_records = "DELETE FROM used_secrets; DELETE FROM execution_secrets;
        ALTER TABLE used_secrets ADD CONSTRAINT broken CHECK (false);
        DELETE FROM complete_masks";
    sql(&test, remove_records).await;
    assert_eq!(dsn(&viewer, "old").await, "db://********@localhost");

    sql(&test, "ALTER TABLE used_secrets DROP CONSTRAINT broken").await;
    assert_eq!(dsn(&viewer, "old").await, "db://********@localhost");
    wait_until(&test, "EXISTS (SELECT FROM complete_masks)").await;
    admin
        .send("PATCH /secrets/password", json!({"value": "localhost"}))
        .await;
    for reader in [&viewer, &manager] {
        assert_eq!(dsn(reader, "old").await, "db://********@localhost");
    }

    manager
        .send("PUT /secrets/later", json!({"value": "hidden-later"}))
        .await;
    create_and_run(&manager, "new", shell(STORE, json!({"get_secret": "later"}))).await;
    let user = member(&test, "other", "user").await;
    assert_eq!(dsn(&user, "new").await, "db://hidden-later@localhost");
    manager
        .send("PATCH /secrets/later", json!({"is_hidden_value": true}))
        .await;
    assert_eq!(dsn(&user, "new").await, "db://********@localhost");
    assert_eq!(dsn(&manager, "new").await, "db://hidden-later@localhost");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agents_details_mask_its_environment() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    admin
        .send(
            "PUT /secrets/password",
            json!({"value": MARKER, "is_hidden_value": true}),
        )
        .await;
    let config = json!({"install_method": "provided", "env": {"PASSWORD": {"get_secret": "password"}}});
    let host = json!({"type": "cloudify.nodes.Compute", "properties": {"agent_config": config}});
    admin
        .deploy("app", &format!("node_templates: {{host: {host}}}"), &[])
        .await;
    let instance = admin.instances("app", "host").await.remove(0);
    let operator = member(&test, "default_tenant", "operations").await;
    let created = operator
        .send("PUT /agents/one", json!({"node_instance_id": instance["id"]}))
        .await;
    assert!(!created.to_string().contains(MARKER), "{created}");
    assert_masked(&operator, "/agents/one", &[r#""PASSWORD":"********""#]).await;
}

/// Creates the deployment `app`, whose runtime property `dsn` contains a hidden secret.
async fn deploy_with_stored_secret(admin: &Api) {
    admin
        .send(
            "PUT /secrets/password",
            json!({"value": MARKER, "is_hidden_value": true}),
        )
        .await;
    admin.upload("app", BLUEPRINT, FILES).await;
    create_and_run(admin, "app", shell(STORE, json!({"get_secret": "password"}))).await;
}

const CONSUMER: &str = "
inputs: {label: {default: plain}}
labels: {copy: {values: [{get_input: label}]}}
node_templates:
  shared:
    type: cloudify.nodes.SharedResource
    properties: {resource_config: {deployment: {id: app}}}
outputs:
  by_function: {value: {get_capability: [app, dsn]}}
  by_node: {value: {get_attribute: [shared, capabilities, dsn]}}
";

#[tokio::test(flavor = "multi_thread")]
async fn outputs_and_capabilities_mask_runtime_properties_for_their_reader() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let manager = member(&test, "default_tenant", "manager").await;
    let user = member(&test, "default_tenant", "user").await;
    deploy_with_stored_secret(&admin).await;
    admin.run("app", "install", json!({})).await;
    user.deploy("consumer", CONSUMER, &[]).await;
    user.run("consumer", "install", json!({})).await;

    let call = json!({"get_capability": ["app", "dsn"]});
    for (reader, password) in [(&admin, MARKER), (&manager, MARKER), (&user, "********")] {
        let expected = format!("db://{password}@localhost");
        let response = reader.get("/deployments/app/capabilities").await;
        assert_eq!(response["capabilities"]["dsn"], expected);
        let response = reader.get("/deployments/app/outputs").await;
        assert_eq!(response["outputs"]["url"], format!("{expected}/app"));
        let response = reader.get("/deployments/consumer/outputs").await;
        assert_eq!(
            response["outputs"],
            json!({"by_function": expected, "by_node": expected})
        );
        let request = json!({"deployment_id": "consumer", "payload": {"dsn": call}});
        let response = reader.send("POST /evaluate/functions", request).await;
        assert_eq!(response["payload"]["dsn"], expected);
    }
    let labelled = json!({"blueprint_id": "consumer", "inputs": {"label": call}});
    user.assert_rejected("PUT /deployments/labelled", labelled, &["cannot contain a secret"])
        .await;
}

const PARENT: &str = "
node_templates:
  shared:
    type: cloudify.nodes.SharedResource
    properties: {resource_config: {deployment: {id: app}}}
  part:
    type: cloudify.nodes.Component
    properties:
      secrets: {copied: {get_attribute: [shared, capabilities, dsn]}, ordinary: word}
      resource_config:
        blueprint: {id: child, external_resource: true}
        deployment:
          id: child
          inputs:
            url: {concat: [{get_attribute: [shared, capabilities, dsn]}, /app]}
            settings: {dsn: {get_capability: [app, dsn]}, port: 5432}
    relationships: [{type: cloudify.relationships.depends_on, target: shared}]
";
const CHILD: &str = "
inputs: {url: {type: string}, settings: {type: dict}}
node_types: {Client: {derived_from: cloudify.nodes.Root, properties: {url: {}, dsn: {}}}}
node_templates:
  node: {type: Client, properties: {url: {get_input: url}, dsn: {get_input: [settings, dsn]}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_component_passes_the_secrets_in_attributes_by_reference() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let user = member(&test, "default_tenant", "user").await;
    let viewer = member(&test, "default_tenant", "viewer").await;
    deploy_with_stored_secret(&admin).await;
    admin.run("app", "install", json!({})).await;
    admin.upload("child", CHILD, &[]).await;
    admin.deploy("parent", PARENT, &[]).await;
    admin.run("parent", "install", json!({})).await;
    let received = async || {
        let nodes = admin.get("/nodes?deployment_id=child&_evaluate_functions=true").await;
        nodes["items"][0]["properties"].clone()
    };
    let dsn = format!("db://{MARKER}@localhost");
    assert_eq!(received().await["dsn"], dsn);
    assert_eq!(received().await["url"], format!("{dsn}/app"));

    let update = "POST /deployment-updates/parent/update/initiate";
    let preview = user
        .send(update, json!({"blueprint_id": "parent", "preview": true}))
        .await;
    assert!(
        !preview["affected_instances"].to_string().contains("child"),
        "{preview}"
    );
    let moved = shell(&STORE.replace("localhost", "moved"), json!({"get_secret": "password"}));
    admin.run("app", "execute_operation", moved).await;
    admin.send(update, json!({"blueprint_id": "parent"})).await;
    wait_until(&test, "NOT EXISTS (SELECT FROM executions WHERE ended_at IS NULL)").await;
    let executions = admin.get("/executions?_include=workflow_id,status,error").await;
    assert_eq!(
        received().await["dsn"],
        dsn.replace("localhost", "moved"),
        "{executions}"
    );

    assert_masked(&viewer, "/deployments", &["component-input.parent.", "5432"]).await;
    for list in [
        "/nodes",
        "/node-instances",
        "/deployment-updates",
        "/executions",
        "/operations",
        "/events",
    ] {
        assert_masked(&viewer, list, &[]).await;
    }
    assert_masked(&user, "/nodes?_evaluate_functions=true", &[]).await;
    assert_masked(&user, "/secrets/copied", &[]).await;
    assert_masked(&user, "/secrets/ordinary", &["word"]).await;
    admin.run("parent", "uninstall", json!({})).await;
    assert_eq!(
        admin.get("/secrets?_include=key").await["items"],
        json!([{"key": "password"}])
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`"]
async fn events_from_the_broker_are_masked() {
    let test = TestCluster::one().await;
    let admin = test.api(1);
    deploy_with_stored_secret(&admin).await;
    let later = admin.run("app", "install", json!({})).await;
    let node = test.cluster.node(1);
    let identity = NodeIdentity::load(&identity_dir(&node.data_dir)).unwrap();
    let broker = BrokerAddress {
        name: "node1".into(),
        host: node.address.to_string(),
        port: 5671,
    };
    let tasks = Tasks::new("test");
    let brokers = tokio::sync::watch::channel(vec![broker]).1;
    let publisher = Publisher::start(BrokerCredentials::for_managers(&identity), brokers, &tasks);
    tokio::time::timeout(TIMEOUT, publisher.connected()).await.unwrap();
    let cause = json!({"message": format!("cause {MARKER}"), "type": "Error", "traceback": MARKER});
    let event = json!({
        "type": "cloudify_event", "event_type": "task_failed", "timestamp": "2026-01-02T03:04:05.678Z",
        "message": {"text": format!("published {MARKER}")},
        "context": {"execution_id": later["id"], "task_error_causes": [cause]},
    });
    let message = Message {
        exchange: topology::EVENTS.into(),
        routing_key: topology::EVENT_KEY.into(),
        id: "event".into(),
        body: event.to_string().into_bytes(),
        ..Message::default()
    };
    assert!(publisher.publish(&[message]).await[0].is_some());
    wait_until(&test, "EXISTS (SELECT FROM events WHERE message LIKE 'published %')").await;
    assert_masked(&admin, "/events", &["published ****", "cause ****"]).await;
    tasks.stop(TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn inputs_parameters_tokens_and_encodings_show_no_secret() {
    let test = TestCluster::standalone().await;
    let admin = test.api(1);
    let viewer = member(&test, "default_tenant", "viewer").await;
    let password = json!({"get_secret": "password"});
    admin
        .send("PUT /secrets/password", json!({"value": format!("{MARKER} & co")}))
        .await;
    admin
        .send(
            "PUT /secrets/named",
            json!({"value": "in an output", "is_hidden_value": true}),
        )
        .await;
    let outputs = "  given: {value: {concat: [a, {get_input: given}]}}\n  named: {value: {get_secret: named}}\n";
    admin.upload("app", &format!("{BLUEPRINT}{outputs}"), FILES).await;
    create_and_run(&admin, "early", shell(STORE, password.clone())).await;
    admin
        .send("PATCH /secrets/password", json!({"is_hidden_value": true}))
        .await;

    admin
        .send(
            "PUT /deployments/app",
            json!({"blueprint_id": "app", "inputs": {"given": password}}),
        )
        .await;
    let user = member(&test, "default_tenant", "user").await;
    let shown = user.get("/deployments/app/outputs").await["outputs"].take();
    assert_eq!(
        (&shown["given"], &shown["named"]),
        (&json!("a********"), &json!("********"))
    );
    assert!(admin.get("/deployments/app/outputs").await.to_string().contains(MARKER));

    let encode = "echo \"token $(ctx execution_token) encoded $(printf %s \"$value\" | base64).\"";
    admin.run("app", "execute_operation", shell(encode, password)).await;
    assert_masked(
        &viewer,
        "/events?deployment_id=app",
        &["token ******** encoded ********."],
    )
    .await;

    admin
        .send("PUT /deployments/receiver", json!({"blueprint_id": "app"}))
        .await;
    let send = "inputs = {'script_source': '#!/bin/sh', 'value': client.secrets.get('password').value}
client.executions.start('receiver', 'execute_operation', {'operation': 'test.run', 'operation_kwargs': inputs})";
    admin.run("app", "execute_operation", python(send)).await;
    let received = "/executions?deployment_id=receiver&workflow_id=execute_operation";
    let execution = admin.list(received).await.remove(0);
    admin.succeed(&execution["id"]).await;
    assert!(execution["parameters"].to_string().contains(MARKER));
    let id = execution["id"].as_str().unwrap();
    for path in [
        received,
        &format!("{received}&_include=parameters"),
        &format!("/executions/{id}"),
        &format!("/executions/{id}?_include=parameters"),
        &format!("/operations?execution_id={id}"),
        "/events?deployment_id=receiver",
    ] {
        assert_masked(&viewer, path, &["********"]).await;
    }

    // This deployment had used the secret before it was hidden.
    admin.send("DELETE /secrets/password", json!({})).await;
    assert_eq!(dsn(&user, "early").await, "db://********@localhost");
}

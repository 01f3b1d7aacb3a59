//! The data that one release writes and the other one uses. Add every feature that stores something here.

use std::collections::BTreeMap;

use conclave_chaos_tests::webhook_receiver::Receiver;
use conclave_chaos_tests::{Api, Scripted, TestCluster, call, pack_plugin};
use serde_json::{Value, json};

use super::Release;
use crate::install::released::{assert_token_is_valid, contains};

const APP: &str = "
inputs: {version: {default: 1}}
outputs: {version: {value: {get_input: version}}}
node_templates:
  web:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: count.sh, executor: central_deployment_agent}
";
const PARENT: &str = "
node_templates:
  part:
    type: cloudify.nodes.Component
    properties: {resource_config: {blueprint: {id: app, external_resource: true}, deployment: {id: child}}}
";
/// The install fails in its second operation until the secret `gate` is `open`.
const GATED: &str = "
node_templates:
  web:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: count.sh, executor: central_deployment_agent}
        start:
          implementation: gate.sh
          executor: central_deployment_agent
          max_retries: 0
          inputs: {gate: {get_secret: gate}}
";
const SCRIPTS: &[(&str, &str)] = &[
    ("count.sh", "#!/bin/sh\necho >> creates\n"),
    (
        "gate.sh",
        "#!/bin/sh\n[ \"$gate\" = open ] && [ $(wc -l < creates) = 1 ]\n",
    ),
];
const WEBHOOK_SECRET: &str = "the secret of the rollback test";
const LISTS: &str = "blueprints deployments nodes node-instances executions events secrets sites plugins
    deployment-groups execution-groups execution-schedules deployment-updates deployment-modifications
    filters/deployments deployments/inter-deployment-dependencies";

/// A tenant with objects of many kinds.
pub(super) struct Workload {
    tenant: &'static str,
    token: String,
    failed_install: Value,
    stateful: Scripted,
    /// The items of each list, as the release that created them returned them.
    lists: BTreeMap<&'static str, Vec<Value>>,
}

async fn create_objects(api: &Api, tenant: &str, receiver: &Receiver) {
    api.deploy("app", APP, SCRIPTS).await;
    api.deploy("parent", PARENT, &[]).await;
    let user = json!({"username": tenant, "password": "a-long-password"});
    let membership = json!({"username": tenant, "tenant_name": tenant, "role": "user"});
    let rule = json!({"key": "env", "values": ["test"], "operator": "any_of", "type": "label"});
    let schedule = json!({"workflow_id": "install", "since": "2121-01-01T00:00:00.000Z", "count": 1});
    let webhook = json!({"url": receiver.url(tenant), "secret": WEBHOOK_SECRET, "events": ["execution.succeeded"]});
    for (request, body) in [
        ("PUT /users", user),
        ("PUT /tenants/users", membership),
        ("PUT /secrets/gate", json!({"value": "closed"})),
        ("PUT /sites/berlin", json!({"location": "52.5, 13.4"})),
        ("POST /deployments/app/set-site", json!({"site_name": "berlin"})),
        ("PATCH /deployments/app", json!({"labels": [{"env": "test"}]})),
        ("PUT /filters/deployments/tests", json!({"filter_rules": [rule]})),
        ("PUT /deployment-groups/apps", json!({"deployment_ids": ["app"]})),
        ("PUT /execution-schedules/later?deployment_id=app", schedule),
        ("PUT /webhooks/chat", webhook),
    ] {
        api.send(request, body).await;
    }
    api.deploy("gated", GATED, SCRIPTS).await;
}

async fn scale_and_update(api: &Api, version: u8) {
    api.run("app", "scale", json!({"scalable_entity_name": "web"})).await;
    let request = json!({"inputs": {"version": version}});
    let update = api.send("POST /deployment-updates/app/update/initiate", request).await;
    api.succeed(&update["execution_id"]).await;
    assert_eq!(api.get("/deployments/app/outputs").await["outputs"]["version"], version);
}

fn file_path(tenant: &str) -> String {
    format!("/resources/deployments/{tenant}/app/uploaded")
}

impl Workload {
    pub(super) async fn create(test: &TestCluster, tenant: &'static str, receiver: &Receiver) -> Self {
        println!("creating the tenant {tenant}");
        test.api(1).send(&format!("POST /tenants/{tenant}"), Value::Null).await;
        let api = Api(test.client(2).in_tenant(tenant));
        create_objects(&api, tenant, receiver).await;
        let (wagon, _) = pack_plugin(&test.dir().join(format!("plugin-{tenant}")), "1.0.0");
        let wagon = bytes::Bytes::from(std::fs::read(wagon).unwrap());
        api.0.expect("POST", "/api/v3.1/plugins", wagon).await.unwrap();
        call(&api.0, "PUT", &file_path(tenant), json!(tenant)).await.unwrap();
        test.consul(2).put(tenant, "kept").await.unwrap();
        let token = api.send("POST /tokens", json!({})).await;

        let install = json!({"deployment_group_id": "apps", "workflow_id": "install"});
        let group = api.send("POST /execution-groups", install).await;
        api.succeed(&group["execution_ids"][0]).await;
        scale_and_update(&api, 2).await;
        api.run("parent", "install", json!({})).await;
        let failed = api.run_failing("gated", "install", json!({}), "start").await;
        let stateful = Scripted::create(&api.0, "stateful").await;
        let script = "head -c 3M /dev/urandom > large; sha256sum large > sum; ln -s sum link";
        stateful.run(&api.0, script).await;

        let mut lists = BTreeMap::new();
        for route in LISTS.split_whitespace() {
            let items = api.list(&format!("/{route}")).await;
            assert!(!items.is_empty(), "the workload has no {route}");
            lists.insert(route, items);
        }
        Self {
            tenant,
            token: token["value"].as_str().unwrap().to_owned(),
            failed_install: failed["id"].clone(),
            stateful,
            lists,
        }
    }

    fn api(&self, test: &TestCluster) -> Api {
        Api(test.client(3).in_tenant(self.tenant))
    }

    /// Asserts that the running release returns all data that the other one has created.
    pub(super) async fn assert_unchanged(&self, test: &TestCluster, running: Release) {
        let api = self.api(test);
        // The current release may have more fields.
        let is_same = |item: &Value, recorded: &Value| match running {
            Release::Current => contains(item, recorded),
            Release::Previous => contains(recorded, item),
        };
        for (route, recorded_items) in &self.lists {
            let items = api.list(&format!("/{route}")).await;
            for recorded in recorded_items {
                let is_kept = items.iter().any(|item| is_same(item, recorded));
                assert!(is_kept, "{route} lacks {recorded}\nin {}", json!(items));
            }
        }
        let tenant = self.tenant;
        assert_eq!(api.get("/secrets/gate").await["value"], "closed");
        assert_eq!(api.get(&format!("/users/{tenant}")).await["tenants"], 1);
        assert_eq!(
            call(&api.0, "GET", &file_path(tenant), Value::Null).await.unwrap(),
            tenant
        );
        let key = test.consul(3).get(&format!("/v1/kv/{tenant}?raw")).await;
        assert_eq!(key, Some((200, "kept".to_owned())));
        assert_token_is_valid(test, &self.token).await;
    }

    /// Resumes, changes and uninstalls the deployments that the other release has installed.
    pub(super) async fn continue_work(&self, test: &TestCluster, receiver: &Receiver) {
        let api = self.api(test);
        self.stateful.run(&api.0, "sha256sum -c link").await;
        api.send("PATCH /secrets/gate", json!({"value": "open"})).await;
        let resume = format!("POST /executions/{}", self.failed_install.as_str().unwrap());
        api.send(&resume, json!({"action": "resume"})).await;
        api.succeed(&self.failed_install).await;
        scale_and_update(&api, 3).await;
        assert_eq!(api.instances("app", "web").await.len(), 3);
        let uninstall = api.run("parent", "uninstall", json!({})).await;
        let delivery = receiver.wait_for(uninstall["id"].as_str().unwrap()).await;
        delivery.assert_signed(WEBHOOK_SECRET);
    }

    /// Deletes the deployments and their blueprints, which no row of the other release may prevent.
    pub(super) async fn delete_deployments(&self, test: &TestCluster) {
        let api = self.api(test);
        for id in ["parent", "gated", "app"] {
            api.run(id, "uninstall", json!({})).await;
            api.send(&format!("DELETE /deployments/{id}"), Value::Null).await;
            api.send(&format!("DELETE /blueprints/{id}"), Value::Null).await;
        }
        assert_eq!(api.column("/deployments", "id").await, ["stateful"]);
    }
}

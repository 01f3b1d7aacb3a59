//! A manager with realistic deployments, and a browser that is logged in to it.

use conclave_chaos_tests::{Api, TestCluster};
use serde_json::{Map, Value, json};

use super::browser::Browser;

pub(crate) const SHOP: &str = "
inputs:
  release: {type: string, default: 2.4.1}
  fault: {type: string, default: none}
dsl_definitions:
  run: &run
    implementation: run.sh
    executor: central_deployment_agent
    max_retries: 0
    inputs: {fault: {get_input: fault}}
  retried: &retried
    implementation: run.sh
    executor: central_deployment_agent
    max_retries: 9
    retry_interval: 300
    inputs: {fault: {get_input: fault}}
  hosted: &hosted cloudify.relationships.contained_in
  uses: &uses cloudify.relationships.connected_to
node_types:
  shop.Host: {derived_from: cloudify.nodes.Root}
  shop.WebServer: {derived_from: cloudify.nodes.Root, properties: {release: {}}}
node_templates:
  edge_host: {type: shop.Host}
  haproxy:
    type: cloudify.nodes.LoadBalancer
    relationships: [{type: *hosted, target: edge_host}, {type: *uses, target: app_server}]
  app_host: {type: shop.Host, capabilities: {scalable: {properties: {default_instances: 3}}}}
  app_server:
    type: shop.WebServer
    properties: {release: {get_input: release}}
    relationships: [{type: *hosted, target: app_host}, {type: *uses, target: orders_db}]
    interfaces:
      cloudify.interfaces.lifecycle: {configure: *retried, check_drift: *run}
      cloudify.interfaces.validation: {check_status: *run}
  db_host: {type: shop.Host}
  orders_db:
    type: cloudify.nodes.Database
    relationships: [{type: *hosted, target: db_host}]
    interfaces: {cloudify.interfaces.lifecycle: {start: *run}}
  redis: {type: cloudify.nodes.Root, relationships: [{type: *hosted, target: db_host}]}
";

pub(crate) const FILES: &[(&str, &str)] = &[(
    "run.sh",
    r#"#!/bin/bash
operation=$(ctx operation name)
case ${operation##*.}:$fault in
  start:password) echo applying migration 0042_add_orders; echo 'FATAL: password authentication failed' >&2; exit 2 ;;
  configure:feed) echo 'the price feed is unavailable' >&2; exit 1 ;;
  check_status:sick) echo 'port 8443 does not respond' >&2; exit 1 ;;
  check_drift:drift) ctx returns 'workers: 4, expected 8' ;;
esac
"#,
)];

pub(crate) struct Estate {
    pub(crate) api: Api,
    pub(crate) browser: Browser,
    pub(crate) test: TestCluster,
}

impl Estate {
    pub(crate) async fn start() -> Self {
        let mut config = Map::new();
        config.insert("uploads".into(), json!({"allowed_addresses": ["127.0.0.98"]}));
        Self::on(TestCluster::in_process_with(1, config).await).await
    }

    pub(crate) async fn on(test: TestCluster) -> Self {
        let api = test.api(1);
        let browser = Browser::start();
        api.upload("shop-2.4", SHOP, FILES).await;
        let estate = Self { api, browser, test };
        let admin = estate.test.cluster.admin();
        estate
            .browser
            .log_in(&estate.url("/blueprints"), &admin.username, admin.password.expose());
        estate.browser.wait_for_text("h1", "Blueprints");
        estate
    }

    pub(crate) fn url(&self, page: &str) -> String {
        format!(
            "{}/console/tenants/default_tenant{page}",
            self.test.cluster.node(1).rest
        )
    }

    pub(crate) fn open(&self, page: &str) -> &Browser {
        self.browser.goto(&self.url(page));
        &self.browser
    }

    /// Creates a deployment of the shop. `settings` are more fields of the request.
    pub(crate) async fn create(&self, id: &str, mut settings: Value) {
        settings["blueprint_id"] = "shop-2.4".into();
        self.api.send(&format!("PUT /deployments/{id}"), settings).await;
    }

    pub(crate) async fn install(&self, id: &str, settings: Value) {
        self.create(id, settings).await;
        self.api.run(id, "install", json!({})).await;
    }

    /// Checks the current page for accessibility, and the whole visit for errors of the script.
    #[track_caller]
    pub(crate) fn assert_no_findings(&self) {
        assert_eq!(
            [self.browser.accessibility_violations(), self.browser.page_errors()].concat(),
            [""; 0]
        );
    }
}

//! Short forms of the REST requests that most tests need. Paths are below `/api/v3.1`.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_localcluster::RestClient;
use serde_json::{Value, json};

use crate::{TestCluster, call, poll_while_progressing, upload};

const TIMEOUT: Duration = Duration::from_secs(240);

/// A client whose methods panic if a request fails unexpectedly.
pub struct Api(pub RestClient);

impl TestCluster {
    /// Returns the administrator's client for a node.
    #[must_use]
    pub fn api(&self, number: u8) -> Api {
        Api(self.client(number))
    }
}

#[allow(
    clippy::missing_panics_doc,
    clippy::missing_errors_doc,
    clippy::unwrap_used,
    reason = "see the type"
)]
impl Api {
    /// Sends a request such as `PUT /sites/berlin`.
    pub async fn try_send(&self, request: &str, body: Value) -> Result<Value, String> {
        let (method, path) = request.split_once(' ').unwrap();
        call(&self.0, method, &format!("/api/v3.1{path}"), body).await
    }

    pub async fn send(&self, request: &str, body: Value) -> Value {
        self.try_send(request, body).await.unwrap()
    }

    /// Asserts that a request fails, and that its status, code and message contain all of `expected`.
    pub async fn assert_rejected(&self, request: &str, body: Value, expected: &[&str]) {
        let result = self.try_send(request, body).await;
        let is_expected = |error: &String| expected.iter().all(|text| error.contains(text));
        assert!(
            result.as_ref().is_err_and(is_expected),
            "{request}: expected {expected:?}, got {result:?}"
        );
    }

    pub async fn get(&self, path: &str) -> Value {
        self.send(&format!("GET {path}"), Value::Null).await
    }

    pub async fn list(&self, path: &str) -> Vec<Value> {
        serde_json::from_value(self.get(path).await["items"].take()).unwrap()
    }

    /// Returns one string field of each item in a list.
    pub async fn column(&self, path: &str, field: &str) -> Vec<String> {
        let items = self.list(path).await.into_iter();
        items
            .map(|item| item[field].as_str().unwrap_or_default().to_owned())
            .collect()
    }

    /// Uploads a blueprint. `body` is its main file, without the version and the import of the built-in types.
    pub async fn try_upload(&self, id: &str, body: &str, files: &[(&str, &str)]) -> Result<Value, String> {
        let mut files: BTreeMap<_, _> = files.iter().map(|(name, text)| (*name, (*text).to_owned())).collect();
        files.insert("blueprint.yaml", blueprint(body));
        upload(&self.0, id, &files).await
    }

    pub async fn upload(&self, id: &str, body: &str, files: &[(&str, &str)]) -> Value {
        self.try_upload(id, body, files).await.unwrap()
    }

    /// Uploads a blueprint, and creates a deployment with the same ID.
    pub async fn deploy(&self, id: &str, body: &str, files: &[(&str, &str)]) -> Value {
        self.upload(id, body, files).await;
        self.send(&format!("PUT /deployments/{id}"), json!({"blueprint_id": id}))
            .await
    }

    /// Starts a workflow, and returns its execution.
    pub async fn start(&self, deployment: &str, workflow: &str, parameters: Value) -> Value {
        let body = json!({"deployment_id": deployment, "workflow_id": workflow, "parameters": parameters});
        self.send("POST /executions", body).await
    }

    /// Waits until an execution has ended, and returns it. The timeout restarts as long as the tenant logs events.
    pub async fn finish(&self, id: &Value) -> Value {
        let request = format!("GET /executions/{}", id.as_str().unwrap());
        let event_count = || async { self.get("/events?_size=1").await["metadata"]["pagination"]["total"].take() };
        let ended = poll_while_progressing(TIMEOUT, event_count, || async {
            let execution = self.try_send(&request, Value::Null).await.ok()?;
            ["terminated", "failed", "cancelled"]
                .contains(&execution["status"].as_str()?)
                .then_some(execution)
        });
        ended
            .await
            .unwrap_or_else(|| panic!("execution {id} made no progress for {TIMEOUT:?}"))
    }

    /// Waits until an execution has succeeded, and returns it.
    pub async fn succeed(&self, id: &Value) -> Value {
        let execution = self.finish(id).await;
        assert!(
            execution["status"] == "terminated",
            "{execution}\n{}",
            self.log(&execution).await
        );
        execution
    }

    /// Runs a workflow that must succeed, and returns its execution.
    pub async fn run(&self, deployment: &str, workflow: &str, parameters: Value) -> Value {
        self.succeed(&self.start(deployment, workflow, parameters).await["id"])
            .await
    }

    /// Runs a workflow that must fail with an error that contains `expected`, and returns its execution.
    pub async fn run_failing(&self, deployment: &str, workflow: &str, parameters: Value, expected: &str) -> Value {
        let execution = self
            .finish(&self.start(deployment, workflow, parameters).await["id"])
            .await;
        let is_expected = execution["status"] == "failed" && execution["error"].as_str().unwrap().contains(expected);
        assert!(
            is_expected,
            "expected {expected:?}: {execution}\n{}",
            self.log(&execution).await
        );
        execution
    }

    /// Returns the events and logs of an execution, one per line.
    pub async fn log(&self, execution: &Value) -> String {
        let path = format!("/events?execution_id={}", execution["id"].as_str().unwrap());
        self.column(&path, "message").await.join("\n")
    }

    /// Returns the instances of a node, in the order of their creation.
    pub async fn instances(&self, deployment: &str, node: &str) -> Vec<Value> {
        let mut instances = self
            .list(&format!("/node-instances?deployment_id={deployment}&node_id={node}"))
            .await;
        instances.sort_by_key(|instance| instance["index"].as_i64());
        instances
    }
}

/// Adds the newest DSL version and the import of the built-in types, unless the text has its own.
#[must_use]
pub fn blueprint(body: &str) -> String {
    let header = [
        ("tosca_definitions_version:", " cloudify_dsl_1_5\n"),
        ("imports:", " [cloudify/types/types.yaml]\n"),
    ];
    let missing = header.into_iter().filter(|(key, _)| !body.contains(key));
    missing.flat_map(<[&str; 2]>::from).chain([body]).collect()
}

//! A deployment that runs any script as a central operation, for tests of what operations see.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_localcluster::RestClient;
use serde_json::{Value, json};

use crate::{TestCluster, call, upload, wait_for};

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  node:
    type: cloudify.nodes.Root
    interfaces:
      test:
        run: {implementation: script.script_runner.tasks.run, executor: central_deployment_agent, max_retries: 0}
";

/// The result of a script's execution.
#[derive(Debug)]
pub struct ScriptRun {
    /// Whether the execution succeeded.
    pub succeeded: bool,
    /// The node that ended the execution, counted from 1.
    pub node: u8,
    /// The time from the creation of the execution to its end.
    pub duration: Duration,
    /// The messages of the execution's events and logs, one per line.
    pub log: String,
}

/// A deployment of the blueprint `scripted`.
pub struct Scripted {
    id: String,
}

impl Scripted {
    /// Creates the deployment, and uploads the blueprint if it is missing.
    ///
    /// # Panics
    /// When a request fails.
    pub async fn create(client: &RestClient, id: &str) -> Self {
        if call(client, "GET", "/api/v3.1/blueprints/scripted", Value::Null)
            .await
            .is_err()
        {
            let files = BTreeMap::from([("blueprint.yaml", BLUEPRINT.to_owned())]);
            upload(client, "scripted", &files)
                .await
                .expect("the blueprint is valid");
        }
        let path = format!("/api/v3.1/deployments/{id}");
        let body = json!({"blueprint_id": "scripted"});
        call(client, "PUT", &path, body)
            .await
            .expect("the deployment is created");
        Self { id: id.to_owned() }
    }

    /// Starts a Python script if the text imports `cloudify`, and otherwise a shell script. Returns the execution's ID.
    ///
    /// # Panics
    /// When the request fails.
    pub async fn start(&self, client: &RestClient, script: &str) -> String {
        let inputs = if script.contains("from cloudify") {
            json!({"script_source": script, "process": {"eval_python": true}})
        } else {
            json!({"script_source": format!("#!/bin/bash -eu\n{script}")})
        };
        let parameters = json!({"operation": "test.run", "operation_kwargs": inputs});
        let body = json!({"deployment_id": self.id, "workflow_id": "execute_operation", "parameters": parameters});
        let execution = call(client, "POST", "/api/v3.1/executions", body).await;
        let execution = execution.expect("the execution is started");
        execution["id"].as_str().unwrap_or_default().to_owned()
    }

    /// Waits for the end of an execution.
    pub async fn finish(client: &RestClient, execution: &str) -> ScriptRun {
        let get = async |path: String| {
            call(client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
                .await
                .ok()
        };
        wait_for("the end of a script", Duration::from_secs(600), || async {
            let ended = get(format!("executions/{execution}")).await?;
            let time = |field: &str| ended[field].as_str()?.parse::<jiff::Timestamp>().ok();
            let duration = time("ended_at")?.duration_since(time("created_at")?).unsigned_abs();
            let events = get(format!("events?execution_id={execution}&_sort=reported_timestamp")).await?;
            let events = events["items"].as_array()?;
            let messages: Vec<&str> = events.iter().filter_map(|event| event["message"].as_str()).collect();
            let node = events.last()?["manager_name"].as_str()?.strip_prefix("node")?;
            Some(ScriptRun {
                succeeded: ended["status"] == "terminated",
                node: node.parse().ok()?,
                duration,
                log: messages.join("\n"),
            })
        })
        .await
    }

    /// Runs a script that must succeed.
    ///
    /// # Panics
    /// When it fails.
    pub async fn run(&self, client: &RestClient, script: &str) -> ScriptRun {
        let run = Self::finish(client, &self.start(client, script).await).await;
        assert!(run.succeeded, "{script}\nfailed on node{}:\n{}", run.node, run.log);
        run
    }

    /// Repeats a script until it has run on each of these nodes. Returns the logs of all runs.
    ///
    /// # Panics
    /// When it fails, or a node never gets the execution.
    pub async fn run_on_each(&self, client: &RestClient, nodes: &[u8], script: &str) -> String {
        let mut missing = nodes.to_vec();
        let mut log = String::new();
        for _ in 0..100 {
            let run = self.run(client, script).await;
            missing.retain(|node| *node != run.node);
            log += &run.log;
            if missing.is_empty() {
                return log;
            }
        }
        panic!("none of 100 executions ran on nodes {missing:?}");
    }
}

impl TestCluster {
    /// Returns the path under which `conclave files` shows a deployment's working directory, if it has stored files.
    pub fn working_directory(&self, node: u8, deployment: &str) -> Option<String> {
        let listed = self.conclave(node, &["files", "ls", &format!("workdirs/default_tenant/{deployment}")]);
        Some(format!("{}/files", listed.ok()?["entries"][0]["path"].as_str()?))
    }

    /// Waits until a file of a deployment's working directory is stored in the cluster.
    pub async fn wait_for_stored_file(&self, node: u8, deployment: &str, name: &str) {
        wait_for(name, Duration::from_secs(120), || async {
            // Each check starts the program, which takes CPU time from the cluster.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let directory = self.working_directory(node, deployment)?;
            self.conclave(node, &["files", "ls", &format!("{directory}/{name}")])
                .ok()
        })
        .await;
    }
}

//! The test resources: one of each type and visibility. A resource that has a name is named after its visibility.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, pack_plugin, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

use super::users::{HOME_TENANT, TestUser};

pub const VISIBILITIES: [&str; 3] = ["private", "tenant", "global"];

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {thing: {type: cloudify.nodes.Root}}
";

/// The generated IDs of resources that have no name, keyed by the first segment of their path and their visibility.
pub struct TestResources(BTreeMap<(&'static str, &'static str), String>);

impl TestResources {
    /// Creates the resources as Anna, or as an administrator for the global ones.
    pub async fn create(test: &TestCluster, users: &[TestUser]) -> Self {
        let mut resources = Self(BTreeMap::new());
        for (number, visibility) in (1..).zip(VISIBILITIES) {
            let creator = if visibility == "global" { "root" } else { "anna" };
            let user = users.iter().find(|user| user.name == creator).unwrap();
            resources
                .create_with_visibility(&user.client(HOME_TENANT), visibility)
                .await;

            let (wagon, yaml) = pack_plugin(&test.dir().join(visibility), &format!("1.0.{number}"));
            let login = ["-u", creator, "-p", &format!("{creator}-password"), "-t", HOME_TENANT];
            let cfy = Cfy::connect(test, &format!("{creator}-{visibility}"), 1, &login);
            let files = [wagon, yaml].map(|file| file.display().to_string());
            cfy.assert_output(
                &[
                    "plugins",
                    "upload",
                    &files[0],
                    "-y",
                    &files[1],
                    "--visibility",
                    visibility,
                ],
                &["Plugin uploaded"],
            );
        }
        let admin = test.client(1).in_tenant(HOME_TENANT);
        let plugins = call(&admin, "GET", "/api/v3.1/plugins", Value::Null).await.unwrap();
        for visibility in VISIBILITIES {
            let mut plugins = plugins["items"].as_array().unwrap().iter();
            let plugin = plugins.find(|plugin| plugin["visibility"] == visibility).unwrap();
            resources.record_id("plugins", visibility, &plugin["id"]);
        }
        resources
    }

    async fn create_with_visibility(&mut self, client: &RestClient, visibility: &'static str) {
        let request = async |method: &str, path: &str, body: Value| {
            let response = call(client, method, &format!("/api/v3.1{path}"), body).await;
            response.unwrap_or_else(|error| panic!("{visibility}: {error}"))
        };
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("blueprint.yaml"), BLUEPRINT).unwrap();
        let archive = conclave_archive::pack_tar_gz(dir.path(), visibility).unwrap();
        let upload = format!("/api/v3.1/blueprints/{visibility}?visibility={visibility}");
        client.expect("PUT", &upload, archive.into()).await.unwrap();

        let deployment = json!({"blueprint_id": visibility, "visibility": visibility});
        request("PUT", &format!("/deployments/{visibility}"), deployment).await;
        let install = json!({"deployment_id": visibility, "workflow_id": "install"});
        let execution = request("POST", "/executions", install).await["id"]
            .as_str()
            .unwrap()
            .to_owned();
        wait_for("an install", Duration::from_secs(60), || async {
            let current = request("GET", &format!("/executions/{execution}"), Value::Null).await;
            (current["status"] == "terminated").then_some(())
        })
        .await;
        self.record_id("executions", visibility, &json!(execution));
        for (kind, list) in [
            ("operations", format!("/operations?execution_id={execution}")),
            ("node-instances", format!("/node-instances?deployment_id={visibility}")),
        ] {
            let listed = request("GET", &list, Value::Null).await;
            self.record_id(kind, visibility, &listed["items"][0]["id"]);
        }

        let group = json!({"visibility": visibility, "deployment_ids": [visibility]});
        request("PUT", &format!("/deployment-groups/{visibility}"), group).await;
        let checks = json!({"deployment_group_id": visibility, "workflow_id": "check_status"});
        let checks = request("POST", "/execution-groups", checks).await;
        self.record_id("execution-groups", visibility, &checks["id"]);
        let schedule = json!({"workflow_id": "check_status", "since": "2099-01-01", "count": 1});
        let path = self.url_path("/execution-schedules/{id}", visibility);
        request("PUT", &path, schedule).await;
        let secret = json!({"value": "x", "visibility": visibility});
        request("PUT", &format!("/secrets/{visibility}"), secret).await;
        request(
            "PUT",
            &format!("/sites/{visibility}"),
            json!({"visibility": visibility}),
        )
        .await;
        let rules = json!([{"key": "id", "values": ["x"], "operator": "any_of", "type": "attribute"}]);
        for kind in ["blueprints", "deployments"] {
            let filter = json!({"filter_rules": rules, "visibility": visibility});
            request("PUT", &format!("/filters/{kind}/{visibility}"), filter).await;
        }
        let provider = json!({"name": visibility, "type": "local", "visibility": visibility});
        request("PUT", "/secrets-providers", provider).await;
        for (kind, update_body) in [
            ("deployment-updates", json!({"preview": true})),
            ("plugins-updates", json!({})),
        ] {
            let update = request("POST", &format!("/{kind}/{visibility}/update/initiate"), update_body).await;
            self.record_id(kind, visibility, &update["id"]);
        }
    }

    fn record_id(&mut self, kind: &'static str, visibility: &'static str, id: &Value) {
        let id = id
            .as_str()
            .unwrap_or_else(|| panic!("no {kind} has the visibility {visibility}"));
        self.0.insert((kind, visibility), id.to_owned());
    }

    /// Returns the URL path for calling a route on the resource with this visibility.
    pub fn url_path(&self, path: &str, visibility: &'static str) -> String {
        let kind = path.split('/').nth(1).unwrap_or_default();
        let known = self
            .0
            .iter()
            .find(|((known, known_visibility), _)| *known == kind && *known_visibility == visibility);
        // An update is initiated with the ID of the resource that it updates.
        let known = known.filter(|_| !path.ends_with("/initiate"));
        let url_path = fill_placeholders(path, known.map_or(visibility, |(_, id)| id));
        match kind {
            // Schedule names are scoped to their deployment.
            "execution-schedules" => format!("{url_path}?deployment_id={visibility}"),
            _ => url_path,
        }
    }

    pub fn id(&self, kind: &'static str, visibility: &'static str) -> &str {
        &self.0[&(kind, visibility)]
    }
}

/// Replaces each placeholder in a route's path with `id`.
pub fn fill_placeholders(path: &str, id: &str) -> String {
    match (path.split_once('{'), path.split_once('}')) {
        (Some((before, _)), Some((_, after))) => format!("{before}{id}{}", fill_placeholders(after, id)),
        _ => path.to_owned(),
    }
}

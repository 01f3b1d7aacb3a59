//! What there is to look at: one thing of each kind and visibility. Where a thing has a name it is that of its visibility.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, pack_plugin, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

use super::people::{HOME, Person};

pub const VISIBILITIES: [&str; 3] = ["private", "tenant", "global"];

const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_3
imports: [cloudify/types/types.yaml]
node_templates: {thing: {type: cloudify.nodes.Root}}
";

/// The ids of what has no name, by the first part of its address and its visibility.
pub struct Things(BTreeMap<(&'static str, &'static str), String>);

impl Things {
    /// Anna makes them; what is global, an administrator.
    pub async fn make(test: &TestCluster, people: &[Person]) -> Self {
        let mut things = Self(BTreeMap::new());
        for (number, visibility) in (1..).zip(VISIBILITIES) {
            let maker = if visibility == "global" { "root" } else { "anna" };
            let person = people.iter().find(|person| person.name == maker).unwrap();
            things.make_one(&person.client(HOME), visibility).await;

            let (wagon, yaml) = pack_plugin(&test.dir().join(visibility), &format!("1.0.{number}"));
            let login = ["-u", maker, "-p", &format!("{maker}-password"), "-t", HOME];
            let cfy = Cfy::connect(test, &format!("{maker}-{visibility}"), 1, &login);
            let files = [wagon, yaml].map(|file| file.display().to_string());
            cfy.shows(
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
        let admin = test.client(1).in_tenant(HOME);
        let plugins = call(&admin, "GET", "/api/v3.1/plugins", Value::Null).await.unwrap();
        for visibility in VISIBILITIES {
            let mut plugins = plugins["items"].as_array().unwrap().iter();
            let plugin = plugins.find(|plugin| plugin["visibility"] == visibility).unwrap();
            things.note("plugins", visibility, &plugin["id"]);
        }
        things
    }

    async fn make_one(&mut self, client: &RestClient, visibility: &'static str) {
        let ask = async |method: &str, path: &str, body: Value| {
            let answer = call(client, method, &format!("/api/v3.1{path}"), body).await;
            answer.unwrap_or_else(|error| panic!("{visibility}: {error}"))
        };
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("blueprint.yaml"), BLUEPRINT).unwrap();
        let archive = conclave_archive::pack_tar_gz(folder.path(), visibility).unwrap();
        let upload = format!("/api/v3.1/blueprints/{visibility}?visibility={visibility}");
        client.expect("PUT", &upload, archive.into()).await.unwrap();

        let deployment = json!({"blueprint_id": visibility, "visibility": visibility});
        ask("PUT", &format!("/deployments/{visibility}"), deployment).await;
        let install = json!({"deployment_id": visibility, "workflow_id": "install"});
        let execution = ask("POST", "/executions", install).await["id"]
            .as_str()
            .unwrap()
            .to_owned();
        wait_for("an install", Duration::from_secs(60), || async {
            let now = ask("GET", &format!("/executions/{execution}"), Value::Null).await;
            (now["status"] == "terminated").then_some(())
        })
        .await;
        self.note("executions", visibility, &json!(execution));
        for (kind, list) in [
            ("operations", format!("/operations?execution_id={execution}")),
            ("node-instances", format!("/node-instances?deployment_id={visibility}")),
        ] {
            let listed = ask("GET", &list, Value::Null).await;
            self.note(kind, visibility, &listed["items"][0]["id"]);
        }

        let group = json!({"visibility": visibility, "deployment_ids": [visibility]});
        ask("PUT", &format!("/deployment-groups/{visibility}"), group).await;
        let checks = json!({"deployment_group_id": visibility, "workflow_id": "check_status"});
        let checks = ask("POST", "/execution-groups", checks).await;
        self.note("execution-groups", visibility, &checks["id"]);
        let schedule = json!({"workflow_id": "check_status", "since": "2099-01-01", "count": 1});
        let path = self.address("/execution-schedules/{id}", visibility);
        ask("PUT", &path, schedule).await;
        let secret = json!({"value": "x", "visibility": visibility});
        ask("PUT", &format!("/secrets/{visibility}"), secret).await;
        ask(
            "PUT",
            &format!("/sites/{visibility}"),
            json!({"visibility": visibility}),
        )
        .await;
        let rules = json!([{"key": "id", "values": ["x"], "operator": "any_of", "type": "attribute"}]);
        for kind in ["blueprints", "deployments"] {
            let filter = json!({"filter_rules": rules, "visibility": visibility});
            ask("PUT", &format!("/filters/{kind}/{visibility}"), filter).await;
        }
        let provider = json!({"name": visibility, "type": "local", "visibility": visibility});
        ask("PUT", "/secrets-providers", provider).await;
        for (kind, wish) in [
            ("deployment-updates", json!({"preview": true})),
            ("plugins-updates", json!({})),
        ] {
            let update = ask("POST", &format!("/{kind}/{visibility}/update/initiate"), wish).await;
            self.note(kind, visibility, &update["id"]);
        }
    }

    fn note(&mut self, kind: &'static str, visibility: &'static str, id: &Value) {
        let id = id
            .as_str()
            .unwrap_or_else(|| panic!("there is no {kind} that is {visibility}"));
        self.0.insert((kind, visibility), id.to_owned());
    }

    /// The address of a thing behind a route.
    pub fn address(&self, path: &str, visibility: &'static str) -> String {
        let kind = path.split('/').nth(1).unwrap_or_default();
        let known = self
            .0
            .iter()
            .find(|((known, of), _)| *known == kind && *of == visibility);
        // An update is begun at the address of what is updated.
        let known = known.filter(|_| !path.ends_with("/initiate"));
        let address = filled(path, known.map_or(visibility, |(_, id)| id));
        match kind {
            // They are named within their deployments.
            "execution-schedules" => format!("{address}?deployment_id={visibility}"),
            _ => address,
        }
    }

    pub fn id(&self, kind: &'static str, visibility: &'static str) -> &str {
        &self.0[&(kind, visibility)]
    }
}

/// A route's path with this in the place of its braces.
pub fn filled(path: &str, id: &str) -> String {
    match (path.split_once('{'), path.split_once('}')) {
        (Some((before, _)), Some((_, after))) => format!("{before}{id}{}", filled(after, id)),
        _ => path.to_owned(),
    }
}

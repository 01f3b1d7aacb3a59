//! Every command of the unmodified command line that starts, steers, counts and forgets executions, at a cluster of three nodes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use conclave_chaos_tests::{Cfy, TestCluster, call, upload, wait_for};
use conclave_localcluster::RestClient;
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(90);

/// What is created waits for a file.
const BLUEPRINT: &str = "
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs: {folder: {}, depth: {default: 1}}
node_types:
  Bed: {derived_from: cloudify.nodes.Root, properties: {depth: {default: 1}}}
node_templates:
  bed:
    type: Bed
    properties: {depth: {get_input: depth}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: dig.sh, executor: central_deployment_agent, inputs: {folder: {get_input: folder}}}
        delete: {implementation: fill.sh, executor: central_deployment_agent}
outputs: {made: {value: MADE}}
";

const DIG: &str = "#!/bin/bash\necho x >> \"$folder/begun\"\nuntil [ -e \"$folder/go\" ]; do sleep 0.1; done\n";

struct Garden<'t> {
    cfy: &'t Cfy,
    client: RestClient,
    folder: &'t Path,
}

impl Garden<'_> {
    /// `cfy` with words that are separated by blanks.
    fn shows(&self, line: &str, shown: &[&str]) {
        self.cfy.shows(&line.split(' ').collect::<Vec<_>>(), shown);
    }

    fn refuses(&self, line: &str, said: &str) {
        self.cfy.refuses(&line.split(' ').collect::<Vec<_>>(), said);
    }

    async fn get(&self, path: &str) -> Value {
        call(&self.client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .unwrap()
    }

    async fn deploy(&self, id: &str, blueprint: &str, parent: &str) {
        let labels = json!([{"csys-obj-parent": parent}]);
        let made = json!({
            "blueprint_id": blueprint, "inputs": {"folder": self.folder}, "labels": if parent.is_empty() { json!([]) } else { labels },
        });
        call(&self.client, "PUT", &format!("/api/v3.1/deployments/{id}"), made)
            .await
            .unwrap();
    }

    /// Waits until an operation has begun to wait, after `before` others.
    async fn digs(&self, before: usize) -> usize {
        let begun = || {
            std::fs::read_to_string(self.folder.join("begun"))
                .unwrap_or_default()
                .lines()
                .count()
        };
        wait_for("an operation", LONG, || async {
            Some(begun()).filter(|begun| *begun > before)
        })
        .await
    }

    async fn ends(&self, id: &str, status: &str) {
        let end = wait_for("the end of an execution", LONG, || async {
            Some(self.get(&format!("executions/{id}")).await).filter(|found| !found["ended_at"].is_null())
        });
        let end = end.await;
        assert_eq!(end["status"], status, "{end:#}");
    }

    async fn group_ends(&self, id: &str, status: &str) {
        let path = format!("execution-groups/{id}");
        let end = wait_for("the end of a group", LONG, || async {
            let found = self.get(&path).await;
            ["terminated", "failed"]
                .contains(&found["status"].as_str()?)
                .then_some(found)
        });
        let end = end.await;
        let mut errors = Vec::new();
        for execution in end["execution_ids"].as_array().unwrap() {
            let found = self.get(&format!("executions/{}", execution.as_str().unwrap())).await;
            errors.push(found["error"].clone());
        }
        assert_eq!(end["status"], status, "{errors:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn executions_are_steered_through_the_command_line() {
    let test = TestCluster::in_process(3).await;
    let folder = test.dir().join("files");
    std::fs::create_dir(&folder).unwrap();
    std::fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    let cfy = Cfy::admin(&test, "gardener", 2);
    let garden = Garden {
        cfy: &cfy,
        client: test.client(1),
        folder: &folder,
    };
    for id in ["old", "new"] {
        let files = BTreeMap::from([
            ("blueprint.yaml", BLUEPRINT.replace("MADE", id)),
            ("dig.sh", DIG.to_owned()),
            ("fill.sh", "#!/bin/bash\n".to_owned()),
        ]);
        upload(&garden.client, id, &files).await.unwrap();
    }
    for (id, parent) in [("plot", ""), ("garden", ""), ("bed", "garden"), ("row", "bed")] {
        let blueprint = if id == "plot" { "new" } else { "old" };
        garden.deploy(id, blueprint, parent).await;
    }
    one_execution(&garden).await;
    groups(&garden).await;

    garden.shows(
        "executions summary status workflow_id",
        &["terminated", "update", "TOTAL"],
    );
    garden.shows("executions delete --keep-last 1", &["Deleted "]);
    garden.shows("executions delete", &["Deleted 1 executions"]);
    garden.shows("executions delete", &["No executions to delete"]);

    // What belongs to another deployment goes first.
    garden.refuses("uninstall garden", "is the parent of deployment bed");
    garden.shows(
        "uninstall garden --recursive",
        &["execution succeeded", "Deployment deleted", "Blueprint deleted"],
    );
    let left = garden.get("deployments?_include=id").await;
    assert_eq!(left["items"], json!([{"id": "plot"}]));
    garden.refuses("executions list -d garden", "Deployment garden does not exist");
}

async fn one_execution(garden: &Garden<'_>) {
    garden.shows(
        "executions start install -d plot --dry-run",
        &["(dry run)", "Finished executing workflow install"],
    );
    garden.refuses(
        "executions start install -d plot --timeout 3",
        "Timed out waiting for workflow 'install'",
    );
    let mut begun = garden.digs(0).await;
    let id = &garden.get("executions?deployment_id=plot&status=started").await["items"][0]["id"];
    let id = id.as_str().unwrap();
    garden.shows(
        "executions list -d plot",
        &[id, "create_deployment_environment", "started", "completed"],
    );
    garden.shows(&format!("executions get {id}"), &["install", "started", "plot"]);
    garden.refuses(
        "executions start uninstall -d plot",
        "currently running for this deployment",
    );
    garden.shows(
        "executions start uninstall -d plot --queue",
        &["Execution is being queued"],
    );
    garden.shows(
        "executions start uninstall -d plot --schedule 209901010000+0000",
        &["Execution is scheduled"],
    );
    for status in ["queued", "scheduled"] {
        let waiting = garden
            .get(&format!("executions?deployment_id=plot&status={status}"))
            .await;
        let waiting = waiting["items"][0]["id"].as_str().unwrap().to_owned();
        garden.shows(&format!("executions cancel {waiting}"), &["A cancel request"]);
        garden.ends(&waiting, "cancelled").await;
    }

    // However it is ended, it goes on where it was.
    for how in ["", " --force", " --kill"] {
        garden.shows(&format!("executions cancel {id}{how}"), &["A cancel request"]);
        garden.ends(id, "cancelled").await;
        garden.refuses(&format!("executions cancel {id}"), "because it's in status cancelled");
        garden.shows(
            &format!("executions resume {id} --reset-operations"),
            &["A resume request"],
        );
        begun = garden.digs(begun).await;
    }
    std::fs::write(garden.folder.join("go"), "").unwrap();
    garden.ends(id, "terminated").await;
    garden.refuses(&format!("executions resume {id}"), "in state: `terminated`");
    garden.shows(&format!("executions graphs list {id}"), &["install"]);
    garden.shows(
        &format!("executions operations list {id}"),
        &["script_runner.tasks.run", "succeeded"],
    );
    garden.shows(
        &format!("executions operations list {id} --show-internal --state succeeded"),
        &["Node instance started"],
    );
    garden.shows(
        &format!("events list {id}"),
        &["Resuming 'install' workflow execution", "execution succeeded"],
    );

    garden.shows(
        "executions start scale -d plot -p scalable_entity_name=bed -p delta=1",
        &["Finished executing workflow scale"],
    );
    let modification = garden.get("deployment-modifications?deployment_id=plot").await["items"][0].clone();
    let modification = modification["id"].as_str().unwrap();
    garden.shows("deployments modifications list plot", &[modification, "finished"]);
    garden.shows(
        &format!("deployments modifications get {modification}"),
        &["Added node instances", "bed_"],
    );
}

async fn groups(garden: &Garden<'_>) {
    garden.shows("deployments groups create all", &["Group all created"]);
    garden.shows(
        "deployments groups extend all -d bed -d row",
        &["It now contains 2 deployments"],
    );
    garden.shows(
        "executions groups start -g all install",
        &["Finished executing workflow install"],
    );
    let id = garden.get("execution-groups").await["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    garden.shows(
        &format!("executions groups details {id}"),
        &["install", "Last 10 logs", "terminated"],
    );
    garden.shows(
        &format!("executions summary deployment_id --group-id {id}"),
        &["bed", "row"],
    );

    garden.refuses("deployments groups update-deployments all -b neither", "404");
    garden.shows(
        "deployments groups update-deployments all -b new -i depth=2 --force",
        &["follow this execution group"],
    );
    let path = "execution-groups?workflow_id=csys_update_deployment";
    let id = garden.get(path).await["items"][0]["id"].as_str().unwrap().to_owned();
    garden.group_ends(&id, "terminated").await;
    for deployment in ["bed", "row"] {
        let outputs = garden.get(&format!("deployments/{deployment}/outputs")).await;
        assert_eq!(outputs["outputs"]["made"], "new");
    }
    garden.shows("deployments history -d row", &["successful"]);
}

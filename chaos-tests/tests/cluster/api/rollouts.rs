//! Group updates that keep their order, pause at a failure, and can be reverted (docs/applications/rollouts.md).

use std::time::Duration;

use conclave_chaos_tests::{Api, Cfy, TestCluster, wait_for};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(180);
/// This order is neither that of the IDs nor that of their creation.
const STAGES: [&str; 4] = ["staging", "eu", "us", "asia"];
/// An update fails if `release` names its deployment, or is `broken`.
pub(crate) const SERVICE: &str = r##"
inputs: {release: {default: v1}}
node_types:
  Server:
    derived_from: cloudify.nodes.Root
    properties: {release: {}}
    interfaces:
      cloudify.interfaces.lifecycle:
        update:
          executor: central_deployment_agent
          max_retries: 0
          inputs: {release: {default: {get_input: release}}}
          implementation: |
            #!/bin/sh
            echo "deploying $release"
            [ "$release" != broken ] && [ "$release" != "$(ctx deployment id)" ]
        delete: {executor: central_deployment_agent, implementation: "#!/bin/sh\necho deleting the data"}
node_templates:
  server: {type: Server, properties: {release: {get_input: release}}}
"##;

pub(crate) async fn install(api: &Api, id: &str) {
    api.send(&format!("PUT /deployments/{id}"), json!({"blueprint_id": "service"}))
        .await;
    api.run(id, "install", json!({})).await;
}

async fn install_stages(api: &Api) {
    api.upload("service", SERVICE, &[]).await;
    futures::future::join_all(STAGES.map(|id| install(api, id))).await;
    api.send("PUT /deployment-groups/all", json!({"deployment_ids": STAGES}))
        .await;
}

/// Starts a group update of all stages, and returns its path.
async fn roll_out(api: &Api, release: &str, mut options: Value) -> String {
    options["workflow_id"] = "csys_update_deployment".into();
    options["deployment_group_id"] = "all".into();
    options["default_parameters"] = json!({"inputs": {"release": release}});
    path_of(&api.send("POST /execution-groups", options).await)
}

fn path_of(group: &Value) -> String {
    format!("/execution-groups/{}", group["id"].as_str().unwrap())
}

fn id_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap()
}

async fn members(api: &Api, group: &str) -> Vec<Value> {
    api.list(&format!(
        "/executions?execution_group_id={}&_sort=created_at",
        id_of(group)
    ))
    .await
}

/// Waits until the group has paused or ended, and returns `deployment:status` for each member.
async fn settle(api: &Api, group: &str) -> String {
    wait_for("the group to pause or end", TIMEOUT, || async {
        let current = api.try_send(&format!("GET {group}"), Value::Null).await.ok()?;
        let has_ended = current["status"] == "terminated" || current["status"] == "failed";
        (has_ended || !current["paused_concurrency"].is_null()).then_some(())
    })
    .await;
    let describe = |member: &Value| format!("{}:{}", member["deployment_id"], member["status"]).replace('"', "");
    Vec::from_iter(members(api, group).await.iter().map(describe)).join(" ")
}

async fn releases(api: &Api) -> String {
    let mut releases = Vec::new();
    for id in STAGES {
        let deployment = api.get(&format!("/deployments/{id}")).await;
        releases.push(deployment["inputs"]["release"].as_str().unwrap().to_owned());
    }
    releases.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_update_pauses_at_its_first_failure_and_can_be_continued_cancelled_or_reverted() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_stages(&api).await;
    assert_eq!(api.get("/deployment-groups/all").await["deployment_ids"], json!(STAGES));
    let cfy = Cfy::admin(&test, "cfy", 1);
    let run = |line: &str, expected: &str| cfy.assert_output(&Vec::from_iter(line.split(' ')), &[expected]);

    run(
        "deployments groups update-deployments all -b service -i release=broken --concurrency 1",
        "follow this execution group",
    );
    let broken = path_of(&api.list("/execution-groups").await[0]);
    let paused = "staging:failed eu:queued us:queued asia:queued";
    assert_eq!(settle(&api, &broken).await, paused);
    let id = id_of(&broken);
    run(&format!("executions groups details {id}"), "paused after a failure");
    // A paused group blocks no other work, and the deletion of its failure does not continue it.
    api.run("eu", "check_status", json!({})).await;
    run(&format!("executions groups resume {id}"), "resume request");
    assert_eq!(settle(&api, &broken).await, paused);
    api.send("DELETE /executions?status=failed", json!({})).await;
    api.run("eu", "check_status", json!({})).await;
    assert!(settle(&api, &broken).await.ends_with("eu:queued us:queued asia:queued"));
    run(&format!("executions groups cancel {id}"), "cancel request");
    assert!(settle(&api, &broken).await.ends_with("us:cancelled asia:cancelled"));
    assert_eq!(releases(&api).await, "v1 v1 v1 v1");

    let partial = roll_out(&api, "eu", json!({"concurrency": 1})).await;
    assert_eq!(
        settle(&api, &partial).await,
        "staging:terminated eu:failed us:queued asia:queued"
    );
    // The paused update must not undo one that a user has requested later.
    let hotfix = json!({"inputs": {"release": "hotfix"}});
    let update = api.send("POST /deployment-updates/asia/update/initiate", hotfix).await;
    api.succeed(&update["execution_id"]).await;
    run(
        &format!("executions groups set-concurrency {} 1", id_of(&partial)),
        "concurrency set",
    );
    assert_eq!(
        settle(&api, &partial).await,
        "staging:terminated eu:failed us:terminated asia:failed"
    );
    assert_eq!(releases(&api).await, "eu v1 eu hotfix");

    for expected in ["us:terminated staging:terminated", ""] {
        let revert = api.send(&format!("POST {partial}/revert"), json!({})).await;
        assert_eq!(settle(&api, &path_of(&revert)).await, expected);
        assert_eq!(releases(&api).await, "v1 v1 v1 hotfix");
    }
    api.assert_rejected(
        &format!("POST {partial}"),
        json!({"action": "resume"}),
        &["has been reverted"],
    )
    .await;
    let given = api.get("/deployments/us?include_given_inputs=true").await;
    assert_eq!(given["given_inputs"], json!({}));

    let unlimited = roll_out(&api, "staging", json!({"max_failures": 4})).await;
    assert!(!settle(&api, &unlimited).await.contains("queued"));
    assert_eq!(releases(&api).await, "v1 staging staging staging");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_counts_refusals_in_their_turn_and_applies_to_any_workflow() {
    let test = TestCluster::shared().await;
    let api = test.api(1);
    install_stages(&api).await;
    let unknown_input = json!({"parameters": {"us": {"inputs": {"size": 1}}}});
    let refused = roll_out(&api, "v2", unknown_input).await;
    for member in &members(&api, &refused).await[..2] {
        api.succeed(&member["id"]).await;
    }
    assert_eq!(
        settle(&api, &refused).await,
        "staging:terminated eu:terminated us:failed asia:queued"
    );
    api.send(&format!("POST {refused}/revert"), json!({})).await;
    assert!(settle(&api, &refused).await.ends_with("asia:cancelled"));

    let failing =
        json!({"operation": "update", "operation_kwargs": {"release": "broken"}, "allow_kwargs_override": true});
    let request = json!({
        "workflow_id": "execute_operation", "default_parameters": failing,
        "deployment_ids": ["us", "asia", "eu"], "concurrency": 1, "max_failures": 2,
    });
    let group = path_of(&api.send("POST /execution-groups", request).await);
    api.assert_rejected(
        &format!("PATCH {group}"),
        json!({"max_failures": 0}),
        &["400", "max_failures"],
    )
    .await;
    assert_eq!(settle(&api, &group).await, "us:failed asia:failed eu:queued");
    api.assert_rejected(&format!("POST {group}/revert"), json!({}), &["400", "not an update"])
        .await;
}

/// Kills the leader each time that another deployment has its turn, and once more while the group is paused.
pub(crate) async fn check_rollout_through_failovers(test: TestCluster) {
    let mut api = test.api(1);
    install_stages(&api).await;
    let group = roll_out(&api, "us", json!({"concurrency": 1})).await;
    let mut survivor = 1;
    for (turn, stage) in STAGES.into_iter().enumerate() {
        wait_for("the next turn", TIMEOUT, || async {
            let has_begun = members(&api, &group).await[turn]["status"] != "queued";
            (has_begun || !api.get(&group).await["paused_concurrency"].is_null()).then_some(())
        })
        .await;
        let leader = wait_for("a leader", TIMEOUT, || test.leader(survivor)).await;
        test.cluster.kill(leader);
        survivor = leader % 3 + 1;
        api = test.api(survivor);
        // The start has no effect while the killed process is still exiting.
        wait_for(stage, TIMEOUT, || async {
            test.cluster.start(leader).await.unwrap();
            let through_restarted = test.api(leader);
            through_restarted
                .try_send(&format!("GET {group}"), Value::Null)
                .await
                .ok()
        })
        .await;
    }
    assert_eq!(
        settle(&api, &group).await,
        "staging:terminated eu:terminated us:failed asia:queued"
    );
    api.send(&format!("PATCH {group}"), json!({"concurrency": 1})).await;
    assert!(settle(&api, &group).await.ends_with("asia:terminated"));
    assert_eq!(releases(&api).await, "us us v1 us");
    let members = members(&api, &group).await;
    for pair in members.windows(2) {
        assert!(
            pair[0]["ended_at"].as_str() <= pair[1]["started_at"].as_str(),
            "{pair:?}"
        );
    }
    let updated = api.column("/deployment-updates?_sort=deployment_id", "deployment_id");
    assert_eq!(updated.await, ["asia", "eu", "staging", "us"]);
    for member in &members {
        let log = api.log(member).await;
        assert!(log.lines().any(|line| line.contains("deploying us")), "{log}");
    }
}

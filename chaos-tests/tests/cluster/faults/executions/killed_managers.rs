//! Repeatedly kills the manager that runs a workflow, at times chosen by a seed. The operations write their own
//! journal, which must match what the cluster has recorded about them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::{Scripted, TestCluster, call, poll_while_progressing, upload, wait_for};
use conclave_localcluster::Signal;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(90);

/// The size of the workload, and how often its manager is killed.
struct Scenario {
    /// Number of deployments. Each has one running execution at any time.
    deployments: usize,
    /// Number of node chains that are installed in parallel. This is the maximum number of concurrent operations per
    /// execution.
    chains: usize,
    steps: usize,
    kills: usize,
    /// Number of kills during one run of a workflow.
    kills_per_round: usize,
}

/// The operation as a shell script. While an attempt runs, a child that has left its process group also writes to the
/// journal. That child must end with the attempt.
const SHELL_SCRIPT: &str = r#"#!/bin/bash
set -e
attempt=$$-$RANDOM
echo "begin $name $attempt" >> "$journal"
setsid sh -c 'while sleep $beat; do echo "alive $name $0" >> "$journal"; done' $attempt > /dev/null 2>&1 &
sleep "$seconds"
ctx instance runtime-properties attempt $attempt
kill $!
echo "end $name $attempt" >> "$journal"
"#;

const PYTHON_SCRIPT: &str = r#"
import os, random, subprocess, time
from cloudify import ctx
from cloudify.state import ctx_parameters

name, journal = ctx_parameters['name'], ctx_parameters['journal']
attempt = '%d-%d' % (os.getpid(), random.randrange(1 << 30))

def write(word):
    with open(journal, 'a') as file:
        file.write('%s %s %s\n' % (word, name, attempt))

write('begin')
beats = 'while sleep $3; do echo "alive $0 $1" >> "$2"; done'
command = ['sh', '-c', beats, name, attempt, journal, str(ctx_parameters['beat'])]
helper = subprocess.Popen(command, start_new_session=True)
time.sleep(ctx_parameters['seconds'])
ctx.instance.runtime_properties['attempt'] = attempt
ctx.instance.update()
helper.kill()
write('end')
"#;

/// Generates a blueprint whose operations allow no retries, because losing a manager must not count as a failed
/// attempt.
fn blueprint(scenario: &Scenario, random: &mut StdRng) -> String {
    let mut text = String::from(
        "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\ninputs: {journal: {}}\n\
         node_templates:\n",
    );
    // The more deployments there are, the less often each operation writes a heartbeat.
    let heartbeat_interval = 0.02 * scenario.deployments as f64;
    for (chain, step) in (0..scenario.chains).flat_map(|chain| (0..scenario.steps).map(move |step| (chain, step))) {
        let name = format!("n{chain}_{step}");
        let script = if (chain + step) % 2 == 0 { "step.sh" } else { "step.py" };
        let seconds = f64::from(random.random_range(10..80)) / 100.0;
        let operation = json!({
            "implementation": script,
            "executor": "central_deployment_agent",
            "max_retries": 0,
            "inputs": {
                "name": name,
                "journal": {"get_input": "journal"},
                "seconds": seconds,
                "beat": heartbeat_interval,
            },
        });
        let mut node = json!({
            "type": "cloudify.nodes.Root",
            "interfaces": {"cloudify.interfaces.lifecycle": {"create": operation, "delete": operation}},
        });
        if step > 0 {
            let target = format!("n{chain}_{}", step - 1);
            node["relationships"] = json!([{"type": "cloudify.relationships.depends_on", "target": target}]);
        }
        text += &format!("  {name}: {node}\n");
    }
    text
}

/// Returns the attempts of each node's operation in order, and whether each one finished. Asserts that no attempt
/// writes a line after the next attempt has begun.
fn attempts(journal: &str) -> BTreeMap<String, Vec<(String, bool)>> {
    let mut attempts = BTreeMap::<String, Vec<(String, bool)>>::new();
    for line in journal.lines() {
        let [word, node, attempt] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("invalid journal line: {line:?}")
        };
        let node_attempts = attempts.entry(node.to_owned()).or_default();
        if word == "begin" {
            node_attempts.push((attempt.to_owned(), false));
        }
        let last = node_attempts.last_mut().unwrap();
        assert_eq!(
            last.0, attempt,
            "{node}: an attempt is still running after the next one began"
        );
        last.1 |= word == "end";
    }
    attempts
}

/// A deployment and the journal of its operations.
struct TestDeployment {
    id: String,
    journal: PathBuf,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `full`; `failover` and the workflow simulation cover reruns"]
async fn interrupted_operations_are_rerun_without_using_a_retry() {
    let scenario = Scenario {
        deployments: 1,
        chains: 4,
        steps: 4,
        kills: 2,
        kills_per_round: 1,
    };
    run(scenario).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half an hour: deploy/test --extended"]
async fn twenty_executions_survive_fifty_manager_kills() {
    let scenario = Scenario {
        deployments: 20,
        chains: 5,
        steps: 10,
        kills: 50,
        kills_per_round: 5,
    };
    run(scenario).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn execution_fails_at_the_fifth_loss_of_its_manager_and_can_be_resumed() {
    let test = TestCluster::minimal(1).await;
    let client = test.client(1);
    let started = test.dir().join("started");
    let gate = test.dir().join("gate");
    let script = format!(
        "touch {}; until [ -e {} ]; do sleep 0.1; done",
        started.display(),
        gate.display()
    );
    let deployment = Scripted::create(&client, "crashing").await;
    let execution = deployment.start(&client, &script).await;
    wait_for("the operation", TIMEOUT, || async { started.exists().then_some(()) }).await;

    // The last loss is dated in the future, so that it is still recent after a slow restart.
    let record_four_losses = format!(
        "INSERT INTO execution_takeovers (execution_id, count, progress, at)
        SELECT '{execution}'::uuid, 4, count(*), now() + interval '1 hour'
        FROM tasks_graphs g JOIN operations o ON o.tasks_graph_id = g.id
        WHERE g.execution_id = '{execution}' AND o.state = 'succeeded'"
    );
    test.database(1).run(&record_four_losses).await.unwrap();
    test.cluster.manager(1).unwrap().kill().await.unwrap();
    test.cluster.start(1).await.unwrap();
    test.cluster.wait_serving(1, TIMEOUT).await.unwrap();

    let api = test.api(1);
    let failed = api.finish(&json!(execution)).await;
    assert_eq!(failed["status"], "failed", "{failed}");
    let error = failed["error"].as_str().unwrap();
    assert!(error.contains("manager failed 5 times in a row"), "{error}");

    std::fs::write(&gate, "").unwrap();
    api.send(&format!("POST /executions/{execution}"), json!({"action": "resume"}))
        .await;
    api.succeed(&failed["id"]).await;
}

async fn run(scenario: Scenario) {
    let seed_override = std::env::var("CONCLAVE_CHAOS_SEED").ok();
    let seed = seed_override.map_or_else(rand::random, |text| text.parse().unwrap());
    eprintln!("CONCLAVE_CHAOS_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let test = TestCluster::minimal(3).await;
    let files = BTreeMap::from([
        ("blueprint.yaml", blueprint(&scenario, &mut random)),
        ("step.sh", SHELL_SCRIPT.to_owned()),
        ("step.py", PYTHON_SCRIPT.to_owned()),
    ]);
    upload(&test.client(1), "lanes", &files).await.unwrap();
    let mut deployments = Vec::new();
    for number in 0..scenario.deployments {
        let id = format!("lanes{number}");
        let journal = test.dir().join(format!("journal{number}"));
        let deployment = json!({"blueprint_id": "lanes", "inputs": {"journal": journal}});
        let path = format!("/api/v3.1/deployments/{id}");
        call(&test.client(1), "PUT", &path, deployment).await.unwrap();
        deployments.push(TestDeployment { id, journal });
    }
    let mut kills = 0;
    for workflow in ["install", "uninstall"].into_iter().cycle() {
        if kills >= scenario.kills {
            break;
        }
        kills += run_round(&test, &scenario, &deployments, workflow, &mut random).await;
    }
}

/// Runs a workflow on all deployments while killing managers, alone or with their whole node. Returns the number of
/// kills.
async fn run_round(
    test: &TestCluster,
    scenario: &Scenario,
    deployments: &[TestDeployment],
    workflow: &str,
    random: &mut StdRng,
) -> usize {
    let mut executions = Vec::new();
    for deployment in deployments {
        let start = json!({"deployment_id": deployment.id, "workflow_id": workflow});
        let execution = call(&test.client(1), "POST", "/api/v3.1/executions", start)
            .await
            .unwrap();
        executions.push(execution["id"].as_str().unwrap().to_owned());
    }
    let has_started = || deployments.iter().any(|deployment| deployment.journal.exists());
    wait_for("the first operation", TIMEOUT, || async { has_started().then_some(()) }).await;
    let mut kills = 0;
    let mut alive = 1;
    while kills < scenario.kills_per_round {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..2500))).await;
        // This query finds the manager that owns the most executions.
        let owner = "SELECT owner FROM executions WHERE status = 'started' AND owner IS NOT NULL \
            GROUP BY owner ORDER BY count(*) DESC, owner";
        let owners = test.database(alive).run(owner).await.unwrap();
        let Some(owner) = owners.first() else { break };
        let mut owner: u8 = owner.strip_prefix("node").unwrap().parse().unwrap();
        // Every second kill hits the primary's node, so that operations on the surviving nodes also lose their
        // database.
        if kills % 2 == 1 {
            let status = test.client(alive).get_status("/v1/cluster/status").await.unwrap();
            owner = status["database"]["primary"].as_u64().unwrap().try_into().unwrap();
        }
        let kills_servers_too = random.random();
        eprintln!("{workflow}: node{owner} is killed, its servers too: {kills_servers_too}");
        if kills_servers_too {
            test.cluster.kill(owner);
        } else {
            test.cluster.manager(owner).unwrap().signal(Signal::SIGKILL);
        }
        // A manager that is still exiting would not be restarted, or would still hold the lock on its data directory.
        let lock = test.cluster.node(owner).data_dir.join("manager.lock");
        wait_for("the manager to exit", TIMEOUT, || async {
            std::fs::File::open(&lock).unwrap().try_lock().ok()?;
            test.cluster.manager(owner).is_none().then_some(())
        })
        .await;
        kills += 1;
        alive = owner % 3 + 1;
        if scenario.kills_per_round == 1 {
            // The other managers finish the executions.
            wait_for_success(test, alive, deployments, &executions).await;
            test.assert_status_matches_loss_of(owner).await;
        }
        test.cluster.start(owner).await.unwrap();
        if let Err(error) = test.cluster.wait_healthy(alive, TIMEOUT).await {
            test.fail(&error);
        }
    }
    wait_for_success(test, alive, deployments, &executions).await;
    for (deployment, execution) in deployments.iter().zip(&executions) {
        check_journal(test, scenario, deployment, execution).await;
        std::fs::remove_file(&deployment.journal).unwrap();
    }
    kills
}

/// Waits until all executions have succeeded. The timeout restarts as long as the journal grows.
async fn wait_for_success(test: &TestCluster, node: u8, deployments: &[TestDeployment], executions: &[String]) {
    let client = test.client(node);
    for (deployment, id) in deployments.iter().zip(executions) {
        let path = format!("/api/v3.1/executions/{id}");
        let read_journal = || std::fs::read_to_string(&deployment.journal).unwrap_or_default();
        let end = poll_while_progressing(
            TIMEOUT,
            || async { read_journal().len() },
            || async {
                let response = call(&client, "GET", &path, Value::Null).await.ok();
                response.filter(|execution| !execution["ended_at"].is_null())
            },
        );
        match end.await {
            Some(end) if end["status"] == "terminated" => {}
            Some(end) => test.fail(&end),
            None => test.fail(&format!("{id} did not end; {:#?}", attempts(&read_journal()))),
        }
    }
}

/// Checks that an execution's journal matches what the cluster has recorded.
async fn check_journal(test: &TestCluster, scenario: &Scenario, deployment: &TestDeployment, execution: &str) {
    let nodes = scenario.chains * scenario.steps;
    let attempts = attempts(&std::fs::read_to_string(&deployment.journal).unwrap());
    let reruns: usize = attempts.values().map(|attempts| attempts.len() - 1).sum();
    // On a busy machine a live manager can also be declared dead. Each new owner may rerun the operations that the
    // previous owner had in progress.
    let owners = format!("SELECT owner_epoch FROM executions WHERE id = '{execution}'");
    let owners = test.database(1).run(&owners).await.unwrap();
    let owners: usize = owners[0].parse().unwrap();
    eprintln!(
        "{owners} managers owned {}, {reruns} operations were rerun",
        deployment.id
    );
    assert!(
        attempts.len() == nodes
            && reruns <= scenario.chains * (owners - 1)
            && attempts.values().all(|attempts| attempts.len() <= owners),
        "only operations in progress may be rerun: {attempts:#?}"
    );
    let client = test.client(1);
    let get = async |path: String| {
        call(&client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .unwrap()
    };
    let response = get(format!("node-instances?deployment_id={}&_size=1000", deployment.id)).await;
    for instance in response["items"].as_array().unwrap() {
        let (last, has_ended) = attempts[instance["node_id"].as_str().unwrap()].last().unwrap();
        assert!(
            *has_ended && instance["runtime_properties"]["attempt"] == *last,
            "{last} is not the attempt of {instance:#}"
        );
    }
    let events = async |kinds: &str| get(format!("events?execution_id={execution}&{kinds}")).await["items"].clone();
    let failure_events = events("event_type=task_failed&event_type=task_rescheduled").await;
    assert_eq!(
        failure_events,
        json!([]),
        "a killed manager must not cause a failed attempt"
    );
    let success_events = events("event_type=task_succeeded").await;
    assert_eq!(
        success_events.as_array().unwrap().len(),
        nodes,
        "each operation must succeed exactly once"
    );
}

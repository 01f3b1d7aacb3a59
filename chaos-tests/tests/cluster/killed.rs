//! The manager that runs a workflow is killed again and again, at moments that a seed gives. What its operations did is in a journal that
//! they write themselves, and must fit what the cluster has recorded of them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, upload, wait_for, within};
use conclave_localcluster::Signal;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

const LONG: Duration = Duration::from_secs(90);

/// How much is run, and how often its manager dies.
struct Trial {
    /// They have an execution each at any time.
    deployments: usize,
    /// Chains of nodes, which are installed side by side: so many operations of an execution are under way at most.
    lanes: usize,
    steps: usize,
    deaths: usize,
    /// Within one run of a workflow.
    deaths_at_once: usize,
}

/// For as long as an attempt runs, a process that has left its group writes lines as well: it must end with it.
const SHELL: &str = r#"#!/bin/bash
set -e
attempt=$$-$RANDOM
echo "begin $name $attempt" >> "$journal"
setsid sh -c 'while sleep $beat; do echo "alive $name $0" >> "$journal"; done' $attempt > /dev/null 2>&1 &
sleep "$seconds"
ctx instance runtime-properties attempt $attempt
kill $!
echo "end $name $attempt" >> "$journal"
"#;

const PYTHON: &str = r#"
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
helper = subprocess.Popen(['sh', '-c', beats, name, attempt, journal, str(ctx_parameters['beat'])], start_new_session=True)
time.sleep(ctx_parameters['seconds'])
ctx.instance.runtime_properties['attempt'] = attempt
ctx.instance.update()
helper.kill()
write('end')
"#;

/// No operation may be tried twice: the loss of a manager has to cost it no attempt.
fn blueprint(trial: &Trial, random: &mut StdRng) -> String {
    let mut text = String::from(
        "tosca_definitions_version: cloudify_dsl_1_3\nimports: [cloudify/types/types.yaml]\ninputs: {journal: {}}\nnode_templates:\n",
    );
    // The more there are, the less often each says that it lives.
    let beat = 0.02 * trial.deployments as f64;
    for (lane, step) in (0..trial.lanes).flat_map(|lane| (0..trial.steps).map(move |step| (lane, step))) {
        let (name, script) = (
            format!("n{lane}_{step}"),
            if (lane + step) % 2 == 0 { "step.sh" } else { "step.py" },
        );
        let seconds = f64::from(random.random_range(10..80)) / 100.0;
        let operation = json!({
            "implementation": script, "executor": "central_deployment_agent", "max_retries": 0,
            "inputs": {"name": name, "journal": {"get_input": "journal"}, "seconds": seconds, "beat": beat},
        });
        let mut node = json!({
            "type": "cloudify.nodes.Root",
            "interfaces": {"cloudify.interfaces.lifecycle": {"create": operation, "delete": operation}},
        });
        if step > 0 {
            let target = format!("n{lane}_{}", step - 1);
            node["relationships"] = json!([{"type": "cloudify.relationships.depends_on", "target": target}]);
        }
        text += &format!("  {name}: {node}\n");
    }
    text
}

/// The attempts of each node's operation, in order, and whether each came to its end. No line of one may follow the beginning of the next.
fn attempts(journal: &str) -> BTreeMap<String, Vec<(String, bool)>> {
    let mut attempts = BTreeMap::<String, Vec<(String, bool)>>::new();
    for line in journal.lines() {
        let [word, node, attempt] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line:?} is no line of the journal")
        };
        let own = attempts.entry(node.to_owned()).or_default();
        if word == "begin" {
            own.push((attempt.to_owned(), false));
        }
        let last = own.last_mut().unwrap();
        assert_eq!(last.0, attempt, "{node}: an attempt goes on beside the next one");
        last.1 |= word == "end";
    }
    attempts
}

/// A deployment, and the journal of its operations.
struct Lanes {
    id: String,
    journal: PathBuf,
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_killed_manager_had_begun_is_done_again_and_costs_no_attempt() {
    let trial = Trial {
        deployments: 1,
        lanes: 4,
        steps: 4,
        deaths: 2,
        deaths_at_once: 1,
    };
    run(trial).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes an hour: deploy/test --extended"]
async fn twenty_executions_outlive_fifty_managers() {
    let trial = Trial {
        deployments: 20,
        lanes: 5,
        steps: 10,
        deaths: 50,
        deaths_at_once: 5,
    };
    run(trial).await;
}

async fn run(trial: Trial) {
    let asked = std::env::var("CONCLAVE_CHAOS_SEED").ok();
    let seed = asked.map_or_else(rand::random, |text| text.parse().unwrap());
    eprintln!("CONCLAVE_CHAOS_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let test = TestCluster::minimal(3).await;
    let files = BTreeMap::from([
        ("blueprint.yaml", blueprint(&trial, &mut random)),
        ("step.sh", SHELL.to_owned()),
        ("step.py", PYTHON.to_owned()),
    ]);
    upload(&test.client(1), "lanes", &files).await.unwrap();
    let mut all = Vec::new();
    for number in 0..trial.deployments {
        let (id, journal) = (format!("lanes{number}"), test.dir().join(format!("journal{number}")));
        let deployment = json!({"blueprint_id": "lanes", "inputs": {"journal": journal}});
        let path = format!("/api/v3.1/deployments/{id}");
        call(&test.client(1), "PUT", &path, deployment).await.unwrap();
        all.push(Lanes { id, journal });
    }
    let mut deaths = 0;
    for workflow in ["install", "uninstall"].into_iter().cycle() {
        if deaths >= trial.deaths {
            break;
        }
        deaths += round(&test, &trial, &all, workflow, &mut random).await;
    }
}

/// Runs a workflow on all deployments while its managers are killed, alone or with their whole node. Answers how many were.
async fn round(test: &TestCluster, trial: &Trial, all: &[Lanes], workflow: &str, random: &mut StdRng) -> usize {
    let mut executions = Vec::new();
    for lanes in all {
        let start = json!({"deployment_id": lanes.id, "workflow_id": workflow});
        let execution = call(&test.client(1), "POST", "/api/v3.1/executions", start)
            .await
            .unwrap();
        executions.push(execution["id"].as_str().unwrap().to_owned());
    }
    let has_begun = || all.iter().any(|lanes| lanes.journal.exists());
    wait_for("the first operation", LONG, || async { has_begun().then_some(()) }).await;
    let mut deaths = 0;
    let mut alive = 1;
    while deaths < trial.deaths_at_once {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..2500))).await;
        // Who runs most of them.
        let owner = "SELECT owner FROM executions WHERE status = 'started' AND owner IS NOT NULL GROUP BY owner ORDER BY count(*) DESC, owner";
        let owners = test.database(alive).run(owner).await.unwrap();
        let Some(owner) = owners.first() else { break };
        let mut owner: u8 = owner.strip_prefix("node").unwrap().parse().unwrap();
        // Every other time the primary's, so that the operations of those who live lose their database too.
        if deaths % 2 == 1 {
            let status = test.client(alive).get_status("/v1/cluster/status").await.unwrap();
            owner = status["database"]["primary"].as_u64().unwrap().try_into().unwrap();
        }
        let is_whole_node = random.random();
        eprintln!("{workflow}: node{owner} is killed, its servers too: {is_whole_node}");
        if is_whole_node {
            test.cluster.kill(owner);
        } else {
            test.cluster.manager(owner).unwrap().signal(Signal::SIGKILL);
        }
        // One that is still dying would not be started again, or would hold its folder.
        let lock = test.cluster.node(owner).data_dir.join("manager.lock");
        wait_for("its end", LONG, || async {
            std::fs::File::open(&lock).unwrap().try_lock().ok()?;
            test.cluster.manager(owner).is_none().then_some(())
        })
        .await;
        deaths += 1;
        alive = owner % 3 + 1;
        if trial.deaths_at_once == 1 {
            // The others do all of the rest.
            ended(test, alive, all, &executions).await;
        }
        test.cluster.start(owner).await.unwrap();
        if let Err(error) = test.cluster.wait_healthy(alive, LONG).await {
            test.fail(&error);
        }
    }
    ended(test, alive, all, &executions).await;
    for (lanes, execution) in all.iter().zip(&executions) {
        check(test, trial, lanes, execution).await;
        std::fs::remove_file(&lanes.journal).unwrap();
    }
    deaths
}

/// Waits until all executions have succeeded, for as long as anything moves.
async fn ended(test: &TestCluster, asked: u8, all: &[Lanes], executions: &[String]) {
    let client = test.client(asked);
    for (lanes, id) in all.iter().zip(executions) {
        let path = format!("/api/v3.1/executions/{id}");
        loop {
            let seen = || std::fs::read_to_string(&lanes.journal).unwrap_or_default();
            let before = seen().len();
            let end = within(LONG, || async {
                let found = call(&client, "GET", &path, Value::Null).await.ok();
                found.filter(|execution| !execution["ended_at"].is_null())
            });
            match end.await {
                Some(end) if end["status"] == "terminated" => break,
                Some(end) => test.fail(&end),
                None if seen().len() > before => {}
                None => test.fail(&format!("{id} does not end; {:#?}", attempts(&seen()))),
            }
        }
    }
}

/// What the journal says of an execution, and what the cluster has recorded, must fit.
async fn check(test: &TestCluster, trial: &Trial, lanes: &Lanes, execution: &str) {
    let nodes = trial.lanes * trial.steps;
    let attempts = attempts(&std::fs::read_to_string(&lanes.journal).unwrap());
    let again: usize = attempts.values().map(|attempts| attempts.len() - 1).sum();
    // A busy machine may take a living manager for dead as well: each owner may do again what was under way at the one before.
    let owners = format!("SELECT owner_epoch FROM executions WHERE id = '{execution}'");
    let owners = test.database(1).run(&owners).await.unwrap();
    let owners: usize = owners[0].parse().unwrap();
    eprintln!("{owners} managers had {}, {again} operations were done again", lanes.id);
    assert!(
        attempts.len() == nodes
            && again <= trial.lanes * (owners - 1)
            && attempts.values().all(|attempts| attempts.len() <= owners),
        "only what was under way may be done again: {attempts:#?}"
    );
    let client = test.client(1);
    let get = async |path: String| {
        call(&client, "GET", &format!("/api/v3.1/{path}"), Value::Null)
            .await
            .unwrap()
    };
    let found = get(format!("node-instances?deployment_id={}&_size=1000", lanes.id)).await;
    for instance in found["items"].as_array().unwrap() {
        let (last, has_ended) = attempts[instance["node_id"].as_str().unwrap()].last().unwrap();
        assert!(
            *has_ended && instance["runtime_properties"]["attempt"] == *last,
            "{last} is not the attempt of {instance:#}"
        );
    }
    let events = async |kinds: &str| get(format!("events?execution_id={execution}&{kinds}")).await["items"].clone();
    let costly = events("event_type=task_failed&event_type=task_rescheduled").await;
    assert_eq!(costly, json!([]), "it costs an attempt");
    let ends = events("event_type=task_succeeded").await;
    assert_eq!(ends.as_array().unwrap().len(), nodes, "each operation ends once");
}

//! Installs, cancels and uninstalls deployments of `blueprints/ledger` during faults. The mock cloud's ledger must show
//! that every created resource was destroyed exactly once. See docs/development/testing.md#the-ledger-suite.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use conclave_chaos_tests::suspended_processes::FrozenProcesses;
use conclave_chaos_tests::{Api, TestCluster, package_dir, poll_until, upload, wait_for};
use conclave_localcluster::Signal;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(180);
const DEPLOYMENTS_PER_FAULT: usize = 7;
const CANCEL_ACTIONS: [&str; 3] = ["cancel", "force-cancel", "kill"];

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillManager,
    FreezeManager,
    Drain,
    LoseMachine,
    StopWorker,
}

impl Fault {
    /// Returns whether operations may start again, without the files of their last seconds.
    fn loses_worker(self) -> bool {
        matches!(self, Self::LoseMachine | Self::StopWorker)
    }

    async fn inject(self, test: &TestCluster, node: u8, duration: Duration) {
        let api = test.api(node % 3 + 1);
        let manager = test.cluster.manager(node).unwrap();
        let drain = format!("/cluster/nodes/node{node}/drain");
        let mut frozen = FrozenProcesses::default();
        match self {
            Self::KillManager => manager.signal(Signal::SIGKILL),
            Self::FreezeManager => frozen.freeze(manager),
            Self::Drain => send_until_accepted(&api, &format!("PUT {drain}")).await,
            Self::LoseMachine => test.cluster.kill(node),
            Self::StopWorker => {
                for worker in test.cluster.workers(node) {
                    worker.signal(Signal::SIGTERM);
                }
            }
        }
        sleep(duration).await;
        match self {
            Self::KillManager | Self::LoseMachine => assert!(test.cluster.start(node).await.unwrap()),
            Self::FreezeManager => frozen.resume(),
            Self::Drain => send_until_accepted(&api, &format!("DELETE {drain}")).await,
            Self::StopWorker => {}
        }
    }
}

async fn send_until_accepted(api: &Api, request: &str) {
    wait_for(request, TIMEOUT, || async {
        api.try_send(request, Value::Null).await.ok()
    })
    .await;
}

/// A deployment with a running install and a queued uninstall.
struct Deployment {
    id: String,
    ledger: PathBuf,
    /// The API paths of the two executions.
    install: String,
    uninstall: String,
    /// The action that cancels the install, and its delay.
    cancellation: Option<(&'static str, Duration)>,
}

impl Deployment {
    async fn start(test: &TestCluster, id: String, action: Option<&'static str>, random: &mut StdRng) -> Self {
        let api = test.api(1);
        let ledger = test.dir().join(format!("{id}.ledger"));
        std::fs::write(&ledger, "").unwrap();
        std::fs::set_permissions(&ledger, std::fs::Permissions::from_mode(0o666)).unwrap();
        // A resource takes one second, so the fault hits the uninstall of a small deployment.
        let size: u32 = if action.is_some() {
            5
        } else {
            random.random_range(1..=5)
        };
        let inputs = json!({"ledger": ledger, "networks": 2 * size + 1, "volumes": size, "servers": size});
        let body = json!({"blueprint_id": "ledger", "inputs": inputs});
        api.send(&format!("PUT /deployments/{id}"), body).await;
        let queue = async |workflow: &str| {
            let body = json!({"deployment_id": id, "workflow_id": workflow, "queue": true});
            let execution = api.send("POST /executions", body).await;
            format!("/executions/{}", execution["id"].as_str().unwrap())
        };
        let install = queue("install").await;
        let uninstall = queue("uninstall").await;
        let delay = Duration::from_millis(random.random_range(0..6000));
        Self {
            id,
            ledger,
            install,
            uninstall,
            cancellation: action.map(|action| (action, delay)),
        }
    }

    fn read_ledger(&self) -> String {
        std::fs::read_to_string(&self.ledger).unwrap()
    }

    async fn cancel(&self, api: &Api) {
        let Some((action, delay)) = self.cancellation else {
            return;
        };
        sleep(delay).await;
        wait_for("the cancellation or the end of an install", TIMEOUT, || async {
            let request = format!("POST {}", self.install);
            match api.try_send(&request, json!({"action": action})).await {
                Ok(execution) => Some(execution),
                Err(_) => ended_execution(api, &self.install).await,
            }
        })
        .await;
    }

    /// Waits for both executions, and returns the violations.
    async fn finish(&self, api: &Api, fault: Fault) -> Vec<String> {
        let mut violations = Vec::new();
        for (path, may_be_cancelled) in [(&self.install, self.cancellation.is_some()), (&self.uninstall, false)] {
            match poll_until(TIMEOUT, || ended_execution(api, path)).await {
                Some(execution) if execution["status"] == "terminated" => {}
                Some(execution) if execution["status"] == "cancelled" && may_be_cancelled => {}
                Some(execution) => violations.push(format!("an execution did not succeed: {execution}")),
                None => violations.push(format!("{path} did not end")),
            }
        }
        violations.extend(audit(&self.read_ledger(), fault.loses_worker()));
        violations
    }
}

async fn ended_execution(api: &Api, path: &str) -> Option<Value> {
    let request = format!("GET {path}?_include=workflow_id,status,error");
    let execution = api.try_send(&request, Value::Null).await.ok()?;
    matches!(execution["status"].as_str()?, "terminated" | "failed" | "cancelled").then_some(execution)
}

/// Returns the violations in a deployment's ledger, whose lines are `ACTION KIND EVENT ID`.
fn audit(ledger: &str, may_repeat: bool) -> Vec<String> {
    let mut violations = BTreeSet::new();
    let mut live = BTreeSet::new();
    let mut starts = BTreeMap::new();
    let mut is_uninstalling = false;
    for line in ledger.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let [action, kind, event, id, ..] = words[..] else {
            panic!("invalid ledger line: {line}")
        };
        is_uninstalling |= action == "delete";
        if is_uninstalling && action == "create" {
            violations.insert("the uninstall overlapped the install".to_owned());
        }
        let attempts = starts.entry((action, kind)).or_insert(0);
        *attempts += u32::from(event == "started");
        let violation = match event {
            "started" if *attempts > 1 && !may_repeat => format!("{action} of {kind} was repeated"),
            "created" if !live.insert(id) => format!("{id} was created twice"),
            "destroyed" if !live.remove(id) => format!("{id} was destroyed twice"),
            // Only a repeated operation may have lost its record of a deletion.
            "not-found" if *attempts == 1 => format!("{id} was destroyed twice"),
            _ => continue,
        };
        violations.insert(violation);
    }
    violations.extend(live.iter().map(|id| format!("{id} was leaked")));
    violations.into_iter().collect()
}

/// Runs new deployments through one fault, and returns the violations.
async fn run_round(test: &TestCluster, fault: Fault, random: &mut StdRng) -> Vec<String> {
    let node: u8 = random.random_range(1..=3);
    let delay = Duration::from_millis(random.random_range(0..4000));
    let duration = Duration::from_secs(random.random_range(6..=14));
    let api = test.api(node % 3 + 1);
    let mut deployments = Vec::new();
    for index in 0..DEPLOYMENTS_PER_FAULT {
        // A cancelled operation does not start again, so it could not recover the state that a lost worker held.
        let action = CANCEL_ACTIONS.get(index).copied().filter(|_| !fault.loses_worker());
        deployments.push(Deployment::start(test, format!("{fault:?}-{index}"), action, random).await);
    }
    wait_for("the first resource of each deployment", TIMEOUT, || async {
        let has_resource = |deployment: &Deployment| deployment.read_ledger().contains(" created ");
        deployments.iter().all(has_resource).then_some(())
    })
    .await;
    let injection = async {
        sleep(delay).await;
        eprintln!("{fault:?} on node{node} for {duration:?}");
        fault.inject(test, node, duration).await;
    };
    let cancellations = join_all(deployments.iter().map(|deployment| deployment.cancel(&api)));
    tokio::join!(injection, cancellations);
    let mut violations = Vec::new();
    for deployment in &deployments {
        let found = deployment.finish(&api, fault).await;
        let action = deployment.cancellation.map_or("not cancelled", |(action, _)| action);
        let created = deployment.read_ledger().matches(" created ").count();
        let summary = format!("{} ({action}, {created} resources): {found:?}", deployment.id);
        eprintln!("{summary}");
        if !found.is_empty() {
            eprintln!("{}", deployment.read_ledger());
            violations.push(summary);
        }
    }
    for witness in [node % 3 + 1, node] {
        test.cluster.wait_healthy(witness, TIMEOUT).await.unwrap();
    }
    violations
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `ledger`"]
async fn every_created_resource_is_destroyed_exactly_once() {
    let requested_seed = std::env::var("CONCLAVE_CHAOS_SEED").ok();
    let seed = requested_seed.map_or_else(rand::random, |text| text.parse().unwrap());
    eprintln!("CONCLAVE_CHAOS_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let test = TestCluster::minimal(3).await;
    let directory = package_dir().join("blueprints/ledger");
    let read = |name| (name, std::fs::read_to_string(directory.join(name)).unwrap());
    let files = BTreeMap::from(["blueprint.yaml", "provision.sh", "provision.py"].map(read));
    upload(&test.client(1), "ledger", &files).await.unwrap();
    let mut faults = [
        Fault::KillManager,
        Fault::FreezeManager,
        Fault::Drain,
        Fault::LoseMachine,
        Fault::StopWorker,
    ];
    faults.shuffle(&mut random);
    let mut violations = Vec::new();
    for fault in faults {
        violations.extend(run_round(&test, fault, &mut random).await);
    }
    assert!(
        violations.is_empty(),
        "CONCLAVE_CHAOS_SEED={seed}:\n{}",
        violations.join("\n")
    );
}

#[test]
fn audit_finds_leaks_repeats_overlaps_and_double_deletions() {
    let installed = "create vm started 1\ncreate vm created a 1\n";
    let uninstalled = format!("{installed}delete vm started 2\ndelete vm destroyed a\n");
    let audit_with = |lines: &str, may_repeat| audit(&format!("{uninstalled}{lines}"), may_repeat);
    assert_eq!(audit(installed, true), ["a was leaked"]);
    assert!(audit_with("", false).is_empty());
    assert_eq!(
        audit_with("create vm saved a", true),
        ["the uninstall overlapped the install"]
    );
    assert_eq!(audit_with("delete vm not-found a", true), ["a was destroyed twice"]);
    let repeat = "delete vm started 3\ndelete vm not-found a";
    assert!(audit_with(repeat, true).is_empty());
    assert_eq!(audit_with(repeat, false), ["delete of vm was repeated"]);
}

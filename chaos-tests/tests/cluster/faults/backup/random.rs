//! Random work and faults, followed by restores to recovery points that the status has reported.
//!
//! `CONCLAVE_SEED` repeats the choices of a run, though not its timing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use conclave_chaos_tests::{Scripted, TestCluster};
use conclave_runtime::clock;
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::{BackupDir, recovery_point, run, start, wait_for_recovery_point, wipe};

const STEPS: usize = 40;
const RESTORES: usize = 4;
/// The uninstall of a deployment needs its blueprint's script, its secret and its working directory.
const BLUEPRINT: &str = "
node_templates:
  stack:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: create.sh, executor: central_deployment_agent}
        delete:
          {implementation: delete.sh, executor: central_deployment_agent, max_retries: 0,
           inputs: {password: {get_secret: NAME}}}
";
const CREATE: &str = "#!/bin/sh -e\nhead -c 300K /dev/urandom > state; sha256sum state > sum";
const DELETE: &str = "#!/bin/sh -e\n[ $password = of-NAME ]; sha256sum -c sum";

#[derive(Debug, Clone, Copy)]
enum Step {
    Install,
    Remove,
    Switchover,
    KillPrimary,
    RotateKey,
    ToggleOutage,
    BackUpAndPrune,
}

const WEIGHTED_STEPS: [(Step, u32); 7] = [
    (Step::Install, 6),
    (Step::Remove, 2),
    (Step::Switchover, 1),
    (Step::KillPrimary, 2),
    (Step::RotateKey, 2),
    (Step::ToggleOutage, 3),
    (Step::BackUpAndPrune, 2),
];

struct Deployment {
    id: String,
    installed_at: Timestamp,
    /// The time at which its removal began.
    removed_at: Option<Timestamp>,
}

/// A recovery point, and a copy of the target from the moment at which the status reported it.
struct Checkpoint {
    point: Timestamp,
    copy: PathBuf,
}

struct Scenario {
    test: TestCluster,
    backups: BackupDir,
    random: StdRng,
    deployments: Vec<Deployment>,
    checkpoints: Vec<Checkpoint>,
    has_outage: bool,
}

/// Objects are never changed in place, so hard links are a copy.
fn link_tree(from: &Path, to: &Path) -> bool {
    let copied = Command::new("cp").arg("-al").args([from, to]).output().unwrap();
    copied.status.success()
}

impl Scenario {
    fn away(&self) -> PathBuf {
        self.backups.0.path().join("away")
    }

    fn toggle_outage(&mut self) {
        match self.has_outage {
            true => std::fs::rename(self.away(), self.backups.target()).unwrap(),
            false => std::fs::rename(self.backups.target(), self.away()).unwrap(),
        }
        self.has_outage = !self.has_outage;
    }

    /// Waits until a failover is possible, and returns the primary. The archive may be failing.
    async fn primary(&self) -> u8 {
        let is_stable = |status: &serde_json::Value| {
            let is_ready = |node: &serde_json::Value| node["report"]["ready"] == true;
            status["failure_tolerance"] == 1 && status["nodes"].as_array().unwrap().iter().all(is_ready)
        };
        let status = self.test.wait_for_status(1, "three working nodes", is_stable).await;
        u8::try_from(status["database"]["primary"].as_u64().unwrap()).unwrap()
    }

    async fn take(&mut self, step: Step) {
        let primary = self.primary().await;
        let node = self.random.random_range(1..=3);
        let api = self.test.api(node);
        match step {
            Step::Install => {
                let id = format!("app{}", self.deployments.len());
                api.send(&format!("PUT /secrets/{id}"), json!({"value": format!("of-{id}")}))
                    .await;
                let scripts = [("create.sh", CREATE), ("delete.sh", &DELETE.replace("NAME", &id))];
                api.deploy(&id, &BLUEPRINT.replace("NAME", &id), &scripts).await;
                api.run(&id, "install", json!({})).await;
                self.deployments.push(Deployment {
                    id,
                    installed_at: clock::now(),
                    removed_at: None,
                });
            }
            Step::Remove => {
                let installed = self
                    .deployments
                    .iter_mut()
                    .filter(|deployment| deployment.removed_at.is_none());
                let Some(deployment) = installed.choose(&mut self.random) else {
                    return;
                };
                deployment.removed_at = Some(clock::now());
                api.run(&deployment.id, "uninstall", json!({})).await;
                for kind in ["deployments", "blueprints", "secrets"] {
                    api.send(&format!("DELETE /{kind}/{}", deployment.id), json!(null))
                        .await;
                }
            }
            Step::Switchover => drop(run(
                &self.test,
                node,
                &["cluster", "set-active", &format!("node{}", primary % 3 + 1)],
            )),
            Step::KillPrimary => {
                self.test.cluster.kill(primary);
                self.test.assert_status_matches_loss_of(primary).await;
                start(&self.test, primary).await;
            }
            Step::RotateKey => drop(run(&self.test, node, &["secrets", "rotate-key"])),
            Step::ToggleOutage => self.toggle_outage(),
            Step::BackUpAndPrune => {
                let created = self.test.conclave(node, &["backup", "create", "--keep", "2"]);
                assert_eq!(created.is_err(), self.has_outage, "{created:?}");
            }
        }
    }

    async fn record_checkpoint(&mut self, name: usize) {
        let Some(point) = self.test.status(1).await.as_ref().and_then(recovery_point) else {
            return;
        };
        if self.checkpoints.last().is_some_and(|last| last.point == point) {
            return;
        }
        let target = if self.has_outage {
            self.away()
        } else {
            self.backups.target()
        };
        let copy = self.backups.0.path().join(format!("copy{name}"));
        // The copy fails if the archive removes a file meanwhile.
        if link_tree(&target, &copy) {
            self.checkpoints.push(Checkpoint { point, copy });
        }
    }

    /// Restores a checkpoint on a new node, and uninstalls what was installed then.
    async fn restore(&self, checkpoint: &Checkpoint, node: u8) {
        let Checkpoint { point, copy } = checkpoint;
        super::set_section(&self.test, node, &self.backups.section(json!({"target": copy})));
        run(
            &self.test,
            node,
            &["backup", "restore", "--to-time", &point.to_string()],
        );
        start(&self.test, node).await;
        run(&self.test, node, &["backup", "hold", "cancel", "--all"]);
        let api = self.test.api(node);
        let restored: BTreeSet<String> = api.column("/deployments", "id").await.into_iter().collect();
        let existed = |deployment: &&Deployment| {
            deployment.installed_at < *point && deployment.removed_at.is_none_or(|at| at > *point)
        };
        let expected: Vec<&Deployment> = self.deployments.iter().filter(existed).collect();
        println!("restored {point}, with {} installed deployments", expected.len());
        for deployment in expected {
            assert!(
                restored.contains(&deployment.id),
                "{} is missing at {point}",
                deployment.id
            );
            let execution = api.start(&deployment.id, "uninstall", json!({})).await;
            let uninstalled = Scripted::finish(&api.0, execution["id"].as_str().unwrap()).await;
            assert!(
                uninstalled.succeeded && uninstalled.log.contains("state: OK"),
                "{}",
                uninstalled.log
            );
        }
        self.test
            .cluster
            .down(false, &conclave_chaos_tests::Quiet)
            .await
            .unwrap();
        std::fs::remove_dir_all(self.test.cluster.node(node).data_dir).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "deploy/test --extended backups"]
async fn every_reported_recovery_point_can_be_restored_and_uninstalled() {
    let seed = std::env::var("CONCLAVE_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("CONCLAVE_SEED={seed}");
    let backups = BackupDir::new();
    let mut scenario = Scenario {
        test: TestCluster::three_with(backups.config(json!({"segment_seconds": 2}))).await,
        backups,
        random: StdRng::seed_from_u64(seed),
        deployments: Vec::new(),
        checkpoints: Vec::new(),
        has_outage: false,
    };
    run(&scenario.test, 1, &["backup", "create"]);
    wait_for_recovery_point(&scenario.test, 1).await;
    for number in 0..STEPS {
        let (step, _) = *WEIGHTED_STEPS
            .choose_weighted(&mut scenario.random, |(_, weight)| *weight)
            .unwrap();
        println!("{:.0} step {number}: {step:?}", clock::now());
        scenario.take(step).await;
        // The steps are faster than the archive, so the point would otherwise rarely advance between two faults.
        if !scenario.has_outage && scenario.random.random_ratio(1, 3) {
            wait_for_recovery_point(&scenario.test, 1).await;
        }
        scenario.record_checkpoint(number).await;
    }
    if scenario.has_outage {
        scenario.toggle_outage();
    }
    // A long outage leaves a gap, for which the status asks for a new backup.
    scenario.take(Step::BackUpAndPrune).await;
    wait_for_recovery_point(&scenario.test, 1).await;
    scenario.record_checkpoint(STEPS).await;
    wipe(&scenario.test).await;

    let last = scenario.checkpoints.pop().unwrap();
    let earlier: Vec<&Checkpoint> = scenario
        .checkpoints
        .choose_multiple(&mut scenario.random, RESTORES)
        .collect();
    assert!(!earlier.is_empty());
    for (checkpoint, node) in earlier.into_iter().chain([&last]).zip((1..=3).cycle()) {
        scenario.restore(checkpoint, node).await;
    }
}

//! Tests updates of small deployments: the order of operations, and the state after a failure, a cancellation or a
//! change of owner.

use std::collections::{BTreeMap, BTreeSet};

use conclave_workflow::{
    Action, Effect, Effects, Forecast, GraphOutcome, Link, NextAction, Phase, PlanError, Program, UpdateDiff,
};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::support::{Ids, RunLog, decode_topology, row_of, rows, run_phase};

/// Nodes with one instance each, their operations and their relationships.
#[derive(Clone, Debug, Default)]
struct Blueprint {
    nodes: BTreeMap<&'static str, Vec<&'static str>>,
    related: Vec<(&'static str, &'static str)>,
}

const SCRIPTS: [&str; 2] = ["create", "delete"];

fn blueprint(nodes: &[&'static str], related: &[(&'static str, &'static str)]) -> Blueprint {
    Blueprint {
        nodes: nodes.iter().map(|name| (*name, SCRIPTS.to_vec())).collect(),
        related: related.to_vec(),
    }
}

impl Blueprint {
    fn rows(&self) -> (Vec<Value>, Vec<Value>) {
        let nodes: Vec<(&str, &[&str])> = self.nodes.iter().map(|(name, own)| (*name, own.as_slice())).collect();
        rows(&nodes, &self.related)
    }

    fn has(&self, instance: &str) -> bool {
        self.nodes.contains_key(instance.trim_end_matches("_1"))
    }
}

fn instance(node: &str) -> String {
    format!("{node}_1")
}

fn difference(old: &Blueprint, new: &Blueprint, changed: &[&str]) -> UpdateDiff {
    let only = |one: &Blueprint, other: &Blueprint| -> BTreeSet<String> {
        let names = one.nodes.keys().filter(|name| !other.nodes.contains_key(*name));
        names.map(|name| instance(name)).collect()
    };
    let links = |one: &Blueprint, other: &Blueprint| -> BTreeSet<Link> {
        let stays = |(source, target): &&(&'static str, &'static str)| {
            let both = [source, target].into_iter();
            both.clone().all(|name| old.nodes.contains_key(name))
                && both.clone().all(|name| new.nodes.contains_key(name))
        };
        let links = one
            .related
            .iter()
            .filter(stays)
            .filter(|link| !other.related.contains(link));
        let link = |(source, target): &(&str, &str)| Link {
            source: instance(source),
            target: instance(target),
            type_name: "r".into(),
        };
        links.map(link).collect()
    };
    UpdateDiff {
        added: only(new, old),
        removed: only(old, new),
        extended: links(new, old),
        reduced: links(old, new),
        changed: changed.iter().map(|name| instance(name)).collect(),
        started: old.nodes.keys().map(|name| instance(name)).collect(),
        ..UpdateDiff::default()
    }
}

/// The simulated database state of a deployment that is being updated.
struct Deployment {
    old: Blueprint,
    new: Blueprint,
    difference: UpdateDiff,
    nodes: Vec<Value>,
    instances: Vec<Value>,
    /// The stored results of completed phases and effects.
    stored_phases: BTreeMap<String, Phase>,
    attempts: Vec<String>,
}

impl Deployment {
    fn new(old: Blueprint, new: Blueprint, changed: &[&str]) -> Self {
        let (nodes, instances) = old.rows();
        Self {
            difference: difference(&old, &new, changed),
            old,
            new,
            nodes,
            instances,
            stored_phases: BTreeMap::new(),
            attempts: Vec::new(),
        }
    }

    /// Applies an effect as the database does: additions appear immediately, and removals happen at the end.
    fn effect(&mut self, effect: Effect) {
        let keep = |blueprint: &Blueprint, rows: &mut Vec<Value>| {
            rows.retain(|row| blueprint.has(row["id"].as_str().unwrap()))
        };
        let (mut nodes, new) = match effect {
            Effect::RollBackUpdate => self.old.rows(),
            _ => self.new.rows(),
        };
        if effect == Effect::StartUpdate {
            for old in self.old.rows().0 {
                match nodes.iter_mut().find(|node| node["id"] == old["id"]) {
                    None => nodes.push(old),
                    Some(node) => {
                        let relationships = node["relationships"].as_array_mut().unwrap();
                        let removed = old["relationships"].as_array().unwrap().iter();
                        let removed: Vec<Value> = removed.filter(|old| !relationships.contains(old)).cloned().collect();
                        relationships.extend(removed);
                    }
                }
            }
        }
        self.nodes = nodes;
        for mut row in new {
            let id = row["id"].as_str().unwrap().to_owned();
            match self.instances.iter_mut().find(|own| own["id"] == id.as_str()) {
                None => {
                    row["state"] = json!("uninitialized");
                    self.instances.push(row);
                }
                Some(own) if effect == Effect::StartUpdate => {
                    let own = own["relationships"].as_array_mut().unwrap();
                    let added = row["relationships"].as_array().unwrap().iter();
                    let added: Vec<Value> = added.filter(|new| !own.contains(new)).cloned().collect();
                    own.extend(added);
                }
                Some(own) => own["relationships"] = row["relationships"].clone(),
            }
        }
        match effect {
            Effect::FinishUpdate => keep(&self.new, &mut self.instances),
            Effect::RollBackUpdate => keep(&self.old, &mut self.instances),
            _ => {}
        }
    }

    /// Runs the workflow as one owner, which resumes after the stored phases and crashes after `phases` more.
    fn run(&mut self, parameters: &Value, fail: &dyn Fn(&str) -> bool, mut phases: usize) -> Option<GraphOutcome> {
        if let Err(rejection) = self.forecast(parameters) {
            return Some(GraphOutcome::Failed(rejection.to_string()));
        }
        let program = Program::update(parameters.clone());
        let mut completed = Vec::new();
        let mut ids = Ids(self.stored_phases.len() as u128 * 10_000);
        loop {
            let next = program.next(&completed);
            let name = match &next {
                NextAction::End(outcome) => return Some(outcome.clone()),
                NextAction::Effect(effect) => format!("{effect:?}"),
                NextAction::Graph(name) => name.clone(),
            };
            if let Some(phase) = self.stored_phases.get(&name) {
                completed.push(phase.clone());
                continue;
            }
            if phases == 0 {
                return None;
            }
            phases -= 1;
            let phase = match next {
                NextAction::Effect(effect) => {
                    self.effect(effect);
                    Phase {
                        difference: Some(self.difference.clone()),
                        ..Phase::succeeded(&name)
                    }
                }
                _ => {
                    let topology = decode_topology(&self.nodes, &self.instances);
                    let mut run_log = RunLog::default();
                    let phase = match program.graph(&completed, &topology, &mut ids) {
                        Ok(graph) => run_phase(&name, graph, &mut self.instances, &mut ids, fail, &mut run_log),
                        Err(rejection) => Phase {
                            outcome: GraphOutcome::Failed(rejection.to_string()),
                            ..Phase::succeeded(&name)
                        },
                    };
                    self.attempts.append(&mut run_log.attempts);
                    phase
                }
            };
            self.stored_phases.insert(name, phase.clone());
            completed.push(phase);
        }
    }

    /// Returns the forecast for an update that has not started.
    fn forecast(&self, parameters: &Value) -> Result<Forecast, PlanError> {
        let mut started = Self::new(self.old.clone(), self.new.clone(), &[]);
        started.effect(Effect::StartUpdate);
        let effects = Effects {
            difference: self.difference.clone(),
            ..Effects::default()
        };
        Program::update(parameters.clone()).forecast(&decode_topology(&started.nodes, &started.instances), &effects)
    }

    /// Returns the instances on which an operation has run.
    fn instances_with(&self, operation: &str) -> BTreeSet<String> {
        let attempts = self.attempts.iter();
        let matching = attempts.filter_map(|attempt| attempt.strip_suffix(operation)?.strip_suffix(':'));
        matching.map(str::to_owned).collect()
    }

    /// Returns the states of all instances.
    fn states(&self) -> Vec<(String, String)> {
        let text = |row: &Value, key: &str| row[key].as_str().unwrap().to_owned();
        let mut states: Vec<_> = self
            .instances
            .iter()
            .map(|row| (text(row, "id"), text(row, "state")))
            .collect();
        states.sort();
        states
    }
}

fn all_started(blueprint: &Blueprint) -> Vec<(String, String)> {
    blueprint
        .nodes
        .keys()
        .map(|name| (instance(name), "started".to_owned()))
        .collect()
}

const ALL_PHASES: usize = usize::MAX;

/// Returns an old and a new blueprint. `app` stays on `host`, gains `cache` and loses `old`.
fn old_and_new_blueprint() -> (Blueprint, Blueprint) {
    let old = blueprint(&["app", "host", "old"], &[("app", "host"), ("app", "old")]);
    let new = blueprint(&["app", "cache", "host"], &[("app", "host"), ("app", "cache")]);
    (old, new)
}

#[test]
fn update_uninstalls_first_and_installs_last() {
    let (old, new) = old_and_new_blueprint();
    let run = |parameters: Value| {
        let mut deployment = Deployment::new(old.clone(), new.clone(), &[]);
        assert_eq!(
            deployment.run(&parameters, &|_| false, ALL_PHASES),
            Some(GraphOutcome::Succeeded)
        );
        (deployment.states(), deployment.attempts)
    };
    let (states, attempts) = run(json!({}));
    assert_eq!(states, all_started(&new));
    assert_eq!(
        attempts,
        ["app_1:unlink", "old_1:delete", "cache_1:create", "app_1:establish"]
    );
    let (_, attempts) = run(json!({"install_first": true}));
    assert_eq!(
        attempts,
        ["cache_1:create", "app_1:establish", "app_1:unlink", "old_1:delete"]
    );
    let (states, attempts) = run(json!({"skip_install": true, "skip_uninstall": true}));
    assert!(attempts.is_empty(), "{attempts:?}");
    assert!(
        states.contains(&("cache_1".into(), "uninitialized".into())),
        "{states:?}"
    );
}

#[test]
fn changed_instance_runs_all_update_operations_in_order() {
    let operations = [
        "preupdate",
        "update",
        "postupdate",
        "update_config",
        "update_apply",
        "update_postapply",
    ];
    let mut blueprint = blueprint(&["app"], &[]);
    blueprint
        .nodes
        .insert("app", [SCRIPTS.as_slice(), &operations].concat());
    let mut deployment = Deployment::new(blueprint.clone(), blueprint, &["app"]);
    let outcome = deployment.run(&json!({}), &|_| false, ALL_PHASES);
    assert_eq!(outcome, Some(GraphOutcome::Succeeded));
    assert_eq!(deployment.attempts, operations.map(|name| format!("app_1:{name}")));
}

#[test]
fn changed_instance_is_updated_or_reinstalled_with_its_contents() {
    let old = blueprint(&["app", "host"], &[("app", "host")]);
    let run = |own: &[&'static str], parameters: Value, fail: &dyn Fn(&str) -> bool| {
        let mut new = old.clone();
        new.nodes.insert("host", [SCRIPTS.as_slice(), own].concat());
        let mut deployment = Deployment::new(new.clone(), new, &["host"]);
        let outcome = deployment.run(&parameters, fail, ALL_PHASES).unwrap();
        assert_eq!(deployment.states(), all_started(&old));
        (outcome, deployment.attempts)
    };
    let reinstall = [
        "app_1:unlink",
        "app_1:delete",
        "host_1:delete",
        "host_1:create",
        "app_1:create",
        "app_1:establish",
    ];
    let allowed = json!({"allow_reinstall": true});
    assert_eq!(run(&[], allowed, &|_| false).1, reinstall);
    assert!(run(&[], json!({}), &|_| false).1.is_empty());
    assert!(run(&[], json!({"skip_reinstall": true}), &|_| false).1.is_empty());
    let listed = json!({"skip_reinstall": true, "reinstall_list": ["app_1"]});
    assert_eq!(
        run(&[], listed, &|_| false).1,
        ["app_1:unlink", "app_1:delete", "app_1:create", "app_1:establish"]
    );
    let update = ["preupdate", "update"];
    assert_eq!(
        run(&update, json!({}), &|_| false).1,
        ["host_1:preupdate", "host_1:update"]
    );
    assert_eq!(run(&update, json!({"force_reinstall": true}), &|_| false).1, reinstall);
    let fails = |attempt: &str| attempt == "host_1:preupdate";
    let (outcome, attempts) = run(&update, json!({"reinstall_on_failure": true}), &fails);
    assert_eq!(
        (outcome, &attempts[1..]),
        (GraphOutcome::Succeeded, reinstall.map(str::to_owned).as_slice())
    );
    let (outcome, _) = run(&update, json!({"skip_reinstall": true}), &fails);
    let expected = "skip_reinstall prevents reinstalling them: host_1";
    assert!(matches!(outcome, GraphOutcome::Failed(reason) if reason.contains(expected)));
    let unchecked = json!({"skip_drift_check": true, "allow_reinstall": true});
    assert_eq!(run(&["check_drift"], unchecked, &|_| false).1, reinstall);
}

/// Updates an instance that has these operations and reads a changed input. Its drift check finds nothing.
fn update_input(
    operations: &[&'static str],
    failing: &[&str],
    is_runtime_only: bool,
    parameters: &Value,
) -> (GraphOutcome, Vec<String>) {
    let mut blueprint = blueprint(&["app"], &[]);
    blueprint.nodes.insert("app", [SCRIPTS.as_slice(), operations].concat());
    let changed: &[&str] = if is_runtime_only { &[] } else { &["app"] };
    let mut deployment = Deployment::new(blueprint.clone(), blueprint.clone(), changed);
    deployment.difference.with_changed_inputs.insert(instance("app"));
    let fails = |attempt: &str| failing.contains(&attempt.trim_start_matches("app_1:"));
    let outcome = deployment.run(parameters, &fails, ALL_PHASES).unwrap();
    assert_eq!(deployment.states(), all_started(&blueprint));
    (outcome, deployment.attempts)
}

fn subsets(items: &[&'static str]) -> Vec<Vec<&'static str>> {
    let mut subsets = vec![Vec::new()];
    for item in items {
        for mut subset in subsets.clone() {
            subset.push(*item);
            subsets.push(subset);
        }
    }
    subsets
}

#[test]
fn a_changed_input_is_applied_or_fails_the_update_and_no_failure_reinstalls_without_consent() {
    for operations in subsets(&["check_drift", "check_status", "heal", "update"]) {
        for failing in subsets(&operations) {
            for (is_runtime_only, has_consent) in [(false, false), (false, true), (true, false), (true, true)] {
                let parameters = json!({"reinstall_on_failure": has_consent});
                let (outcome, attempts) = update_input(&operations, &failing, is_runtime_only, &parameters);
                let case = format!("{operations:?} {failing:?} {is_runtime_only} {parameters}: {attempts:?}");
                let has_run = |operation: &str| attempts.contains(&format!("app_1:{operation}"));
                let is_updated = has_run("update") && !failing.contains(&"update");
                let is_healthy = !failing.contains(&"check_status");
                assert_eq!(
                    outcome == GraphOutcome::Succeeded,
                    (is_updated || has_run("create")) && is_healthy,
                    "{case}"
                );
                if operations.contains(&"update") && has_consent {
                    assert!(is_updated || has_run("create"), "{case}");
                } else if operations.contains(&"update") {
                    assert!(has_run("update") && !has_run("delete"), "{case}");
                }
            }
        }
    }
}

#[test]
fn an_input_that_no_operation_can_apply_needs_a_decision() {
    let run = |parameters: Value| update_input(&["check_drift"], &[], false, &parameters);
    let (outcome, attempts) = run(json!({}));
    assert!(matches!(outcome, GraphOutcome::Failed(reason) if reason.contains("would delete: app_1.")));
    assert_eq!(attempts, [""; 0]);
    for (parameters, last_attempt) in [
        (json!({"skip_reinstall": true}), "app_1:check_drift"),
        (json!({"force_reinstall": true}), "app_1:create"),
        (json!({"allow_reinstall": true}), "app_1:create"),
        (json!({"reinstall_list": ["app_1"]}), "app_1:create"),
    ] {
        let (outcome, attempts) = run(parameters);
        assert_eq!(outcome, GraphOutcome::Succeeded);
        assert_eq!(attempts.last().unwrap(), last_attempt);
    }
}

#[test]
fn a_drift_check_never_cancels_a_change_of_the_blueprint() {
    let mut blueprint = blueprint(&[], &[]);
    blueprint.nodes.insert("rule", vec!["create", "delete", "check_drift"]);
    let mut deployment = Deployment::new(blueprint.clone(), blueprint, &["rule"]);
    let outcome = deployment.run(&json!({"allow_reinstall": true}), &|_| false, ALL_PHASES);
    assert_eq!(outcome, Some(GraphOutcome::Succeeded));
    assert_eq!(
        deployment.attempts,
        ["rule_1:check_drift", "rule_1:delete", "rule_1:create"]
    );
}

#[test]
fn the_forecast_lists_a_labelled_instance_although_another_failure_would_end_the_update() {
    let operations: &[&str] = &["delete", "update"];
    let (nodes, instances) = rows(&[("cache", operations), ("db", operations)], &[]);
    let mut topology = decode_topology(&nodes, &instances);
    topology.disposable.insert("cache".into());
    let unchanged = blueprint(&["cache", "db"], &[]);
    let effects = Effects {
        difference: difference(&unchanged, &unchanged, &["cache", "db"]),
        ..Effects::default()
    };
    let forecast = Program::update(json!({})).forecast(&topology, &effects).unwrap();
    let possible = Vec::from_iter(forecast.possible.iter().map(|change| change.node.as_str()));
    assert_eq!(possible, ["cache"]);
}

#[test]
fn relationships_between_kept_instances_are_added_and_removed() {
    let old = blueprint(&["a", "b", "c"], &[("a", "b")]);
    let new = blueprint(&["a", "b", "c"], &[("a", "c")]);
    let mut deployment = Deployment::new(old.clone(), new.clone(), &[]);
    assert_eq!(
        deployment.run(&json!({}), &|_| false, ALL_PHASES),
        Some(GraphOutcome::Succeeded)
    );
    assert_eq!(deployment.attempts, ["a_1:unlink", "a_1:establish"]);
    let links = &row_of(&mut deployment.instances, "a_1")["relationships"];
    assert_eq!(
        links
            .as_array()
            .unwrap()
            .iter()
            .map(|link| &link["target_id"])
            .collect::<Vec<_>>(),
        ["c_1"]
    );
    // A failed establish is rolled back, and the removed relationship is restored.
    let attempts = std::cell::Cell::new(0);
    let first_fails = |attempt: &str| attempt == "a_1:establish" && attempts.replace(attempts.get() + 1) == 0;
    let mut deployment = Deployment::new(old, new, &[]);
    assert!(matches!(
        deployment.run(&json!({}), &first_fails, ALL_PHASES),
        Some(GraphOutcome::Failed(_))
    ));
    assert_eq!(
        deployment.attempts,
        ["a_1:unlink", "a_1:establish", "a_1:unlink", "a_1:establish"]
    );
}

#[test]
fn failed_update_is_rolled_back() {
    let (old, new) = old_and_new_blueprint();
    let mut deployment = Deployment::new(old.clone(), new, &["host"]);
    let fails = |attempt: &str| attempt == "cache_1:create";
    let allowed = json!({"allow_reinstall": true});
    let Some(GraphOutcome::Failed(reason)) = deployment.run(&allowed, &fails, ALL_PHASES) else {
        panic!("the workflow must fail")
    };
    assert!(
        reason.contains("cache_1:cloudify.interfaces.lifecycle.create") && reason.contains("rolled back"),
        "{reason}"
    );
    assert_eq!(deployment.states(), all_started(&old));
    let program = Program::update(json!({}));
    let completed: Vec<Phase> = vec![deployment.stored_phases["StartUpdate"].clone()];
    assert!(
        !program.rolls_back_on_cancel(&[])
            && program.rolls_back_on_cancel(&completed)
            && !program.is_rolling_back(&completed)
    );
}

impl Deployment {
    /// Returns the program of an update that has ended, and its phases in order.
    fn replay(&self, parameters: &Value) -> (Program, Vec<Phase>) {
        let program = Program::update(parameters.clone());
        let mut completed = Vec::new();
        loop {
            let name = match program.next(&completed) {
                NextAction::End(_) => return (program, completed),
                NextAction::Effect(effect) => format!("{effect:?}"),
                NextAction::Graph(name) => name,
            };
            completed.push(self.stored_phases[&name].clone());
        }
    }

    /// Runs an update that succeeds, and returns its list of unapplied changes.
    fn unapplied(&mut self, parameters: &Value, fail: &dyn Fn(&str) -> bool) -> String {
        assert_eq!(self.run(parameters, fail, ALL_PHASES), Some(GraphOutcome::Succeeded));
        let (program, completed) = self.replay(parameters);
        let topology = decode_topology(&self.nodes, &self.instances);
        program.unapplied_changes(&completed, &topology).unwrap_or_default()
    }
}

/// Returns an unchanged deployment in which only `module` has an update operation. Both nodes have a drift check.
fn module_and_fixed() -> Deployment {
    let mut blueprint = blueprint(&[], &[]);
    blueprint.nodes.insert("fixed", vec!["create", "delete", "check_drift"]);
    blueprint
        .nodes
        .insert("module", vec!["create", "delete", "check_drift", "update"]);
    Deployment::new(blueprint.clone(), blueprint, &[])
}

#[test]
fn a_changed_file_or_a_failed_drift_check_runs_update_operations_and_never_a_reinstall() {
    for parameters in [
        json!({}),
        json!({"force_reinstall": true}),
        json!({"allow_reinstall": true}),
    ] {
        for has_new_file in [true, false] {
            let mut deployment = module_and_fixed();
            for node in ["fixed", "module"].into_iter().filter(|_| has_new_file) {
                let files = BTreeSet::from(["main.tf".to_owned()]);
                deployment.difference.changed_files.insert(node.into(), files);
            }
            let fails = |attempt: &str| !has_new_file && attempt.ends_with("check_drift");
            let unapplied = deployment.unapplied(&parameters, &fails);
            assert_eq!(deployment.attempts[2..], ["module_1:update"]);
            assert!(
                unapplied.contains("`-r fixed_1`") && !unapplied.contains("module"),
                "{unapplied}"
            );
        }
    }
    let mut unchanged = module_and_fixed();
    assert_eq!(unchanged.unapplied(&json!({}), &|_| false), "");
    assert_eq!(unchanged.attempts[2..], [""; 0]);
}

#[test]
fn an_update_lists_withheld_reinstalls_and_instances_that_are_not_installed() {
    let mut deployment = module_and_fixed();
    row_of(&mut deployment.instances, "module_1")["state"] = json!("creating");
    deployment.unapplied(&json!({}), &|_| false);
    let drift = json!({"configuration_drift": {"ok": true, "result": true}});
    row_of(&mut deployment.instances, "fixed_1")["system_properties"] = drift;
    let unapplied = deployment.unapplied(&json!({}), &|_| false);
    let lines = Vec::from_iter(unapplied.lines());
    assert_eq!(lines.len(), 3, "{unapplied}");
    assert!(lines[1].contains("not installed: module_1."), "{unapplied}");
    assert!(
        lines[2].contains("without consent: fixed_1.") && lines[2].contains("`-r fixed_1`"),
        "{unapplied}"
    );
}

/// Runs an update in which these operations always fail. Returns its error, and each instance that the rollback has not
/// restored, with the targets of its missing relationships.
fn failed_rollback(mut deployment: Deployment, failing: &[&str]) -> (String, Vec<String>) {
    let parameters = json!({});
    let outcome = deployment.run(&parameters, &|attempt| failing.contains(&attempt), ALL_PHASES);
    let Some(GraphOutcome::Failed(error)) = outcome else {
        panic!("the update must fail")
    };
    let (program, completed) = deployment.replay(&parameters);
    let result = program.rollback_result(&completed, &decode_topology(&deployment.nodes, &deployment.instances));
    let mut unrestored = Vec::new();
    for (id, links) in result.unrestored {
        let targets: String = links.iter().map(|link| format!(" to {}", link.target)).collect();
        unrestored.push(id + &targets);
    }
    (error, unrestored)
}

#[test]
fn every_failed_phase_of_a_rollback_names_its_instances() {
    let (old, new) = old_and_new_blueprint();
    let replacing = || Deployment::new(old.clone(), new.clone(), &[]);
    assert_eq!(failed_rollback(replacing(), &["cache_1:create"]).1, [""; 0]);
    let (error, unrestored) = failed_rollback(replacing(), &["cache_1:create", "cache_1:delete"]);
    assert!(
        error.contains("resources may be left") && unrestored.is_empty(),
        "{error}"
    );
    let (_, unrestored) = failed_rollback(replacing(), &["cache_1:create", "old_1:create"]);
    assert_eq!(unrestored, ["app_1 to old_1", "old_1"]);

    let linked = |related: &[(&'static str, &'static str)]| blueprint(&["a", "b", "c"], related);
    let relinking = Deployment::new(linked(&[("a", "b")]), linked(&[("a", "c")]), &[]);
    assert_eq!(failed_rollback(relinking, &["a_1:establish"]).1, ["a_1 to b_1"]);
    let linking = Deployment::new(linked(&[]), linked(&[("a", "c")]), &[]);
    assert_eq!(failed_rollback(linking, &["a_1:establish", "a_1:unlink"]).1, ["a_1"]);

    let mut updating = module_and_fixed();
    updating.difference.changed.insert(instance("module"));
    let (error, unrestored) = failed_rollback(updating, &["module_1:update"]);
    assert_eq!(unrestored, ["module_1"]);
    assert_eq!(error.matches("lifecycle.update): E: no").count(), 2, "{error}");
}

#[test]
fn an_engine_that_takes_over_knows_the_cause_of_an_ignored_failure() {
    let mut deployment = module_and_fixed();
    deployment.difference.changed.insert(instance("module"));
    deployment.unapplied(&json!({}), &|_| false);
    let (program, mut completed) = deployment.replay(&json!({}));
    completed.truncate(completed.iter().position(|phase| phase.name == "update").unwrap());
    let topology = decode_topology(&deployment.nodes, &deployment.instances);
    let mut graph = program.graph(&completed, &topology, &mut Ids(0)).unwrap();
    graph.tasks[0].state = conclave_types::OperationState::Failed;
    graph.tasks[0].failure = Some("the stored error".into());
    let engine = conclave_workflow::Engine::new(graph, crate::support::settings());
    assert_eq!(engine.ignored_causes()["module_1"], "the stored error");
}

fn blueprints() -> impl Strategy<Value = Blueprint> {
    const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
    (
        proptest::collection::vec(any::<bool>(), 5),
        proptest::collection::vec(any::<bool>(), 10),
    )
        .prop_map(|(is_present, links)| {
            let names: Vec<&'static str> = NAMES
                .into_iter()
                .zip(is_present)
                .filter_map(|(name, is_present)| is_present.then_some(name))
                .collect();
            let pairs = NAMES
                .iter()
                .enumerate()
                .flat_map(|(at, source)| NAMES[..at].iter().map(move |target| (*source, *target)));
            let related: Vec<_> = pairs
                .zip(links)
                .filter_map(|(pair, is_present)| is_present.then_some(pair))
                .collect();
            let related: Vec<_> = related
                .into_iter()
                .filter(|(a, b)| names.contains(a) && names.contains(b))
                .collect();
            blueprint(&names, &related)
        })
}

const OPTIONAL_OPERATIONS: [&str; 4] = ["check_drift", "check_status", "heal", "update"];
const OPTIONS: [&str; 8] = [
    "allow_reinstall",
    "skip_reinstall",
    "force_reinstall",
    "skip_drift_check",
    "skip_heal",
    "install_first",
    "reinstall_on_failure",
    "ignore_failure",
];

proptest! {
    /// Without failures, the workflow does exactly what the forecast calls certain. With any failing checks and
    /// repairs, it deletes only what the forecast lists.
    #[test]
    fn the_forecast_is_the_plan_that_runs(
        old in blueprints(),
        mut new in blueprints(),
        operations in proptest::collection::vec(proptest::sample::subsequence(&OPTIONAL_OPERATIONS, 0..=4), 5),
        changes in proptest::collection::vec((any::<bool>(), proptest::bool::weighted(0.2)), 5),
        options in proptest::sample::subsequence(&OPTIONS, 0..3),
        failing in proptest::collection::vec(any::<bool>(), 0..20),
    ) {
        for (own, further) in new.nodes.values_mut().zip(operations) {
            own.extend(further);
        }
        let mut deployment = Deployment::new(old.clone(), new.clone(), &[]);
        let kept = old.nodes.keys().filter(|name| new.nodes.contains_key(*name));
        for (name, (is_changed, reads_input)) in kept.zip(changes) {
            deployment.difference.changed.extend(is_changed.then(|| instance(name)));
            deployment.difference.with_changed_inputs.extend(reads_input.then(|| instance(name)));
        }
        let parameters: Value = OPTIONS.iter().map(|name| (*name, options.contains(name))).collect();
        let Ok(forecast) = deployment.forecast(&parameters) else {
            return Ok(());
        };
        let failures = std::cell::RefCell::new(failing.iter());
        let fails = |attempt: &str| {
            let is_optional = OPTIONAL_OPERATIONS.iter().any(|name| attempt.ends_with(name));
            is_optional && failures.borrow_mut().next() == Some(&true)
        };
        let outcome = deployment.run(&parameters, &fails, ALL_PHASES).unwrap();
        let certain = |actions: &[Action]| -> BTreeSet<String> {
            let matching = forecast.certain.iter().filter(|change| actions.contains(&change.action));
            matching.map(|change| change.instance.clone()).collect()
        };
        let mut deletable = certain(&[Action::Delete, Action::Reinstall]);
        if !failing.contains(&true) {
            prop_assert_eq!(&outcome, &GraphOutcome::Succeeded);
            prop_assert_eq!(&deployment.instances_with("delete"), &deletable);
            prop_assert_eq!(deployment.instances_with("create"), certain(&[Action::Create, Action::Reinstall]));
            prop_assert_eq!(deployment.instances_with("update"), certain(&[Action::Update]));
        }
        deletable.extend(forecast.possible.iter().map(|change| change.instance.clone()));
        // A rollback deletes what the update has added.
        deletable.extend(certain(&[Action::Create]));
        prop_assert!(deployment.instances_with("delete").is_subset(&deletable), "{:?}", deployment.attempts);
    }

    /// With at most one failure and any changes of owner, the deployment ends up either fully updated or fully
    /// restored.
    #[test]
    fn update_is_fully_applied_or_fully_rolled_back(
        old in blueprints(),
        new in blueprints(),
        changed in 0usize..5,
        failing in 0usize..40,
        deaths in proptest::collection::vec(0usize..6, 0..4),
        install_first in any::<bool>(),
    ) {
        let both: Vec<&str> = old.nodes.keys().filter(|name| new.nodes.contains_key(*name)).copied().collect();
        let changed: Vec<&str> = both.get(changed).copied().into_iter().collect();
        let parameters = json!({"install_first": install_first, "allow_reinstall": true});
        let count = std::cell::Cell::new(0);
        let fail = |_: &str| count.replace(count.get() + 1) == failing;
        let mut deployment = Deployment::new(old.clone(), new.clone(), &changed);
        let mut outcome = None;
        for phases in deaths {
            outcome = outcome.or_else(|| deployment.run(&parameters, &fail, phases));
        }
        let outcome = outcome.or_else(|| deployment.run(&parameters, &fail, ALL_PHASES)).unwrap();
        let is_done = outcome == GraphOutcome::Succeeded;
        prop_assert!(is_done || count.get() > failing);
        let expected = if is_done { &new } else { &old };
        prop_assert_eq!(deployment.states(), all_started(expected));
        let (_, rows) = expected.rows();
        for row in rows {
            let id = row["id"].as_str().unwrap();
            let links = |row: &Value| {
                let links = row["relationships"].as_array().unwrap().iter();
                links.map(|link| link["target_id"].as_str().unwrap().to_owned()).collect::<BTreeSet<_>>()
            };
            prop_assert_eq!(links(row_of(&mut deployment.instances, id)), links(&row));
        }
    }
}

//! No built-in workflow deletes an instance without consent (docs/applications/workflows.md#what-deletes-my-resources).
//!
//! This file states the rule again in terms of the request and the operations that ran. It must not use the crate's
//! `Consent`, so that a mistake in the planner cannot also be a mistake in the test.

use std::cell::RefCell;
use std::collections::BTreeSet;

use conclave_workflow::{Action, Forecast, GraphOutcome};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseResult, TestRng, TestRunner};

use crate::support::executor::{Attempt, Execution};
use crate::support::scenario::{Behaviour, Edit, Node, REPAIR_OPERATIONS, Scenario, scenarios};

const CASES: u32 = 1200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Ground {
    /// The execution undoes its own install.
    OwnWork,
    Removal,
    ScalingIn,
    DroppedNode,
    NamedInstance,
    NamedContainer,
    Forced,
    Allowed,
    AllowedOnFailure,
    LabelledNode,
    LabelledAll,
}

/// The situations that the generated scenarios must reach for the properties to mean anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Situation {
    /// A `delete` ran in this workflow on this ground alone.
    Deleted(&'static str, Ground),
    RefusedUpdate,
    /// An update failed instead of reinstalling an instance whose `update` operation had failed.
    KeptAfterFailedUpdate,
    KeptDespiteDrift,
    RefusedHeal,
    KeptAfterUnknownCheck,
    NotCreatedAfterFailedDelete,
    CreatedOnNewHost,
    Resumed,
}

const REQUIRED: [Situation; 29] = {
    use Ground::*;
    use Situation::*;
    [
        Deleted("install", OwnWork),
        Deleted("update", OwnWork),
        Deleted("scale", OwnWork),
        Deleted("uninstall", Removal),
        Deleted("reinstall", Removal),
        Deleted("rollback", Removal),
        Deleted("execute_operation", Removal),
        Deleted("scale", ScalingIn),
        Deleted("update", DroppedNode),
        Deleted("heal", NamedInstance),
        Deleted("heal", NamedContainer),
        Deleted("heal", Forced),
        Deleted("heal", Allowed),
        Deleted("heal", LabelledNode),
        Deleted("heal", LabelledAll),
        Deleted("update", NamedInstance),
        Deleted("update", NamedContainer),
        Deleted("update", Forced),
        Deleted("update", Allowed),
        Deleted("update", AllowedOnFailure),
        Deleted("update", LabelledNode),
        RefusedUpdate,
        KeptAfterFailedUpdate,
        KeptDespiteDrift,
        RefusedHeal,
        KeptAfterUnknownCheck,
        NotCreatedAfterFailedDelete,
        CreatedOnNewHost,
        Resumed,
    ]
};

fn results_of<'a>(attempts: &'a [Attempt], node: &Node, operation: &'a str) -> impl Iterator<Item = Behaviour> + 'a {
    let instance = node.instance();
    let own = attempts.iter().filter(move |attempt| attempt.instance == instance);
    own.filter(move |attempt| attempt.operation == operation)
        .map(|attempt| attempt.result)
}

fn has_run(attempts: &[Attempt], node: &Node, operation: &str) -> bool {
    results_of(attempts, node, operation).next().is_some()
}

/// Returns whether the operation's own code has reported a failure.
fn has_failed(attempts: &[Attempt], node: &Node, operation: &str) -> bool {
    results_of(attempts, node, operation).any(|result| result == Behaviour::Fails)
}

fn is_selected(scenario: &Scenario, node: &Node) -> bool {
    let matches = |filter: &str, id: &str| scenario.parameters[filter][0].as_str().is_none_or(|named| named == id);
    matches("node_ids", node.name) && matches("node_instance_ids", &node.instance())
}

fn is_named(scenario: &Scenario, node: &Node) -> bool {
    let parameters = &scenario.parameters;
    parameters["node_instance_id"] == node.instance() || parameters["reinstall_list"][0] == node.instance()
}

/// The rule. Returns every ground on which a workflow may delete an instance after the `earlier` operations.
fn grounds(scenario: &Scenario, node: &Node, earlier: &[Attempt]) -> Vec<Ground> {
    let workflow = scenario.workflow;
    let repairs = ["heal", "update"].contains(&workflow);
    let may_reinstall = repairs && !(workflow == "heal" && scenario.parameters["allow_reinstall"] == false);
    let installs = ["install", "reinstall", "scale", "heal", "update"].contains(&workflow);
    let runs_delete = scenario.parameters["operation"] == "cloudify.interfaces.lifecycle.delete";
    let removes = ["uninstall", "reinstall", "rollback"].contains(&workflow);
    let removes = removes || workflow == "execute_operation" && runs_delete;
    let was_created_here = has_run(earlier, node, "create") || !node.is_installed();
    let was_deleted_here = results_of(earlier, node, "delete").any(|result| result == Behaviour::Succeeds);
    let is_scaled_in = scenario.scaled_instances().contains(&node.instance()) && !scenario.scales_out();
    let is_in_named = (scenario.with_containers(node).skip(1)).any(|outer| is_named(scenario, outer));
    let is_forced = scenario.is_on("force_reinstall") && scenario.parameters["node_instance_id"].is_null();
    let is_broken = |outer: &Node| {
        let operations = ["check_status", "heal", "update"];
        operations.iter().any(|name| has_failed(earlier, outer, name))
    };
    let is_allowed_on_failure = scenario.is_on("reinstall_on_failure") && scenario.with_containers(node).any(is_broken);
    let grounds = [
        (Ground::OwnWork, installs && (was_created_here || was_deleted_here)),
        (Ground::Removal, removes && is_selected(scenario, node)),
        (Ground::ScalingIn, is_scaled_in),
        (Ground::DroppedNode, node.edit == Edit::Dropped),
        (Ground::NamedInstance, may_reinstall && is_named(scenario, node)),
        (Ground::NamedContainer, may_reinstall && is_in_named),
        (Ground::Forced, may_reinstall && is_forced),
        (Ground::Allowed, may_reinstall && scenario.is_on("allow_reinstall")),
        (Ground::AllowedOnFailure, is_allowed_on_failure),
        (
            Ground::LabelledNode,
            may_reinstall && scenario.label.contains(&node.name),
        ),
        (Ground::LabelledAll, may_reinstall && scenario.label.contains(&"all")),
    ];
    let applicable = grounds.into_iter().filter(|(_, applies)| *applies);
    applicable.map(|(ground, _)| ground).collect()
}

/// Returns the instances that a reinstall of `root` would delete although the request does not consent to that.
fn lacking_consent<'s>(scenario: &'s Scenario, root: &'s Node) -> Vec<&'s Node> {
    let mut lacking = Vec::from_iter(scenario.with_contents(root.name));
    lacking.retain(|node| node.has("delete") && node.is_installed() && grounds(scenario, node, &[]).is_empty());
    lacking
}

/// Returns whether only a reinstall can apply an update's change to an instance.
fn needs_reinstall(scenario: &Scenario, node: &Node) -> bool {
    let is_changed = [Edit::Property, Edit::Input].contains(&node.edit) && node.state == "started";
    is_changed && !node.has("update") && !scenario.is_on("skip_reinstall")
}

/// Returns whether a heal has found an instance unhealthy, and could not repair it in place.
fn is_beyond_healing(scenario: &Scenario, node: &Node, attempts: &[Attempt]) -> bool {
    let is_presumed_unhealthy = is_named(scenario, node) && !has_run(attempts, node, "check_status");
    let is_unhealthy = has_failed(attempts, node, "check_status") || is_presumed_unhealthy;
    is_unhealthy && !node.has("heal") || has_failed(attempts, node, "heal")
}

/// One finished execution, and the situations that it has reached.
struct Evidence<'e> {
    scenario: &'e Scenario,
    execution: Execution<'e>,
    forecast: Result<Forecast, String>,
    outcome: GraphOutcome,
    reached: BTreeSet<Situation>,
}

impl<'e> Evidence<'e> {
    /// Runs the workflow even if its forecast refuses it, as happens if the label is removed while an update waits.
    fn collect(scenario: &'e Scenario) -> Self {
        let mut execution = Execution::new(scenario);
        let forecast = execution.forecast().map_err(|refusal| refusal.to_string());
        let mut outcome = execution.run();
        let mut reached = BTreeSet::new();
        // The resume of a rolled-back update or scaling starts from the beginning, like a new execution.
        let can_resume = !["update", "scale"].contains(&scenario.workflow);
        if scenario.is_resumed && can_resume && outcome != GraphOutcome::Succeeded {
            execution.resume();
            outcome = execution.run();
            reached.insert(Situation::Resumed);
        }
        Self {
            scenario,
            execution,
            forecast,
            outcome,
            reached,
        }
    }

    fn error(&self) -> &str {
        match &self.outcome {
            GraphOutcome::Succeeded => "",
            GraphOutcome::Failed(reason) => reason,
        }
    }

    fn was_deleted(&self, node: &Node) -> bool {
        has_run(&self.execution.attempts, node, "delete")
    }

    /// Returns whether everything was installed, and no install or uninstall could fail.
    fn is_sound(&self) -> bool {
        self.scenario.nodes.iter().all(|node| {
            let mut operations = node.operations.iter();
            let works = operations.all(|(name, own)| REPAIR_OPERATIONS.contains(name) || *own == Behaviour::Succeeds);
            works && (node.state == "started" || node.edit == Edit::Added)
        })
    }

    fn each_delete_had_consent_and_was_forecast(&mut self) -> TestCaseResult {
        let attempts = &self.execution.attempts;
        for (at, attempt) in attempts.iter().enumerate() {
            if attempt.operation != "delete" {
                continue;
            }
            let node = self.scenario.node_of(&attempt.instance);
            let grounds = grounds(self.scenario, node, &attempts[..at]);
            prop_assert!(!grounds.is_empty(), "{} was deleted without consent", node.name);
            if let [only] = grounds[..] {
                self.reached.insert(Situation::Deleted(self.scenario.workflow, only));
            }
            if node.is_installed() && !grounds.contains(&Ground::OwnWork) && !self.is_refused_update() {
                prop_assert!(self.forecasts_deletion_of(node), "the forecast omits {}", node.name);
            }
        }
        // The planner keeps to the rule itself, so the executor never has to stop a workflow halfway.
        prop_assert_eq!(&self.execution.aborts, &Vec::<String>::new());
        Ok(())
    }

    fn forecasts_deletion_of(&self, node: &Node) -> bool {
        let forecast = self.forecast.iter();
        let mut changes = forecast.flat_map(|forecast| forecast.certain.iter().chain(&forecast.possible));
        changes.any(|change| change.node == node.name && matches!(change.action, Action::Delete | Action::Reinstall))
    }

    fn is_refused_update(&self) -> bool {
        self.scenario.workflow == "update" && self.forecast.is_err()
    }

    /// The manager asks the forecast before it creates an update's execution, so this refusal precedes every operation.
    fn an_update_is_refused_exactly_if_it_lacks_consent(&mut self) -> TestCaseResult {
        let scenario = self.scenario;
        let roots = scenario.nodes.iter().filter(|node| needs_reinstall(scenario, node));
        let lacking = Vec::from_iter(roots.flat_map(|root| lacking_consent(scenario, root)));
        let refusal = self.forecast.as_ref().err().map_or("", String::as_str);
        let listed = refusal.split_once("It would delete: ").map(|(_, rest)| rest);
        prop_assert_eq!(listed.is_some(), !lacking.is_empty(), "{}", refusal);
        for node in lacking.iter().filter(|node| node.state == "started") {
            let (list, _) = listed.unwrap().split_once('.').unwrap();
            prop_assert!(list.contains(&node.instance()), "{}", refusal);
            self.reached.insert(Situation::RefusedUpdate);
        }
        Ok(())
    }

    fn a_request_with_consent_is_carried_out(&self) -> TestCaseResult {
        if !self.is_sound() || self.is_refused_update() {
            return Ok(());
        }
        let scenario = self.scenario;
        let attempts = &self.execution.attempts;
        let is_forced = scenario.is_on("force_reinstall");
        let is_due = |root: &Node| match scenario.workflow {
            "heal" if scenario.parameters["allow_reinstall"] == false => false,
            "heal" if is_forced => scenario.parameters["node_instance_id"].is_null() || is_named(scenario, root),
            "heal" => is_beyond_healing(scenario, root, attempts) && lacking_consent(scenario, root).is_empty(),
            "update" => is_named(scenario, root) || needs_reinstall(scenario, root),
            _ => false,
        };
        // An update ends early if another instance cannot be healed or updated, or fails its check afterwards.
        let has_failed_repair = |attempt: &Attempt| {
            ["heal", "update"].contains(&attempt.operation.as_str()) && attempt.result != Behaviour::Succeeds
        };
        if scenario.workflow == "update" && self.outcome != GraphOutcome::Succeeded {
            let has_failed_check =
                |attempt: &Attempt| attempt.operation == "check_status" && attempt.result != Behaviour::Succeeds;
            let is_stopped = self.error().contains("status check") && attempts.iter().any(has_failed_check);
            prop_assert!(is_stopped || attempts.iter().any(has_failed_repair), "{}", self.error());
            return Ok(());
        }
        for node in scenario.nodes.iter().filter(|node| node.has("delete")) {
            let grounds = grounds(scenario, node, &[]);
            let must_be_deleted = match (scenario.workflow, node.edit) {
                ("rollback", _) => scenario.is_on("full_rollback") && grounds.contains(&Ground::Removal),
                (_, Edit::Added) => false,
                (_, Edit::Dropped) => !scenario.is_on("skip_uninstall"),
                ("heal" | "update", _) => scenario.with_containers(node).any(&is_due),
                _ => grounds.contains(&Ground::Removal) || grounds.contains(&Ground::ScalingIn),
            };
            prop_assert!(!must_be_deleted || self.was_deleted(node), "{} was kept", node.name);
        }
        Ok(())
    }

    fn success_means_that_everything_is_repaired(&self) -> TestCaseResult {
        if self.outcome != GraphOutcome::Succeeded || !["heal", "reinstall"].contains(&self.scenario.workflow) {
            return Ok(());
        }
        for node in &self.scenario.nodes {
            let instance = node.instance();
            if self.execution.uninstalled.contains(&instance) {
                prop_assert_eq!(self.execution.state_of(&instance), Some("started"), "{}", instance);
            } else if self.scenario.workflow == "heal" && node.is_installed() {
                let is_broken = is_beyond_healing(self.scenario, node, &self.execution.attempts);
                prop_assert!(!is_broken, "{} is still unhealthy", instance);
            }
        }
        Ok(())
    }

    /// A dead host fails the `delete` of its contents, so their failure is ignored if they disappear with the host.
    fn disappeared_with_its_host(&self, node: &Node) -> bool {
        let host = self.scenario.host_of(node).filter(|host| host.name != node.name);
        let is_gone = |host: &&Node| !host.is_installed() || self.execution.uninstalled.contains(&host.instance());
        let host = host.filter(is_gone);
        host.is_some_and(|host| node.uses_agent || host.has("delete"))
    }

    fn no_create_follows_a_failed_delete(&mut self) -> TestCaseResult {
        for node in &self.scenario.nodes {
            let mut may_still_exist = node.state == "deleting" && node.has("delete");
            let attempts = self.execution.attempts.iter();
            for attempt in attempts.filter(|attempt| attempt.instance == node.instance()) {
                match attempt.operation.as_str() {
                    "delete" => may_still_exist = attempt.result != Behaviour::Succeeds,
                    "create" if may_still_exist => {
                        prop_assert!(self.disappeared_with_its_host(node), "{} was created twice", node.name);
                        self.reached.insert(Situation::CreatedOnNewHost);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// A check that could not run is no reason for a reinstall, however much consent the request gives.
    fn a_heal_deletes_only_what_it_found_unhealthy(&mut self) -> TestCaseResult {
        let scenario = self.scenario;
        if scenario.workflow != "heal" || scenario.is_on("force_reinstall") {
            return Ok(());
        }
        let attempts = &self.execution.attempts;
        for node in &scenario.nodes {
            let has_reason = (scenario.with_containers(node)).any(|outer| is_beyond_healing(scenario, outer, attempts));
            prop_assert!(has_reason || !self.was_deleted(node), "{} was not unhealthy", node.name);
            let could_not_run = results_of(attempts, node, "check_status").any(|own| own == Behaviour::CannotRun);
            if could_not_run && !has_reason && node.has("delete") && scenario.is_on("allow_reinstall") {
                self.reached.insert(Situation::KeptAfterUnknownCheck);
            }
        }
        Ok(())
    }

    fn note_refusals(&mut self) {
        let is_kept_despite_drift = |node: &Node| {
            let has_drifted = node.has_drift && node.operations.get("check_drift") == Some(&Behaviour::Succeeds);
            let was_checked =
                self.scenario.workflow == "update" && has_run(&self.execution.attempts, node, "check_drift");
            has_drifted && was_checked && node.has("delete") && !node.has("update") && !self.was_deleted(node)
        };
        let error = self.error();
        let situations = [
            (Situation::RefusedHeal, error.contains("without consent")),
            (Situation::KeptAfterFailedUpdate, error.contains("--reinstall-list")),
            (
                Situation::NotCreatedAfterFailedDelete,
                error.contains("not created again"),
            ),
            (
                Situation::KeptDespiteDrift,
                self.scenario.nodes.iter().any(is_kept_despite_drift),
            ),
        ];
        let reached = situations.into_iter().filter(|(_, is_reached)| *is_reached);
        self.reached.extend(reached.map(|(situation, _)| situation));
    }

    fn check(&mut self) -> TestCaseResult {
        self.each_delete_had_consent_and_was_forecast()?;
        self.an_update_is_refused_exactly_if_it_lacks_consent()?;
        self.a_request_with_consent_is_carried_out()?;
        self.success_means_that_everything_is_repaired()?;
        self.no_create_follows_a_failed_delete()?;
        self.a_heal_deletes_only_what_it_found_unhealthy()?;
        self.note_refusals();
        Ok(())
    }
}

/// The seed is fixed, so that every run reaches the same situations. `PROPTEST_CASES` continues with more cases.
#[test]
fn built_in_workflows_delete_only_with_consent() {
    let config = Config {
        cases: CASES.max(Config::default().cases),
        failure_persistence: None,
        ..Config::default()
    };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let reached = RefCell::new(BTreeSet::new());
    let result = runner.run(&scenarios(), |scenario| {
        let mut evidence = Evidence::collect(&scenario);
        evidence.check().map_err(|violation| {
            let attempts = &evidence.execution.attempts;
            TestCaseError::fail(format!("{violation}\n{:?}\n{attempts:?}", evidence.outcome))
        })?;
        reached.borrow_mut().append(&mut evidence.reached);
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
    let mut missing = REQUIRED.to_vec();
    missing.retain(|situation| !reached.borrow().contains(situation));
    assert!(missing.is_empty(), "no scenario reached {missing:?}");
}

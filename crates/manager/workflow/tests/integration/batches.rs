//! Tests updates that change a few instances at a time.

use conclave_workflow::{Action, GraphOutcome, UpdateBatch};
use proptest::prelude::*;
use serde_json::json;

use crate::support::row_of;
use crate::support::scaled_deployment::{CONNECTED_TO, CONTAINED_IN, Fails, ScaledDeployment};

const CHECK_STATUS: &str = "cloudify.interfaces.validation.check_status";
const UPDATABLE: &[&str] = &["update", "check_status"];
const REPLACEABLE: &[&str] = &["create", "delete", "check_status"];
const LINKING: &[&str] = &["establish", "unlink"];
const NO_FAILURE: Fails<'_> = &|_, _| false;

/// Returns an update that changes the node `web`. It omits the checks that precede update operations.
fn web(count: usize, operations: &[&str]) -> ScaledDeployment {
    let deployment = ScaledDeployment::default().node("web", count, operations);
    deployment.changing(&["web"]).with("skip_heal").with("allow_reinstall")
}

fn succeed(deployment: &mut ScaledDeployment, fails: Fails<'_>) -> String {
    let outcome = deployment.run(fails, usize::MAX);
    assert_eq!(outcome, Some(GraphOutcome::Succeeded), "{:?}", deployment.attempts);
    deployment.attempts.join(" ").replace("check_status", "check")
}

/// Returns the error and the attempts of an update that must fail.
fn fail(deployment: &mut ScaledDeployment, fails: Fails<'_>) -> (String, String) {
    let Some(GraphOutcome::Failed(error)) = deployment.run(fails, usize::MAX) else {
        panic!("the update must fail: {:?}", deployment.attempts)
    };
    (error, deployment.attempts.join(" ").replace("check_status", "check"))
}

/// Returns the expected attempts of several batches. `#` stands for each batch's number.
fn repeated(batch: &str, numbers: impl IntoIterator<Item = usize>) -> String {
    let batches = numbers
        .into_iter()
        .map(|number| batch.replace('#', &number.to_string()));
    Vec::from_iter(batches).join(" ")
}

fn count(attempts: &[String], wanted: &str) -> usize {
    attempts.iter().filter(|attempt| *attempt == wanted).count()
}

fn failing_once(failing: &'static str) -> impl Fn(&str, &[String]) -> bool {
    move |attempt, earlier| attempt == failing && count(earlier, failing) == 0
}

fn unrestored(deployment: &ScaledDeployment) -> Vec<String> {
    let result = deployment
        .program()
        .rollback_result(&deployment.completed, &deployment.topology());
    result.unrestored.into_keys().collect()
}

fn failed_status() -> serde_json::Value {
    json!({"status": {"ok": false, "task": "script_runner.tasks.run"}})
}

#[test]
fn the_label_is_a_count_or_a_percentage() {
    assert_eq!("2".parse(), Ok(UpdateBatch::Count(2)));
    assert_eq!("100%".parse(), Ok(UpdateBatch::Percent(100)));
    for bad in ["", "0", "0%", "101%", "-1", "1.5", "half", "%", "2 "] {
        let error = bad.parse::<UpdateBatch>().unwrap_err().to_string();
        assert!(error.contains("csys-update-batch") && error.contains(&format!("`{bad}`")));
    }
    let mut deployment = web(4, UPDATABLE);
    deployment.label = vec!["half"];
    let (error, attempts) = fail(&mut deployment, NO_FAILURE);
    assert!(error.contains("`half`") && !error.contains("failed too"), "{error}");
    assert_eq!(attempts, "");
}

#[test]
fn a_batch_has_a_quarter_of_the_instances_unless_the_label_says_otherwise() {
    let cases: [(usize, &[&str], &[usize]); 7] = [
        (1, &[], &[1]),
        (3, &[], &[1, 1, 1]),
        (9, &[], &[2, 2, 2, 2, 1]),
        (5, &["2"], &[2, 2, 1]),
        (5, &["9"], &[5]),
        (6, &["50%"], &[3, 3]),
        (4, &["100%", "3"], &[3, 1]),
    ];
    for (total, label, expected) in cases {
        let mut deployment = web(total, UPDATABLE);
        deployment.label = label.to_vec();
        succeed(&mut deployment, NO_FAILURE);
        let is_update = |attempt: &String| attempt.ends_with(":update");
        let runs = deployment
            .attempts
            .chunk_by(|one, next| is_update(one) == is_update(next));
        let updates_and_checks = Vec::from_iter(expected.iter().flat_map(|size| [*size, *size]));
        assert_eq!(Vec::from_iter(runs.map(<[String]>::len)), updates_and_checks);
    }
    let mut all_at_once = web(4, UPDATABLE);
    all_at_once.label = vec!["100%"];
    assert_eq!(succeed(&mut all_at_once, NO_FAILURE), repeated("web_#:update", 1..=4));
}

#[test]
fn a_node_without_a_check_waits_for_its_operations() {
    let attempts = succeed(&mut web(4, &["update", "postupdate"]), NO_FAILURE);
    assert_eq!(attempts, repeated("web_#:update web_#:postupdate", 1..=4));
}

#[test]
fn a_failure_stops_the_rest_and_the_rollback_leaves_them_alone() {
    let mut deployment = web(4, UPDATABLE);
    let (error, attempts) = fail(&mut deployment, &failing_once("web_2:check_status"));
    let forward = repeated("web_#:update web_#:check", 1..=2);
    let rollback = "web_2:update web_1:update web_1:check web_2:check";
    assert_eq!(attempts, format!("{forward} {rollback}"));
    assert!(
        error.contains("stopped: web_2\n") && error.contains("the last line"),
        "{error}"
    );
    assert_eq!(unrestored(&deployment), [""; 0]);
    let status = &row_of(&mut deployment.instances, "web_2")["system_properties"]["status"];
    assert_eq!(status["ok"], true);

    let (error, attempts) = fail(&mut web(4, UPDATABLE), &failing_once("web_2:update"));
    let rollback = "web_1:update web_2:update web_1:check web_2:check";
    assert_eq!(attempts, format!("web_1:update web_1:check web_2:update {rollback}"));
    assert!(error.contains("the last line"), "{error}");
}

#[test]
fn a_check_gives_a_slow_service_three_retries() {
    for (failures, passes) in [(3, true), (4, false)] {
        let mut deployment = web(2, UPDATABLE);
        let check = &mut row_of(&mut deployment.nodes, "web")["operations"][CHECK_STATUS];
        check["max_retries"] = json!(null);
        let is_slow =
            |attempt: &str, earlier: &[String]| attempt == "web_1:check_status" && count(earlier, attempt) < failures;
        let outcome = deployment.run(&is_slow, usize::MAX);
        assert_eq!(outcome == Some(GraphOutcome::Succeeded), passes, "{outcome:?}");
    }
}

#[test]
fn a_release_that_fails_every_check_cannot_excuse_itself() {
    let mut deployment = web(4, &["update", "check_status", "heal"]);
    deployment.parameters = json!({});
    let (_, attempts) = fail(&mut deployment, &|attempt, _| attempt.ends_with("check_status"));
    assert_eq!(
        attempts,
        "web_1:check web_1:heal web_1:update web_1:check web_1:update web_1:check"
    );
}

#[test]
fn an_instance_that_was_unhealthy_goes_first_and_does_not_stop_the_update() {
    let broken: Fails<'_> = &|attempt, _| attempt == "web_3:check_status";
    for before in [failed_status(), json!({"service_state": "stopped"})] {
        let mut deployment = web(4, UPDATABLE);
        row_of(&mut deployment.instances, "web_3")["system_properties"] = before;
        let attempts = succeed(&mut deployment, broken);
        assert_eq!(attempts, repeated("web_#:update web_#:check", [3, 1, 2, 4]));
        let status = &row_of(&mut deployment.instances, "web_3")["system_properties"]["status"];
        assert_eq!(status["ok"], false);
    }
}

#[test]
fn a_fix_rolls_out_to_instances_that_all_fail_their_checks() {
    let mut deployment = web(4, UPDATABLE);
    deployment.parameters = json!({});
    let until_updated: Fails<'_> = &|attempt, earlier| {
        attempt.ends_with("check_status") && count(earlier, &attempt.replace("check_status", "update")) == 0
    };
    let attempts = succeed(&mut deployment, until_updated);
    assert_eq!(attempts, repeated("web_#:check web_#:update web_#:check", 1..=4));
}

#[test]
fn an_instance_that_an_update_has_broken_for_good_is_never_excused() {
    let mut deployment = web(4, UPDATABLE);
    deployment.parameters = json!({});
    // This result is outdated, because the instance passes the check that precedes its update.
    row_of(&mut deployment.instances, "web_1")["system_properties"] = failed_status();
    let after_update: Fails<'_> = &|attempt, earlier| attempt == "web_1:check_status" && earlier.len() > 1;
    fail(&mut deployment, after_update);
    assert_eq!(unrestored(&deployment), ["web_1"]);

    let mut repetition = web(4, UPDATABLE);
    let properties = &mut row_of(&mut repetition.instances, "web_2")["system_properties"];
    *properties = failed_status();
    properties["pending_rollback"] = json!(true);
    let (_, attempts) = fail(&mut repetition, &|attempt, _| attempt.ends_with("check_status"));
    assert_eq!(attempts, "web_2:update web_2:check web_2:update web_2:check");
}

#[test]
fn a_reinstall_brings_each_batch_back_with_its_contents_before_the_next() {
    let hosted = || {
        let deployment = web(4, REPLACEABLE).node("app", 4, &["create", "delete"]);
        deployment.relate("app", CONTAINED_IN, "web", &[])
    };
    let reinstall = "app_#:delete web_#:delete web_#:create app_#:create web_#:check";
    assert_eq!(succeed(&mut hosted(), NO_FAILURE), repeated(reinstall, 1..=4));

    let mut deployment = hosted();
    let (_, attempts) = fail(&mut deployment, &failing_once("web_2:check_status"));
    assert!(!attempts.contains("_3") && !attempts.contains("_4"), "{attempts}");
    assert_eq!(count(&deployment.attempts, "web_1:create"), 2);
    assert_eq!(count(&deployment.attempts, "app_2:create"), 2);
    assert!(deployment.instances.iter().all(|row| row["state"] == "started"));
}

#[test]
fn a_failed_update_operation_is_repaired_by_its_reinstall_before_the_next_batch() {
    let mut deployment = web(3, &["create", "delete", "update", "check_status"]).with("reinstall_on_failure");
    let attempts = succeed(&mut deployment, &|attempt, _| attempt.ends_with("update"));
    let batch = "web_#:update web_#:delete web_#:create web_#:check";
    assert_eq!(attempts, repeated(batch, 1..=3));
}

#[test]
fn a_single_target_is_deleted_under_its_reinstalled_sources_only_if_they_can_unlink() {
    let run = |operations: &[&str]| {
        let deployment = web(2, &["create", "delete"]).node("db", 1, &["create", "delete"]);
        let mut deployment = deployment
            .relate("web", CONNECTED_TO, "db", operations)
            .changing(&["db"]);
        succeed(&mut deployment, NO_FAILURE)
    };
    assert_eq!(
        run(&[]),
        "web_2:delete web_1:delete db_1:delete db_1:create web_1:create web_2:create"
    );
    let attempts = run(&["unlink"]);
    let last = "db_1:delete db_1:create web_1:create web_2:unlink web_2:delete web_2:create";
    assert!(attempts.ends_with(last), "{attempts}");
}

#[test]
fn a_new_instance_waits_for_the_reinstall_of_its_own_container() {
    let deployment = web(2, &["create", "delete"]).node("app", 2, &["create", "delete"]);
    let deployment = deployment.relate("app", CONTAINED_IN, "web", &[]).adding("app");
    let attempts = succeed(&mut deployment.with("install_first"), NO_FAILURE);
    assert_eq!(attempts, repeated("web_#:delete web_#:create app_#:create", 1..=2));
}

#[test]
fn the_members_of_a_group_go_together_after_their_dependencies() {
    let deployment = web(2, &["update"])
        .node("ip", 2, &["create", "delete"])
        .node("db", 2, &["update"]);
    let deployment = deployment.group(&["web", "ip"]).relate("web", CONNECTED_TO, "db", &[]);
    let attempts = succeed(&mut deployment.changing(&["ip", "db"]), NO_FAILURE);
    let groups = repeated("web_#:update ip_#:delete ip_#:create", 1..=2);
    assert_eq!(attempts, format!("db_1:update db_2:update {groups}"));
}

#[test]
fn a_dependency_through_a_node_outside_the_group_separates_its_members() {
    let deployment = web(2, &["update"])
        .node("vm", 2, &["update"])
        .node("lb", 1, &["update"]);
    let deployment = deployment.group(&["web", "vm"]).relate("web", CONNECTED_TO, "lb", &[]);
    let mut deployment = deployment.relate("lb", CONNECTED_TO, "vm", &[]).changing(&["vm", "lb"]);
    assert_eq!(
        succeed(&mut deployment, NO_FAILURE),
        "vm_1:update vm_2:update lb_1:update web_1:update web_2:update"
    );
}

/// Returns four unchanged instances of `web` with a relationship to `db`.
fn connected() -> ScaledDeployment {
    let deployment = ScaledDeployment::default().node("web", 4, UPDATABLE).node("db", 1, &[]);
    deployment.relate("web", CONNECTED_TO, "db", LINKING)
}

#[test]
fn relationships_change_in_batches_and_only_those_are_rolled_back() {
    let links = connected().links("web", CONNECTED_TO, "db");
    let mut extended = connected();
    extended.difference.extended.clone_from(&links);
    let mut reduced = connected();
    reduced.difference.reduced = links;
    for (deployment, change, undo) in [
        (extended, "establish", "unlink"),
        (connected().adding("db"), "establish", "unlink"),
        (reduced, "unlink", "establish"),
    ] {
        let batch = format!("web_#:{change} web_#:check");
        assert_eq!(succeed(&mut deployment.clone(), NO_FAILURE), repeated(&batch, 1..=4));
        let (_, attempts) = fail(&mut deployment.clone(), &failing_once("web_2:check_status"));
        let forward = repeated(&batch, 1..=2);
        assert_eq!(attempts, format!("{forward} web_1:{undo} web_2:{undo} web_2:check"));
    }
}

#[test]
fn an_instance_whose_relationship_is_replaced_is_checked_when_it_has_the_new_one() {
    let deployment = connected()
        .node("new", 1, &[])
        .relate("web", CONNECTED_TO, "new", LINKING);
    let mut deployment = deployment.adding("new").changing(&["web"]).with("skip_heal");
    deployment.difference.reduced = deployment.links("web", CONNECTED_TO, "db");
    let expected = ["web_#:unlink", "web_#:update", "web_#:establish web_#:check"].map(|batch| repeated(batch, 1..=4));
    assert_eq!(succeed(&mut deployment, NO_FAILURE), expected.join(" "));
}

#[test]
fn a_drift_on_the_target_side_is_corrected_for_the_sources_of_all_batches() {
    let deployment = web(4, &["update"]).node("lb", 1, &[]);
    let mut deployment = deployment.relate("web", CONNECTED_TO, "lb", &["target check_drift", "target update"]);
    succeed(&mut deployment, NO_FAILURE);
    assert_eq!(count(&deployment.attempts, "lb_1:update"), 4);
}

#[test]
fn a_resume_repeats_only_the_failed_check() {
    let mut deployment = web(3, UPDATABLE);
    let fails = failing_once("web_2:check_status");
    // The owner is killed before the first operation of the rollback, whose graphs the resume then never reaches.
    assert_eq!(deployment.run(&fails, 4), None);
    deployment.resume();
    assert_eq!(
        succeed(&mut deployment, &fails),
        "web_1:update web_1:check web_2:update web_2:check web_2:check web_3:update web_3:check"
    );
}

#[test]
fn graphs_that_cover_all_instances_resume_as_version_0_6_stored_them() {
    for operations in [&["update", "postupdate"], &["create", "delete"]] {
        let mut deployment = web(4, operations);
        deployment.label = vec!["100%"];
        let expected = succeed(&mut deployment.clone(), NO_FAILURE);
        assert_eq!(deployment.run(NO_FAILURE, 1), None);
        deployment.label.clear();
        for new in ["unhealthy-before", "batch"] {
            deployment.graphs.remove(new).unwrap();
        }
        assert_eq!(succeed(&mut deployment, NO_FAILURE), expected);
    }
}

#[test]
fn the_graphs_for_a_thousand_instances_grow_linearly() {
    let deployment = ScaledDeployment::default()
        .node("web", 1000, UPDATABLE)
        .node("db", 1, &[]);
    let deployment = deployment.relate("web", CONNECTED_TO, "db", LINKING).adding("db");
    let mut deployment = deployment.changing(&["web"]);
    succeed(&mut deployment, NO_FAILURE);
    let tasks = deployment.graphs.values().flatten();
    let size: usize = tasks.map(|task| 1 + task.dependencies.len()).sum();
    assert!(size < 30_000, "{size} tasks and dependencies");
}

/// Generates up to four nodes that may be grouped, contained and connected, and an update that changes some of them.
fn deployments() -> impl Strategy<Value = ScaledDeployment> {
    let node = (1..4usize, any::<[bool; 4]>(), 0..8usize, 0..8usize);
    proptest::collection::vec(node, 1..5).prop_map(|nodes| {
        let names = ["a", "b", "c", "d"];
        let mut deployment = ScaledDeployment::default().with("allow_reinstall");
        for (at, (count, flags, container, target)) in nodes.into_iter().enumerate() {
            let [is_grouped, is_updatable, is_changed, can_unlink] = flags;
            let name = names[at];
            let operations = ["create", "delete", "check_status", "update"];
            let count = if is_grouped { 3 } else { count };
            deployment = deployment.node(name, count, &operations[..3 + usize::from(is_updatable)]);
            if is_grouped {
                deployment = deployment.group(&[name]);
            }
            if is_changed {
                deployment = deployment.changing(&[name]);
            }
            if at > 0 && container < 3 {
                deployment = deployment.relate(name, CONTAINED_IN, names[container % at], &[]);
            }
            if at > 0 && target < 6 {
                let operations = if can_unlink { LINKING } else { &[] };
                deployment = deployment.relate(name, CONNECTED_TO, names[target % at], operations);
            }
        }
        deployment
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_previewed_instance_changes_once_despite_takeovers(mut deployment in deployments(), steps in 1..6usize) {
        let forecast = deployment.forecast();
        let outcome = std::iter::repeat_with(|| deployment.run(NO_FAILURE, steps)).flatten().next();
        prop_assert_eq!(outcome, Some(GraphOutcome::Succeeded));
        let mut expected = Vec::new();
        for change in &forecast.certain {
            let operations: &[&str] = if change.action == Action::Update { &["update"] } else { &["create", "delete"] };
            expected.extend(operations.iter().map(|name| format!("{}:{name}", change.instance)));
        }
        let mut changes = deployment.attempts;
        changes.retain(|attempt| ["update", "create", "delete"].iter().any(|name| attempt.ends_with(name)));
        changes.sort();
        prop_assert_eq!(changes, expected);
    }
}

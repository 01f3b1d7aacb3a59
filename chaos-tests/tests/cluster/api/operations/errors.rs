//! Every way in which an operation can fail, and how the failure is reported to users.

use std::collections::BTreeMap;

use conclave_chaos_tests::TestCluster;
use conclave_localcluster::RestClient;
use serde_json::json;

use super::{deploy, instances, items};

const FUNCTION_PREFIX: &str = "conclave_test_plugin.errors.";

/// The expected outcome for each node of `errors.yaml`: its state after the install, the last attempt that its
/// operation recorded, and the result of each attempt.
const EXPECTED_OUTCOMES: [(&str, &str, Option<u32>, &[&str]); 16] = [
    (
        "final",
        "creating",
        Some(1),
        &["failed -> NonRecoverableError: no such number"],
    ),
    (
        "http",
        "creating",
        Some(1),
        &["failed -> HttpException: 410 (http://shop/apples) : sold out"],
    ),
    (
        "recovers",
        "started",
        Some(3),
        &[
            "failed -> RecoverableError: too early [retry_after=0.1]",
            "failed -> RecoverableError: too early [retry_after=0.1] [retry 1/60]",
            "succeeded - done [retry 2/60]",
        ],
    ),
    (
        "retries",
        "started",
        Some(3),
        &[
            "rescheduled -> OperationRetry: not ready [retry_after=0.1]",
            "rescheduled -> OperationRetry: not ready [retry_after=0.1] [retry 1/5]",
            "succeeded - 5 [retry 2/5]",
        ],
    ),
    (
        "retries_too_often",
        "creating",
        Some(2),
        &[
            "rescheduled -> OperationRetry: not ready [retry_after=0.1]",
            "failed -> OperationRetry: not ready [retry_after=0.1] [retry 1/1]",
        ],
    ),
    (
        "gives_up",
        "creating",
        Some(2),
        &[
            "failed -> RuntimeError: as always",
            "failed -> RuntimeError: as always [retry 1/1]",
        ],
    ),
    (
        "leaves",
        "creating",
        Some(2),
        &[
            "failed -> SystemExit: gone for lunch",
            "failed -> SystemExit: gone for lunch [retry 1/1]",
        ],
    ),
    (
        "returns_no_json",
        "creating",
        Some(1),
        &[
            "failed -> NonRecoverableError: the operation returned a value that is not JSON: \
             see operations.log in the deployment's working directory",
        ],
    ),
    (
        "is_missing",
        "creating",
        None,
        &["failed -> NonRecoverableError: conclave_test_plugin.errors has no function named 'nowhere' "],
    ),
    (
        "has_no_module",
        "creating",
        None,
        &[
            "failed -> NonRecoverableError: No module named conclave_test_plugin.nothing (No module named \
             'conclave_test_plugin.nothing')",
        ],
    ),
    (
        "takes_no_inputs",
        "creating",
        None,
        &[
            "failed -> TypeError: takes_no_inputs() got an unexpected keyword argument 'colour'",
            "failed -> TypeError: takes_no_inputs() got an unexpected keyword argument 'colour' [retry 1/1]",
        ],
    ),
    (
        "takes_too_long",
        "creating",
        Some(1),
        &["failed -> NonRecoverableError: Process killed due to timeout of 2 seconds"],
    ),
    (
        "takes_too_long_once",
        "started",
        Some(2),
        &[
            "failed -> RecoverableError: Process killed due to timeout of 2 seconds",
            "succeeded [retry 1/60]",
        ],
    ),
    (
        "is_killed",
        "creating",
        Some(1),
        &["failed -> NonRecoverableError: Process terminated (rc=-9)"],
    ),
    (
        "has_no_script",
        "creating",
        None,
        &["failed -> NonRecoverableError: the script nowhere.sh was not found: \
             neither the blueprint nor the deployment has such a file"],
    ),
    ("waits_for_final", "uninitialized", None, &[]),
];

/// Returns the results of each node's operation attempts in order, without the function name.
async fn attempt_results(client: &RestClient, deployment: &str) -> BTreeMap<String, Vec<String>> {
    let mut attempt_results = BTreeMap::<_, Vec<_>>::new();
    let path = format!("events?deployment_id={deployment}&type=cloudify_event&_size=1000&_sort=reported_timestamp");
    for event in items(client, &path).await {
        if !matches!(
            event["event_type"].as_str(),
            Some("task_failed" | "task_rescheduled" | "task_succeeded")
        ) {
            continue;
        }
        let message = event["message"].as_str().unwrap();
        let (verb, rest) = message.strip_prefix("Task ").unwrap().split_once(" '").unwrap();
        let (_function, detail) = rest.split_once('\'').unwrap();
        let node = event["node_name"].as_str().unwrap().to_owned();
        attempt_results.entry(node).or_default().push(format!("{verb}{detail}"));
    }
    attempt_results
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_error_is_reported_and_retried_as_declared() {
    let test = &TestCluster::shared().await;
    let cfy = &super::cfy_with_plugin(test);
    let client = &test.client(1);
    deploy(cfy, "errors", &[]);
    let (succeeded, output) = cfy.run(&["executions", "start", "install", "-d", "errors"]);
    let attempt_results = attempt_results(client, "errors").await;
    let instances = instances(client, "errors").await;
    let mut mismatches = Vec::new();
    for (node, state, attempts, expected_results) in EXPECTED_OUTCOMES {
        let instance = instances.iter().find(|instance| instance["node_id"] == node).unwrap();
        let actual = attempt_results.get(node).map_or(&[][..], Vec::as_slice);
        let recorded_attempts = &instance["runtime_properties"]["attempts"];
        if actual != expected_results || instance["state"] != state || *recorded_attempts != json!(attempts) {
            mismatches.push((node, instance["state"].clone(), recorded_attempts.clone(), actual));
        }
    }
    assert!(mismatches.is_empty(), "not as expected: {mismatches:#?}");
    let ends_in_failure =
        |expected_results: &&[&str]| expected_results.last().is_some_and(|end| end.starts_with("failed"));
    let failed = EXPECTED_OUTCOMES
        .iter()
        .filter(|(_, _, _, expected_results)| ends_in_failure(expected_results))
        .count();
    assert!(
        !succeeded && output.contains(&format!("{failed} operation errors:")),
        "{output}"
    );
    let id = |node: &str| {
        instances.iter().find(|instance| instance["node_id"] == node).unwrap()["id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    for (node, function, error) in [
        ("gives_up", "gives_up", "RuntimeError `as always`"),
        (
            "final",
            "final",
            "ValueError `invalid literal for int() with base 10: 'many'`\nNonRecoverableError `no such number`",
        ),
    ] {
        let line = format!(
            "{FUNCTION_PREFIX}{function} ({}:cloudify.interfaces.lifecycle.create): {error}",
            id(node)
        );
        assert!(output.contains(&line), "{line:?} is missing in {output}");
    }
}

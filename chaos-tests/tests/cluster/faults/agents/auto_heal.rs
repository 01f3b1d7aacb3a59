//! The safeguards between a host's silence and its deletion.

use serde_json::{Value, json};

use super::{Testbed, expect_string, with_testbed};

const DEPLOYMENTS: [&str; 2] = ["east", "west"];

async fn wait_for_state(testbed: &Testbed, deployment: &str, name: &str, state: &str) -> Value {
    let poll = async || {
        let policies = testbed.items(&format!("deployments/{deployment}/policies")).await;
        policies
            .into_iter()
            .find(|policy| policy["name"] == name && policy["state"] == state)
    };
    testbed
        .wait_for(&format!("policy {name} of {deployment} to be {state}"), poll)
        .await
}

#[test]
fn an_outage_holds_heals_and_a_host_that_returns_is_not_uninstalled() {
    with_testbed(1, 2, async |testbed| {
        testbed.upload("healed");
        for deployment in DEPLOYMENTS {
            let install = testbed
                .install("healed", deployment, json!({"pool": testbed.pool}))
                .await;
            testbed.assert_ends_with(&install, "terminated").await;
        }
        for deployment in DEPLOYMENTS {
            wait_for_state(testbed, deployment, "unreported", "misconfigured").await;
        }

        // Neither the label nor a request that is waiting for approval may delay the policy.
        let labels = json!({"labels": [{"csys-requires-approval": "true"}]});
        testbed.request("PATCH", "deployments/east", labels).await;
        testbed.start("east", "uninstall", json!({})).await;

        testbed.hosts.cut_both(1, 2);
        testbed.hosts.cut_both(1, 3);
        for deployment in DEPLOYMENTS {
            let policy = wait_for_state(testbed, deployment, "silent", "held").await;
            assert_eq!(policy["reason"], "2 of 2 hosts of this tenant fell silent together");
        }
        assert_eq!(testbed.items("executions?workflow_id=heal").await.len(), 0);

        testbed
            .request("POST", "deployments/east/policies", json!({"action": "release"}))
            .await;
        let policy = wait_for_state(testbed, "east", "silent", "healing").await;
        let heal = expect_string(&policy["hosts"][0]["execution_id"]);
        testbed.hosts.heal();
        let has_returned = async || {
            let policies = testbed.items("deployments/east/policies").await;
            (policies[0]["reason"] == "the host responds again").then_some(())
        };
        testbed.wait_for("the host to return", has_returned).await;
        std::fs::write(testbed.pool.join("gate"), "").unwrap();
        testbed.assert_ends_with(&heal, "cancelled").await;
        assert!(testbed.has_logged(&heal, "because the host responds again").await);
        assert!(!testbed.has_logged(&heal, "Stopping node instance").await);
        for deployment in DEPLOYMENTS {
            wait_for_state(testbed, deployment, "silent", "watching").await;
        }
        assert_eq!(testbed.items("executions?workflow_id=heal").await.len(), 1);
    });
}

#[test]
#[ignore = "extended suite `full`"]
fn a_workflow_that_needs_a_dead_host_does_not_keep_it_from_healing() {
    for workflow in ["restart", "install_new_agents"] {
        with_testbed(1, 1, async |testbed| {
            testbed.upload("healed");
            let install = testbed.install("healed", "east", json!({"pool": testbed.pool})).await;
            testbed.assert_ends_with(&install, "terminated").await;
            wait_for_state(testbed, "east", "silent", "watching").await;
            testbed.hosts.cut_both(1, 2);
            let execution = testbed.start("east", workflow, json!({})).await;
            testbed.assert_ends_with(&execution, "failed").await;
            wait_for_state(testbed, "east", "silent", "healing").await;
        });
    }
}

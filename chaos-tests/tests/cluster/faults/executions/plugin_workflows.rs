//! A custom workflow whose node is lost.

use conclave_chaos_tests::{TestCluster, wait_for};
use serde_json::Value;

use crate::api::wagons::plugin_workflows::{
    TIMEOUT, deploy, messages, operation_counts, start_steps, step_counts, wait_for_end,
};

#[tokio::test(flavor = "multi_thread")]
async fn another_node_installs_the_plugin_and_resumes_its_workflow() {
    const STEPS: usize = 8;
    let test = TestCluster::minimal(3).await;
    deploy(&test);
    let before = step_counts(&test.client(1)).await;
    let id = start_steps(&test.client(1), STEPS, 0.5).await;
    let is_halfway = || async {
        let progress = step_counts(&test.client(1)).await;
        (progress[0]["3"] == 1).then_some(())
    };
    wait_for("the fourth step", TIMEOUT, is_halfway).await;
    let owner_query = format!("SELECT replace(owner, 'node', '') FROM executions WHERE id = '{id}'");
    let owner: u8 = test.database(1).run(&owner_query).await.unwrap()[0].parse().unwrap();
    test.cluster.kill(owner);
    let survivor = (1..=3).find(|number| *number != owner).unwrap();
    let client = test.client(survivor);
    let execution = wait_for_end(&client, &id).await;
    let logged = messages(&client, &execution).await;
    test.assert_status_matches_loss_of(owner).await;
    if execution["status"] != "terminated" {
        test.fail(&format!("{execution:#}: {logged:#?}"));
    }
    for (instance, before) in step_counts(&client).await.iter().zip(before) {
        for step in 0..STEPS {
            let times = |per_step: &Value| per_step[step.to_string()].as_u64().unwrap_or(0);
            assert_eq!(
                times(instance),
                times(&before) + 1,
                "step {step}: {instance} after {before}"
            );
        }
    }
    for expected in ["resume is False", "resume is True"] {
        assert!(
            logged.iter().any(|line| line.contains(expected)),
            "{expected}: {logged:#?}"
        );
    }
    assert_eq!(operation_counts(&execution), (Some(16), Some(16)));
    assert!(
        logged.contains(&"Resuming 'steps' workflow execution".to_owned()),
        "{logged:#?}"
    );
}

//! Checks that an agent's broker credentials give access only to that agent's resources.

use conclave_chaos_tests::{package_dir, python_program};

use super::{Testbed, expect_string};

pub(super) async fn check_limited_access(testbed: &Testbed) {
    let cluster = &testbed.test.cluster;
    let agents = testbed.items("agents").await;
    assert!(
        agents
            .iter()
            .all(|agent| agent.get("rabbitmq_password").is_none() && agent["last_seen"].is_string()),
        "{agents:?}"
    );
    let first_agent = testbed
        .request(
            "GET",
            &format!("agents/{}", expect_string(&agents[0]["name"])),
            serde_json::Value::Null,
        )
        .await;
    let output = std::process::Command::new(python_program("cloudify-7.0.5", "python"))
        .arg(package_dir().join("clients/agent_credentials.py"))
        .arg(cluster.node(1).address)
        .arg(cluster.ca_file())
        .args(
            [
                &first_agent["rabbitmq_username"],
                &first_agent["rabbitmq_password"],
                &agents[1]["rabbitmq_exchange"],
                &first_agent["host_id"],
            ]
            .map(expect_string),
        )
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

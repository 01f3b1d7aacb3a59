//! What the password of an agent opens.

use conclave_chaos_tests::{package_dir, python_program};

use super::{Site, text};

pub(super) async fn reach_nothing_else(site: &Site) {
    let (cluster, agents) = (&site.test.cluster, site.items("agents").await);
    assert!(
        agents
            .iter()
            .all(|agent| agent.get("rabbitmq_password").is_none() && agent["last_seen"].is_string()),
        "{agents:?}"
    );
    let own = site
        .ask(
            "GET",
            &format!("agents/{}", text(&agents[0]["name"])),
            serde_json::Value::Null,
        )
        .await;
    let output = std::process::Command::new(python_program("cloudify-7.0.5", "python"))
        .arg(package_dir().join("clients/agent_credentials.py"))
        .arg(cluster.node(1).address)
        .arg(cluster.ca_file())
        .args(
            [
                &own["rabbitmq_username"],
                &own["rabbitmq_password"],
                &agents[1]["rabbitmq_exchange"],
                &own["host_id"],
            ]
            .map(text),
        )
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

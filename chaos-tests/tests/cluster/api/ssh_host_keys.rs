//! The setting `agents.require_host_keys`. The tests in `faults::agents` cover the keys of real SSH servers.

use std::io::ErrorKind;
use std::net::TcpListener;

use conclave_chaos_tests::TestCluster;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_required_host_key_fails_the_install_before_connecting() {
    let config = json!({"agents": {"require_host_keys": true}, "workflows": {"task_retries": 0}});
    let test = TestCluster::standalone_with(config.as_object().unwrap().clone()).await;
    let api = test.api(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    let agent = json!({"install_method": "remote", "user": "deploy", "password": "unused", "port": port});
    let host = json!({"type": "cloudify.nodes.Compute", "properties": {"ip": "127.0.0.1", "agent_config": agent}});
    api.deploy("app", &format!("node_templates: {{host: {host}}}"), &[])
        .await;

    let expected = "needs agent_config.extra.host_key, because agents.require_host_keys is set";
    api.run_failing("app", "install", json!({}), expected).await;
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_bastion_setting_fails_the_install_before_connecting() {
    let config = json!({"agents": {"require_host_keys": true}, "workflows": {"task_retries": 0}});
    let test = TestCluster::standalone_with(config.as_object().unwrap().clone()).await;
    let api = test.api(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap();
    for (deployment, fabric_env, expected) in [
        (
            "key",
            json!({"gateway": address}),
            "gateway.host_key, because agents.require_host_keys is set",
        ),
        ("command", json!({"gateway": "echo %h %p"}), "do not run a ProxyCommand"),
        (
            "other",
            json!({"forward_agent": true, "gateway": {"host": "127.0.0.1", "timeout": 1}}),
            "fabric_env.gateway.timeout: this key is not supported",
        ),
    ] {
        let agent = json!({
            "install_method": "remote",
            "user": "deploy",
            "password": "unused",
            "port": address.port(),
            "extra": {"host_key": "SHA256:host", "fabric_env": fabric_env},
        });
        let host = json!({"type": "cloudify.nodes.Compute", "properties": {"ip": "127.0.0.1", "agent_config": agent}});
        api.deploy(deployment, &format!("node_templates: {{host: {host}}}"), &[])
            .await;
        api.run_failing(deployment, "install", json!({}), expected).await;
    }
    let events = json!(api.list("/events?deployment_id=other").await).to_string();
    assert!(
        events.contains("Ignoring agent_config.extra.fabric_env.forward_agent"),
        "{events}"
    );
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

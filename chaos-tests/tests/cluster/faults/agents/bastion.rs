//! Agents on a host whose SSH port only a bastion can reach.

use conclave_chaos_tests::agent_host::Machine;
use conclave_chaos_tests::hosts::address;
use serde_json::{Value, json};

use super::{Testbed, with_testbed};

const MANAGER: u8 = 1;
const BASTION: u8 = 2;
const HOST: u8 = 3;

async fn install(testbed: &Testbed, deployment: &str, extra: Value) -> String {
    let agent = json!({"install_method": "remote", "user": "deploy", "key": {"get_secret": "key"}, "extra": extra});
    let inputs = json!({"ip": address(HOST), "agent": agent});
    testbed.install("one", deployment, inputs).await
}

async fn assert_fails(testbed: &Testbed, execution: &str, expected: &str) {
    let error = testbed.assert_ends_with(execution, "failed").await;
    assert!(error.contains(expected), "{error}");
}

/// Runs a script in the directory that has the bastion's `host_key` and `sshd_config`.
fn run_on_bastion(testbed: &Testbed, script: &str) -> String {
    let bastion = address(BASTION).to_string();
    let dir = testbed.pool.join(&bastion);
    testbed.machines[&bastion].run(&format!("cd {}; {script}", dir.display()))
}

async fn reconfigure_bastion(testbed: &mut Testbed, script: &str) {
    run_on_bastion(testbed, script);
    let machine = testbed.machines.get_mut(&address(BASTION).to_string()).unwrap();
    machine.kill();
    machine.boot().await;
}

#[test]
fn agents_are_installed_and_removed_through_a_bastion() {
    with_testbed(1, 2, async |testbed| {
        let direct_ssh = format!("ip saddr {} tcp dport 22", address(MANAGER));
        testbed.hosts.block(HOST, "input", &direct_ssh);
        check_own_credentials(testbed).await;
        check_host_keys(testbed).await;

        reconfigure_bastion(testbed, "echo 'AllowTcpForwarding no' > sshd_config").await;
        let execution = install(
            testbed,
            "forbidden",
            json!({"fabric_env": {"gateway": address(BASTION)}}),
        )
        .await;
        assert_fails(testbed, &execution, "check AllowTcpForwarding").await;
    });
}

/// The bastion accepts only a password, and runs no commands.
async fn check_own_credentials(testbed: &mut Testbed) {
    reconfigure_bastion(
        testbed,
        "printf 'PubkeyAuthentication no\nMaxSessions 0\n' > sshd_config",
    )
    .await;
    let host_key = run_on_bastion(testbed, "cat host_key.pub");
    let gateway = json!({"host": address(BASTION), "password": {"get_secret": "password"}, "host_key": host_key});
    let execution = install(testbed, "own", json!({"fabric_env": {"gateway": gateway}})).await;
    testbed.assert_ends_with(&execution, "terminated").await;
    for list in ["events", "node-instances", "agents"] {
        let items = json!(testbed.items(list).await);
        assert!(!items.to_string().contains(Machine::PASSWORD), "{list}");
    }
    testbed.run("own", "uninstall").await;
    testbed.wait_until_clean(&address(HOST).to_string()).await;
}

async fn check_host_keys(testbed: &mut Testbed) {
    reconfigure_bastion(testbed, "rm sshd_config").await;
    let fabric_env = json!({"gateway": format!("root@{}:22", address(BASTION))});
    let execution = install(
        testbed,
        "wrong",
        json!({"fabric_env": fabric_env, "host_key": "SHA256:other"}),
    )
    .await;
    assert_fails(testbed, &execution, "set its new key in agent_config.extra.host_key").await;

    let execution = install(testbed, "pinned", json!({"fabric_env": fabric_env})).await;
    testbed.assert_ends_with(&execution, "terminated").await;
    reconfigure_bastion(
        testbed,
        "rm host_key host_key.pub; ssh-keygen -q -t ed25519 -N '' -f host_key",
    )
    .await;
    let parameters = json!({"operation": "cloudify.interfaces.cloudify_agent.restart", "node_ids": ["host"]});
    let restart = testbed.start("pinned", "execute_operation", parameters).await;
    assert_fails(
        testbed,
        &restart,
        "set its new key in agent_config.extra.fabric_env.gateway.host_key",
    )
    .await;
}

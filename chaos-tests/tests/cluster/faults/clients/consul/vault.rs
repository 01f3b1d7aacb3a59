//! An unmodified Vault stores its data in the cluster, with a named token.

use std::process::Stdio;

use conclave_chaos_tests::{Quiet, TestCluster, database_only, wait_for};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{TIMEOUT, create_token};

const ADDRESS: &str = "127.0.0.1:18200";

/// Runs `vault`, and returns its output if it succeeds.
async fn vault(token: &str, arguments: &str) -> Option<String> {
    let mut command = Command::new("vault");
    command
        .env("VAULT_ADDR", format!("http://{ADDRESS}"))
        .env("VAULT_TOKEN", token);
    let output = command.args(arguments.split(' ')).output().await.unwrap();
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn retry(token: &str, arguments: &str) -> String {
    wait_for(arguments, TIMEOUT, || vault(token, arguments)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended suite `consul`"]
async fn vault_works_through_a_failover_and_a_replaced_node() {
    let test = TestCluster::minimal(3).await;
    let token = create_token(&test, "vault --key-prefix vault/ --service vault");
    test.conclave(1, &["cluster", "set-active", "node3"]).unwrap();
    let storage = json!({
        "address": test.cluster.node(1).status, "tls_ca_file": test.cluster.ca_file(), "token": token, "path": "vault/",
    });
    let config = json!({
        "storage": {"consul": storage},
        "listener": {"tcp": {"address": ADDRESS, "tls_disable": true}},
        "api_addr": format!("http://{ADDRESS}"),
        "disable_mlock": true,
    });
    let file = test.dir().join("vault.json");
    std::fs::write(&file, config.to_string()).unwrap();
    let mut server = Command::new("vault");
    server
        .args(["server", "-config"])
        .arg(&file)
        .stdout(Stdio::null())
        .kill_on_drop(true);
    let _server = server.spawn().unwrap();
    let keys = retry("", "operator init -format=json -key-shares=1 -key-threshold=1").await;
    let keys: Value = serde_json::from_str(&keys).unwrap();
    retry(
        "",
        &format!("operator unseal {}", keys["unseal_keys_hex"][0].as_str().unwrap()),
    )
    .await;
    let root = keys["root_token"].as_str().unwrap();
    retry(root, "secrets enable kv").await;
    vault(root, "write kv/before value=kept").await.unwrap();
    let management = test.consul(1);
    let lock = management.entry("vault/core/lock").await.unwrap();

    test.cluster.kill(3);
    retry(root, "write kv/during value=kept").await;
    test.assert_status_matches_loss_of(3).await;
    test.conclave(1, &["cluster", "remove", "node3"]).unwrap();
    let is_rotated = || async { management.get("/v1/kv/a").await.filter(|(status, _)| *status == 403) };
    wait_for("the key rotation", TIMEOUT, is_rotated).await;
    conclave_runtime::remove_tree(&test.cluster.node(3).data_dir).unwrap();
    test.cluster.join(3, &database_only(), &Quiet).await.unwrap();
    test.cluster.start(3).await.unwrap();
    test.wait_for_recovery(1).await;

    vault(root, "write kv/after value=kept").await.unwrap();
    for name in ["before", "during", "after"] {
        assert_eq!(
            vault(root, &format!("read -field=value kv/{name}")).await.unwrap(),
            "kept"
        );
    }
    let replaced = test.consul(3).with_token(&token);
    assert_eq!(
        replaced.entry("vault/core/lock").await.unwrap()["Session"],
        lock["Session"]
    );
    let instances = replaced
        .json("/v1/health/service/vault?passing&tag=active")
        .await
        .unwrap();
    assert_eq!(instances.as_array().unwrap().len(), 1);
}

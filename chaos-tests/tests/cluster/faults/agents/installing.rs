//! The other agent installation methods, and installation failures.

use serde_json::{Value, json};

use super::{Testbed, expect_string};

/// Returns the agent that ran the script of a deployment of the blueprint `one`.
pub(super) async fn agent_of(testbed: &Testbed, deployment: &str) -> Value {
    testbed.instance(deployment, "guest").await["runtime_properties"]["agent"].take()
}

pub(super) async fn check_proxy_agent(testbed: &Testbed) {
    let database = testbed.instance("shop", "database").await;
    let agent =
        json!({"install_method": "none", "extra": {"proxy": {"deployment": "shop", "node_instance": database["id"]}}});
    testbed
        .assert_ends_with(
            &testbed
                .install("one", "lodger", json!({"ip": "", "agent": agent}))
                .await,
            "terminated",
        )
        .await;
    assert_eq!(agent_of(testbed, "lodger").await, database["host_id"]);
}

pub(super) async fn check_install_failures(testbed: &Testbed, address: &str) {
    let manager_file = testbed.test.cluster.node(1).data_dir.join("rabbitmq/certificate.pem");
    let cases = [
        (json!({"install_method": "none"}), "no agent is running there"),
        (
            json!({"install_method": "remote", "user": "root"}),
            "needs agent_config.key or agent_config.password",
        ),
        (
            json!({"install_method": "remote", "user": "root", "key": manager_file}),
            "Permission denied",
        ),
        (
            json!({"install_method": "remote", "user": "root", "password": "x", "extra": {"host_key": "SHA256:other"}}),
            "the host key is SHA256:",
        ),
    ];
    for (number, (agent, expected_error)) in cases.into_iter().enumerate() {
        let deployment = format!("refused{number}");
        let error = testbed
            .assert_ends_with(
                &testbed
                    .install("one", &deployment, json!({"ip": address, "agent": agent}))
                    .await,
                "failed",
            )
            .await;
        assert!(error.contains(expected_error), "{error}");
        testbed.run(&deployment, "uninstall").await;
    }
}

/// Installs the blueprint `one` until its host waits for a provided agent. Returns the execution and the URL of the
/// install script.
pub(super) async fn start_provided_install(
    testbed: &Testbed,
    deployment: &str,
    address: &str,
    management: &str,
) -> (String, String) {
    let agent = json!({
        "install_method": "provided",
        "user": "root",
        "heartbeat": 2,
        "process_management": {"name": management},
    });
    let install = testbed
        .install("one", deployment, json!({"ip": address, "agent": agent}))
        .await;
    let link = async || {
        testbed.instance(deployment, "host").await["runtime_properties"]["cloudify_agent"]
            .get("install_script_download_link")
            .map(expect_string)
    };
    (install, testbed.wait_for("a link", link).await)
}

/// Checks the `provided` install method on a host without `curl`.
pub(super) async fn check_provided_agent(testbed: &Testbed, address: &str) {
    let (install, link) = start_provided_install(testbed, "provided", address, "init.d").await;
    let viewer = json!({"username": "onlooker", "password": "only-looks-1", "role": "default"});
    testbed.request("PUT", "users", viewer).await;
    let member = json!({"username": "onlooker", "tenant_name": "default_tenant", "role": "viewer"});
    testbed.request("PUT", "tenants/users", member).await;
    let viewer = testbed.test.client(1).as_user("onlooker", "only-looks-1");
    let visible = viewer.get("/api/v3.1/node-instances").await.unwrap().body.to_string();
    let (public, secret) = link.rsplit_once('.').unwrap();
    assert!(visible.contains(public) && !visible.contains(secret), "{visible}");
    let fetch = format!(
        "curl -sS --cacert {} '{link}'",
        testbed.test.cluster.ca_file().display()
    );
    let machine = &testbed.machines[address];
    machine.run(&format!(
        "mkdir /run/bin; ln -s /usr/bin/* /run/bin; rm /run/bin/curl; {fetch} | PATH=/run/bin sh"
    ));
    testbed.assert_ends_with(&install, "terminated").await;
    assert_eq!(
        agent_of(testbed, "provided").await,
        testbed.instance("provided", "host").await["id"]
    );
    assert!(machine.run(&fetch).contains("already set up"));
    testbed.run("provided", "uninstall").await;
    testbed.wait_until_clean(address).await;
}

/// systemd cannot run as PID 1 here. Its own tools verify and enable the unit, and a stub runs the unit's `ExecStart`.
pub(super) async fn check_systemd_agent(testbed: &Testbed, address: &str) {
    let (install, link) = start_provided_install(testbed, "unit", address, "systemd").await;
    let systemctl = r#"#!/bin/sh -e
        case $1 in
            enable | disable) exec /usr/bin/systemctl --root=/ "$@" ;;
            start)
                systemd-analyze verify "$2.service"
                setsid -f sh -c "$(sed -n s/^ExecStart=//p "/etc/systemd/system/$2.service")" >/dev/null 2>&1 ;;
        esac"#;
    let machine = &testbed.machines[address];
    let ca = testbed.test.cluster.ca_file();
    machine.run(&format!(
        "echo '{systemctl}' | install -D /dev/stdin /run/init/systemctl; \
         curl -sS --cacert {} '{link}' | PATH=/run/init:$PATH sh",
        ca.display()
    ));
    testbed.assert_ends_with(&install, "terminated").await;
    machine.run("ls /etc/systemd/system/multi-user.target.wants/cloudify-worker-*");
    testbed.run("unit", "uninstall").await;
    testbed.wait_until_clean(address).await;
}

pub(super) async fn check_plugin_installed_agent_with_two_workers(testbed: &Testbed, address: &str) {
    testbed.upload("crowd");
    let install = testbed.install("crowd", "crowd", json!({"ip": address})).await;
    let link = async || {
        testbed.instance("crowd", "host").await["runtime_properties"]
            .get("link")
            .map(expect_string)
    };
    let link = testbed.wait_for("a link", link).await;
    let ca = testbed.test.cluster.ca_file();
    testbed.machines[address].run(&format!("curl -sS --cacert {} '{link}' | sh", ca.display()));
    testbed.assert_ends_with(&install, "terminated").await;
    let guests = testbed.items("node-instances?deployment_id=crowd&node_id=guest").await;
    let concurrency = guests
        .iter()
        .map(|guest| guest["runtime_properties"]["at_once"].as_u64().unwrap());
    assert_eq!((guests.len(), concurrency.max()), (6, Some(2)));
    testbed.run("crowd", "uninstall").await;
    testbed.wait_until_clean(address).await;
}

/// Replaces the host's SSH key after an install. The agent stays installed, so this check must be the host's last one.
pub(super) async fn check_first_host_key_is_pinned(testbed: &mut Testbed, address: &str) {
    let key_file = testbed.pool.join(address).join("host_key");
    let key_file = key_file.display();
    let print_fingerprint = format!("ssh-keygen -l -f {key_file}.pub | cut -d ' ' -f 2");
    let first_key = testbed.machines[address].run(&print_fingerprint);
    let agent = json!({"install_method": "remote", "user": "deploy", "key": {"get_secret": "key"}});
    let install = testbed
        .install("one", "pinned", json!({"ip": address, "agent": agent}))
        .await;
    testbed.assert_ends_with(&install, "terminated").await;
    let message = format!("Recorded the SSH host key of {address}: {first_key}");
    let is_logged = async || testbed.has_logged(&install, &message).await.then_some(());
    testbed.wait_for("the host key in the log", is_logged).await;

    let machine = testbed.machines.get_mut(address).unwrap();
    machine.run(&format!(
        "rm {key_file} {key_file}.pub; ssh-keygen -q -t ed25519 -N '' -f {key_file}"
    ));
    let second_key = machine.run(&print_fingerprint);
    machine.kill();
    machine.boot().await;

    let parameters = json!({"operation": "cloudify.interfaces.cloudify_agent.restart", "node_ids": ["host"]});
    let restart = testbed.start("pinned", "execute_operation", parameters).await;
    let error = testbed.assert_ends_with(&restart, "failed").await;
    let expected = format!("the host key is {second_key}, but {first_key} was expected");
    assert!(error.contains(&expected), "{error}");
}

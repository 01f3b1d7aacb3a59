//! The other ways in which a host gets an agent, or does not.

use serde_json::{Value, json};

use super::{Site, text};

/// The agent that the script of a deployment of `one` has run on.
pub(super) async fn agent_of(site: &Site, deployment: &str) -> Value {
    site.instance(deployment, "guest").await["runtime_properties"]["agent"].take()
}

pub(super) async fn by_proxy(site: &Site) {
    let database = site.instance("shop", "database").await;
    let agent =
        json!({"install_method": "none", "extra": {"proxy": {"deployment": "shop", "node_instance": database["id"]}}});
    site.ends(
        &site.install("one", "lodger", json!({"ip": "", "agent": agent})).await,
        "terminated",
    )
    .await;
    assert_eq!(agent_of(site, "lodger").await, database["host_id"]);
}

pub(super) async fn refusals(site: &Site, address: &str) {
    let of_manager = site.test.cluster.node(1).data_dir.join("rabbitmq/certificate.pem");
    let cases = [
        (json!({"install_method": "none"}), "no agent is running there"),
        (
            json!({"install_method": "remote", "user": "root"}),
            "needs agent_config.key or agent_config.password",
        ),
        (
            json!({"install_method": "remote", "user": "root", "key": of_manager}),
            "Permission denied",
        ),
        (
            json!({"install_method": "remote", "user": "root", "password": "x", "extra": {"host_key": "SHA256:other"}}),
            "the host key is SHA256:",
        ),
    ];
    for (number, (agent, said)) in cases.into_iter().enumerate() {
        let deployment = format!("refused{number}");
        let error = site
            .ends(
                &site
                    .install("one", &deployment, json!({"ip": address, "agent": agent}))
                    .await,
                "failed",
            )
            .await;
        assert!(error.contains(said), "{error}");
        site.run(&deployment, "uninstall").await;
    }
}

/// Installs `one` until its host waits for somebody: the execution, and the link to the script.
pub(super) async fn expecting(site: &Site, deployment: &str, address: &str, management: &str) -> (String, String) {
    let agent = json!({"install_method": "provided", "user": "root", "heartbeat": 2, "process_management": {"name": management}});
    let install = site
        .install("one", deployment, json!({"ip": address, "agent": agent}))
        .await;
    let link = async || {
        site.instance(deployment, "host").await["runtime_properties"]["cloudify_agent"]
            .get("install_script_download_link")
            .map(text)
    };
    (install, site.until("a link", link).await)
}

/// On a host without `curl`.
pub(super) async fn provided(site: &Site, address: &str) {
    let (install, link) = expecting(site, "provided", address, "init.d").await;
    let fetch = format!("curl -sS --cacert {} '{link}'", site.test.cluster.ca_file().display());
    let machine = &site.machines[address];
    machine.run(&format!(
        "mkdir /run/bin; ln -s /usr/bin/* /run/bin; rm /run/bin/curl; {fetch} | PATH=/run/bin sh"
    ));
    site.ends(&install, "terminated").await;
    assert_eq!(
        agent_of(site, "provided").await,
        site.instance("provided", "host").await["id"]
    );
    assert!(machine.run(&fetch).contains("already set up"));
    site.run("provided", "uninstall").await;
    site.is_clean(address).await;
}

/// No systemd can be the first process here: its own tools judge the unit and enable it, and a script starts what the unit says.
pub(super) async fn under_systemd(site: &Site, address: &str) {
    let (install, link) = expecting(site, "unit", address, "systemd").await;
    let systemctl = r#"#!/bin/sh -e
        case $1 in
            enable | disable) exec /usr/bin/systemctl --root=/ "$@" ;;
            start) systemd-analyze verify "$2.service"; setsid -f sh -c "$(sed -n s/^ExecStart=//p "/etc/systemd/system/$2.service")" >/dev/null 2>&1 ;;
        esac"#;
    let (machine, ca) = (&site.machines[address], site.test.cluster.ca_file());
    machine.run(&format!(
        "echo '{systemctl}' | install -D /dev/stdin /run/init/systemctl; curl -sS --cacert {} '{link}' | PATH=/run/init:$PATH sh",
        ca.display()
    ));
    site.ends(&install, "terminated").await;
    machine.run("ls /etc/systemd/system/multi-user.target.wants/cloudify-worker-*");
    site.run("unit", "uninstall").await;
    site.is_clean(address).await;
}

pub(super) async fn by_a_plugin_with_two_workers(site: &Site, address: &str) {
    site.upload("crowd");
    let install = site.install("crowd", "crowd", json!({"ip": address})).await;
    let link = async || {
        site.instance("crowd", "host").await["runtime_properties"]
            .get("link")
            .map(text)
    };
    let (link, ca) = (site.until("a link", link).await, site.test.cluster.ca_file());
    site.machines[address].run(&format!("curl -sS --cacert {} '{link}' | sh", ca.display()));
    site.ends(&install, "terminated").await;
    let guests = site.items("node-instances?deployment_id=crowd&node_id=guest").await;
    let at_once = guests
        .iter()
        .map(|guest| guest["runtime_properties"]["at_once"].as_u64().unwrap());
    assert_eq!((guests.len(), at_once.max()), (6, Some(2)));
    site.run("crowd", "uninstall").await;
    site.is_clean(address).await;
}

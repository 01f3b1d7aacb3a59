//! Agents that cannot reach a manager's own address.

use conclave_runtime::Tasks;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::{Testbed, expect_string, with_testbed};

const MANAGER: &str = "10.77.0.11";
/// The address of the manager's link to the router.
const SECOND_ADDRESS: &str = "10.77.1.2";
const HOST: &str = "10.77.0.12";
/// The router's address, at which the test is a load balancer.
const BALANCER: &str = "10.77.2.1";
const FALLBACK: &str = "manager.test";

async fn balance(port: u16) {
    let listener = TcpListener::bind((BALANCER, port)).await.unwrap();
    let tasks = Tasks::new("load balancer");
    tasks.clone().spawn("listener", async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            tasks.spawn("connection", async move {
                let mut server = TcpStream::connect((MANAGER, port)).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
}

async fn install(testbed: &Testbed, network: &str) -> String {
    let agent = json!({
        "install_method": "remote", "user": "deploy", "key": {"get_secret": "key"}, "heartbeat": 2, "network": network,
    });
    testbed
        .install("one", network, json!({"ip": HOST, "agent": agent}))
        .await
}

#[test]
fn agents_use_only_the_addresses_of_their_network() {
    with_testbed(1, 1, async |testbed| {
        let networks = json!({"second": SECOND_ADDRESS, "stable": "conclave.test"});
        testbed.test.stop(1).await;
        testbed
            .test
            .configure(1, &format!("agents: {{networks: {networks}}}\n"));
        testbed.restart_manager(1).await;
        testbed.hosts.block(1, "input", "tcp dport { 5671, 53333 }");
        balance(5671).await;
        balance(53333).await;
        testbed.machines[HOST].run(&format!("echo {BALANCER} conclave.test >> /etc/hosts"));

        let expected = json!({"default": MANAGER, "second": SECOND_ADDRESS, "stable": "conclave.test"});
        for list in ["managers", "brokers"] {
            let path = format!("{list}?network=second");
            let node = testbed.wait_for(&path, async || testbed.items(&path).await.pop()).await;
            assert_eq!(node["networks"], expected);
            assert_eq!(testbed.items(&format!("{list}?network=other")).await, [] as [Value; 0]);
        }

        testbed.upload("unknown-network");
        let execution = testbed.install("unknown-network", "other", json!({})).await;
        let error = testbed.assert_ends_with(&execution, "failed").await;
        assert!(
            error.contains("agent_config.network") && error.contains("default, second, stable"),
            "{error}"
        );

        assert_eq!(testbed.instance("other", "host").await["state"], "creating");

        // The host cannot reach this name, which must not keep its agents from using their networks.
        testbed.machines[HOST].run(&format!("echo 127.0.0.1 {FALLBACK} >> /etc/hosts"));
        let set_name = ["cluster", "settings", "set", "virtual_ip.name", FALLBACK];
        testbed.test.conclave(1, &set_name).unwrap();
        for (network, address) in [("second", SECOND_ADDRESS), ("stable", "conclave.test")] {
            let execution = install(testbed, network).await;
            testbed.assert_ends_with(&execution, "terminated").await;
            let host = testbed.instance(network, "host").await;
            assert_eq!(
                host["runtime_properties"]["cloudify_agent"]["rest_host"],
                json!([address, FALLBACK])
            );

            let agents = format!("agents?deployment_id={network}");
            for _ in 0..2 {
                let before = testbed.items(&agents).await[0]["last_seen"].clone();
                let is_seen = async || (testbed.items(&agents).await[0]["last_seen"] != before).then_some(());
                testbed.wait_for("a heartbeat", is_seen).await;
            }
            testbed.run(network, "validate_agents").await;

            let path = format!("agents/{}/install-script", expect_string(&host["id"]));
            let script = testbed.request("POST", &path, json!({})).await;
            assert!(expect_string(&script["link"]).starts_with(&format!("https://{address}:53333/")));
            assert!(!expect_string(&script["script"]).contains(MANAGER));
        }
    });
}

#[test]
#[ignore = "extended suite `full`; regular tests cover agents' networks and the virtual IP"]
fn agents_work_through_the_virtual_ip() {
    with_testbed(1, 1, async |testbed| {
        testbed.hosts.add_shared_segment();
        let set_address = ["cluster", "settings", "set", "virtual_ip.address", "192.0.2.10"];
        testbed.test.conclave(1, &set_address).unwrap();
        // A running broker would present its previous certificate for two more minutes.
        testbed.test.stop(1).await;
        testbed.restart_manager(1).await;
        testbed.hosts.block(1, "input", "tcp dport { 5671, 53333 }");

        let execution = install(testbed, "virtual_ip").await;
        testbed.assert_ends_with(&execution, "terminated").await;
        let host = testbed.instance("virtual_ip", "host").await;
        let agent = &host["runtime_properties"]["cloudify_agent"];
        assert_eq!(agent["rest_host"], json!(["192.0.2.10"]));
        testbed.run("virtual_ip", "validate_agents").await;

        let empty = testbed.test.dir().join("empty.yaml");
        std::fs::write(&empty, "{}").unwrap();
        let prune = format!("apply --prune {}", empty.display());
        let change = |command: &str| {
            let arguments: Vec<&str> = ["cluster", "settings"].into_iter().chain(command.split(' ')).collect();
            testbed.test.conclave(1, &arguments)
        };
        for command in ["set virtual_ip.address 192.0.2.20", "unset virtual_ip", &prune] {
            let error = change(command).unwrap_err();
            assert!(
                error.contains("deployment virtual_ip") && error.contains("--strand-agents"),
                "{error}"
            );
        }
        change("unset virtual_ip --strand-agents").unwrap();
    });
}

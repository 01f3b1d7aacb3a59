//! Nodes with IPv6 addresses and DNS names, and moving nodes to new addresses.

use std::process::Command;
use std::time::Duration;

use conclave_chaos_tests::hosts::{Hosts, on_three_hosts};
use conclave_chaos_tests::{TestCluster, poll_until};
use serde_json::json;

use crate::faults::nodes::irreversible::wait_for_steps;

const TIMEOUT: Duration = Duration::from_secs(180);
const IPV6: [(u8, &str); 3] = [(1, "fd77:1::2"), (2, "fd77:2::2"), (3, "fd77:3::2")];
const BLUEPRINT: &str = "node_templates:
  app: {type: cloudify.nodes.Root, interfaces: {cloudify.interfaces.lifecycle: {start: start.py}}}
";
const SCRIPT: &str =
    "from cloudify import ctx\nctx.instance.runtime_properties['script'] = len(ctx.get_resource('start.py'))\n";

pub(crate) fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Gives host N the address `fd77:N::2`, and the name `nodeN.test` for its IPv4 address.
pub(crate) fn add_addresses(test: &TestCluster, hosts: &Hosts) {
    let mut names = String::from("127.0.0.1 localhost\n");
    shell("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding");
    for number in 1..=3 {
        let on_host = format!("nsenter --net={} ip", hosts.namespace(number).display());
        shell(&format!(
            "ip address add fd77:{number}::1/64 dev host{number} nodad
            {on_host} address add fd77:{number}::2/64 dev eth0 nodad
            {on_host} -6 route add default via fd77:{number}::1"
        ));
        names += &format!("{} node{number}.test\n", test.cluster.node(number).address);
    }
    let file = test.dir().join("hosts");
    std::fs::write(&file, names).unwrap();
    shell(&format!("mount --bind {} /etc/hosts", file.display()));
}

/// Stops nodes, gives them new addresses as the manual describes, and starts them.
pub(crate) async fn move_nodes(test: &TestCluster, moves: &[(u8, &str)]) {
    futures::future::join_all(moves.iter().map(|(number, _)| test.stop(*number))).await;
    let assignments: Vec<String> = moves
        .iter()
        .map(|(number, address)| format!("node{number}={address}"))
        .collect();
    let command: Vec<&str> = ["cluster", "set-addresses"]
        .into_iter()
        .chain(assignments.iter().map(String::as_str))
        .collect();
    for (number, address) in moves {
        let file = test.cluster.layout().node(*number).config_file();
        let mut config = conclave_config::load(&file).unwrap();
        config.node.address = (*address).to_owned().try_into().unwrap();
        let rejected = test.conclave(*number, &command).unwrap_err();
        assert!(rejected.contains("give both the new address"), "{rejected}");
        std::fs::write(&file, json!(config).to_string()).unwrap();
        let rejected = test.conclave(*number, &["config", "check"]).unwrap_err();
        assert!(rejected.contains("cluster set-addresses"), "{rejected}");
        test.conclave(*number, &command).unwrap();
    }
    for (number, _) in moves {
        test.cluster.start(*number).await.unwrap();
    }
    wait_until_healthy(test, moves).await;
}

async fn wait_until_healthy(test: &TestCluster, addresses: &[(u8, &str)]) {
    let is_healthy = |via_node| {
        test.conclave(via_node, &["status"]).is_ok_and(|status| {
            let nodes = status["nodes"].as_array().unwrap();
            status["status"] == "healthy"
                && addresses
                    .iter()
                    .all(|(number, address)| nodes[usize::from(*number) - 1]["address"] == *address)
        })
    };
    let poll = || async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        (1..=3).all(is_healthy).then_some(())
    };
    if poll_until(TIMEOUT, poll).await.is_none() {
        test.fail(&format!(
            "the cluster is not healthy at {addresses:?}: {:?}",
            test.conclave(1, &["status"])
        ));
    }
}

/// Creates and installs a deployment through a node's new address, with certificate verification.
async fn install_through(test: &TestCluster, host: &str, id: &str) {
    let url = format!("https://{host}");
    let ca = test.cluster.ca_file();
    let client = conclave_localcluster::RestClient::new(&url, &url, &ca, test.cluster.admin()).unwrap();
    let execution = conclave_chaos_tests::install(&client, "app", id).await.unwrap();
    let status = || async {
        let execution = client
            .get(&format!("/api/v3.1/executions/{execution}"))
            .await
            .unwrap()
            .body;
        (!execution["ended_at"].is_null()).then_some(execution)
    };
    let ended = poll_until(TIMEOUT, status).await;
    assert_eq!(
        ended.as_ref().map(|execution| &execution["status"]),
        Some(&json!("terminated")),
        "{ended:?}"
    );
}

async fn move_to_names_and_ipv6(test: &TestCluster, hosts: &Hosts) {
    add_addresses(test, hosts);
    test.api(1).upload("app", BLUEPRINT, &[("start.py", SCRIPT)]).await;

    move_nodes(test, &[(3, "node3.test")]).await;
    install_through(test, "node3.test", "named").await;
    assert_eq!(wait_for_steps(test, 1, "address_changed", 1).await.len(), 1);

    move_nodes(test, &IPV6).await;
    install_through(test, "[fd77:2::2]", "ipv6").await;
}

#[test]
fn nodes_move_to_names_and_ipv6_without_losing_data() {
    on_three_hosts(json!({}), move_to_names_and_ipv6);
}

#[test]
#[ignore = "extended suite `full`; the test above moves nodes without RabbitMQ"]
fn complete_nodes_move_to_ipv6_and_survive_a_partition_there() {
    let Some(hosts) = Hosts::new(3) else { return };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let test = TestCluster::on_first_hosts(&hosts, 3).await;
        move_to_names_and_ipv6(&test, &hosts).await;
        let report = test.conclave(1, &["drill", "cut:leader", "--yes", "--max-pause", "60"]);
        assert!(report.is_ok(), "{report:?}");
        wait_until_healthy(&test, &IPV6).await;
    });
}

//! The nodes request the virtual IP as its users do, and move it away from a node on which it does not work.

use std::process::Command;

use serde_json::Value;

use super::testbed::{Testbed, with_testbed};

impl Testbed<'_> {
    /// Drops a node's packets for the virtual IP, as port security does. Its link stays up.
    fn filter_address(&self, node: u8) {
        let rule = format!("iifname eth1 ip daddr {} drop", self.address);
        let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
        self.nft(node, &format!("table ip port_security {{ {chain}; }}"));
    }

    fn allow_address(&self, node: u8) {
        self.nft(node, "delete table ip port_security");
    }

    fn nft(&self, node: u8, commands: &str) {
        let namespace = format!("--net={}", self.hosts.namespace(node).display());
        let status = Command::new("nsenter").args([&namespace, "nft", commands]).status();
        assert!(status.unwrap().success());
    }

    async fn start_confirmed(&self) -> u8 {
        self.set_address(&self.address).unwrap();
        let holder = self.wait_for_leader_to_hold().await;
        let is_reached = |status: &Value| {
            let ports = status["virtual_ip"]["reachable_ports"].as_array();
            ports.is_some_and(|ports| {
                [443, 5671, 8500, 53333]
                    .iter()
                    .all(|port| ports.contains(&(*port).into()))
            })
        };
        self.test
            .wait_for_status(1, "the probes of all ports", is_reached)
            .await;
        holder
    }
}

#[test]
fn the_virtual_ip_leaves_a_holder_that_users_cannot_reach() {
    with_testbed("192.0.2.", async |bed| {
        let holder = bed.start_confirmed().await;
        bed.filter_address(holder);
        let cause = bed.test.wait_for_cause(1, "virtual_ip_avoids_node").await;
        assert_eq!(cause["what"], format!("node{holder}/virtual_ip"));
        bed.wait_for_write().await;
        let record = bed.test.client(1).get_status("/v1/cluster/availability").await.unwrap();
        assert!(record["outages"].to_string().contains("virtual_ip"), "{record}");

        bed.allow_address(holder);
        bed.conclave(1, &format!("cluster set-active node{holder}"));
        bed.wait_for_holder(1, |node| node == holder).await;
        let is_forgotten = |status: &Value| !status["causes"].to_string().contains("virtual_ip");
        bed.test
            .wait_for_status(1, "the end of the warning", is_forgotten)
            .await;
    });
}

#[test]
#[ignore = "extended suite `full`; the simulation covers an address that works on one node"]
fn a_drill_fails_if_the_virtual_ip_works_on_one_node_only() {
    with_testbed("192.0.2.", async |bed| {
        let holder = bed.start_confirmed().await;
        (1..=3)
            .filter(|node| *node != holder)
            .for_each(|node| bed.filter_address(node));
        let step = format!("kill:node{holder}");
        assert!(bed.test.conclave(1, &["drill", "--yes", &step]).is_err());
        let report = bed.test.client(1).get_status("/v1/cluster/drills/1").await.unwrap();
        assert_eq!(report["steps"][0]["was_served"], false, "{report}");
        bed.wait_for_write().await;
    });
}

#[test]
#[ignore = "extended suite `full`; regular tests cover the other configurations"]
fn a_node_outside_the_users_network_can_opt_out() {
    with_testbed("192.0.2.", async |bed| {
        bed.test.stop(3).await;
        bed.hosts.ip(3, "link set eth1 down");
        let file = bed.test.cluster.layout().node(3).config_file();
        let mut config = conclave_config::load(&file).unwrap();
        config.virtual_ip.never_hold = true;
        std::fs::write(&file, serde_json::json!(config).to_string()).unwrap();
        bed.test.cluster.start(3).await.unwrap();
        let holder = bed.start_confirmed().await;
        bed.conclave(1, "cluster set-active node3");
        let is_healthy = |status: &Value| status["status"] == "healthy" && status["leader"]["name"] == "node3";
        bed.test.wait_for_status(1, "a healthy cluster", is_healthy).await;
        assert_eq!(bed.hosts_with_address(), [holder]);
    });
}

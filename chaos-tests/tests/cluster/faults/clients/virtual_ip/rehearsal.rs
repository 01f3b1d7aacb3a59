//! The virtual IP belongs to the cluster that owns the backups.

use std::time::Duration;

use conclave_chaos_tests::hosts::Hosts;
use conclave_chaos_tests::{Quiet, TestCluster, wait_for};
use serde_json::json;

use crate::faults::backup::{BackupDir, set_section};

const ADDRESS: &str = "192.0.2.10";
const TIMEOUT: Duration = Duration::from_secs(90);

fn run(test: &TestCluster, command: &str) {
    let arguments: Vec<&str> = command.split(' ').collect();
    test.conclave(1, &arguments).unwrap_or_else(|error| test.fail(&error));
}

fn holders(hosts: &Hosts) -> Vec<u8> {
    let query = format!("address show to {ADDRESS}");
    (1..=2).filter(|host| !hosts.ip(*host, &query).is_empty()).collect()
}

async fn wait_for_holder(hosts: &Hosts, host: u8) {
    let is_holder = || async { (holders(hosts) == [host]).then_some(()) };
    wait_for(&format!("host {host} to hold the address"), TIMEOUT, is_holder).await;
}

#[test]
fn a_released_copy_gets_the_virtual_ip_only_through_a_claim() {
    let Some(hosts) = Hosts::new(2) else { return };
    hosts.add_shared_segment();
    tokio::runtime::Runtime::new().unwrap().block_on(check(&hosts));
}

async fn check(hosts: &Hosts) {
    let backups = BackupDir::new();
    let production = TestCluster::minimal_on_first_hosts(hosts, 1).await;
    set_section(&production, 1, &backups.section(json!({})));
    run(&production, "cluster restart --rolling");
    run(
        &production,
        &format!("cluster settings set virtual_ip.address={ADDRESS}"),
    );
    wait_for_holder(hosts, 1).await;
    run(&production, "backup create");

    let copy = production.start_second_cluster(hosts, 2).await;
    copy.cluster.down(false, &Quiet).await.unwrap();
    std::fs::remove_dir_all(copy.cluster.node(1).data_dir).unwrap();
    std::fs::copy(production.cluster.ca_file(), copy.cluster.ca_file()).unwrap();
    set_section(&copy, 1, &backups.section(json!({})));
    run(&copy, "backup restore");
    copy.cluster.start(1).await.unwrap();
    let release = || async { copy.conclave(1, &["backup", "hold", "release", "--all"]).ok() };
    wait_for("the release", TIMEOUT, release).await;

    production.cluster.down(false, &Quiet).await.unwrap();
    copy.wait_for_status(1, "the end of the hold", |status| status["held"] == false)
        .await;
    copy.wait_for_cause(1, "cluster_unclaimed").await;
    // A cluster that wants a free address takes it within this time.
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(holders(hosts).is_empty());
    production.cluster.start(1).await.unwrap();
    wait_for_holder(hosts, 1).await;

    let claim = ["backup", "claim", "--discard-archived-writes"];
    let claimed = copy.conclave(1, &claim).unwrap_or_else(|error| copy.fail(&error));
    assert_eq!(claimed["virtual_ip"]["holder"], "node1", "{claimed}");
    production.wait_for_cause(1, "cluster_unclaimed").await;
    wait_for_holder(hosts, 2).await;
    assert!(copy.is_ready(1).await && !production.is_ready(1).await);
    // A claim that was a mistake is undone in the same way.
    copy.cluster.down(false, &Quiet).await.unwrap();
    run(&production, "backup claim --discard-archived-writes");
    wait_for_holder(hosts, 1).await;

    // The copy was stopped as the production cluster, and must not take the free address when it returns.
    production.cluster.down(false, &Quiet).await.unwrap();
    let acquisitions = || copy.log(1).matches("taking the virtual IP").count();
    let before = acquisitions();
    assert!(before > 0);
    copy.cluster.start(1).await.unwrap();
    copy.wait_for_cause(1, "cluster_unclaimed").await;
    assert_eq!(acquisitions(), before);
    assert!(holders(hosts).is_empty());

    // A claim in a subnet that the address does not fit succeeds, and does not report a holder.
    hosts.ip(2, "address flush dev eth1");
    let claimed = copy.conclave(1, &claim).unwrap_or_else(|error| copy.fail(&error));
    assert_eq!(
        claimed["virtual_ip"],
        json!({"address": ADDRESS, "name": null, "holder": null})
    );
    hosts.ip(2, "address add 198.51.100.12/24 dev eth1");
    let with_address = ["backup", "claim", "--virtual-ip", "198.51.100.10"];
    for is_changed in [true, false] {
        let claimed = copy
            .conclave(1, &with_address)
            .unwrap_or_else(|error| copy.fail(&error));
        assert_eq!(claimed["virtual_ip"]["holder"], "node1", "{claimed}");
        assert_eq!(claimed["changed"], is_changed, "{claimed}");
    }
}

//! The rows in which a network or a disk fails only partly.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use conclave_chaos_tests::hosts::{Hosts, on_three_hosts};
use conclave_chaos_tests::{Scripted, TestCluster, wait_for};
use conclave_runtime::clock;
use conclave_runtime::process::{Process, kill_all};
use conclave_status::Availability;
use futures::future::join_all;
use serde_json::{Value, json};

use super::assert_works;
use crate::faults::health::{ALL, TIMEOUT, has_cause, make_active, wait_for_healthy};
use crate::faults::nodes::addresses::{add_addresses, move_nodes, shell};

/// Runs a fault on a cluster whose active node is node 1, and then checks that all nodes work.
fn check_fault(name: &str, fault: impl AsyncFnOnce(&TestCluster, &Hosts, &Scripted)) {
    on_three_hosts(Value::Null, async |test, hosts| {
        let work = Scripted::create(&test.client(1), "work").await;
        make_active(test, 1).await;
        fault(test, hosts, &work).await;
        assert_works(test, &work, name).await;
    });
}

fn assert_doctor_reports(test: &TestCluster, number: u8, name: &str, verdict: &str) {
    let config = test.cluster.layout().node(number).config_file();
    let mut doctor = test.cluster.command(number);
    let output = doctor
        .args(["doctor", "--json", "--config"])
        .arg(config)
        .output()
        .unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let checks = report["checks"].as_array().unwrap();
    let is_reported = checks
        .iter()
        .any(|check| check["name"] == name && check["verdict"] == verdict);
    assert!(is_reported, "{name} should be {verdict}: {report}");
}

async fn wait_for_roles_to_leave_node_1(test: &TestCluster) {
    let have_moved = |status: &Value| {
        let leader = status["leader"]["id"].as_u64();
        status["database"]["primary"] != 1 && leader.is_some_and(|leader| leader != 1)
    };
    test.wait_for_status(2, "the roles to leave node1", have_moved).await;
}

/// Creates eight secrets concurrently, which takes several pooled connections.
async fn write_secrets(test: &TestCluster, number: u8, prefix: &str) {
    let api = test.api(number);
    let write = async |index| {
        let request = format!("PUT /secrets/{prefix}{index}");
        api.send(&request, json!({"value": "v"})).await
    };
    join_all((0..8).map(write)).await;
}

async fn power_off(test: &TestCluster, number: u8) {
    let manager = test.cluster.manager(number).unwrap();
    test.cluster.kill(number);
    manager.wait_for_exit().await;
    let node = test.cluster.layout().node(number).dir;
    let is_on_node = |process: &Process| process.working_dir().is_some_and(|dir| dir.starts_with(&node));
    kill_all(is_on_node).await.unwrap();
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn reverted_disk() {
    check_fault("a reverted disk", async |test, _, _| {
        let disk = test.cluster.node(1).data_dir.display().to_string();
        let image = test.dir().join("image").display().to_string();
        test.conclave(1, &["cluster", "failover", "pause"]).unwrap();
        power_off(test, 1).await;
        shell(&format!("cp -a '{disk}' '{image}'"));
        test.cluster.start(1).await.unwrap();
        test.assert_status_matches_writes(&ALL, &[]).await;
        make_active(test, 1).await;
        write_secrets(test, 2, "before").await;

        power_off(test, 1).await;
        shell(&format!(
            "find '{disk}' -mindepth 1 -delete; cp -a '{image}/.' '{disk}'"
        ));
        test.cluster.start(1).await.unwrap();
        test.assert_status_matches_writes(&ALL, &[]).await;
        test.conclave(2, &["cluster", "failover", "resume"]).unwrap();
        write_secrets(test, 2, "after").await;
        for primary in [1, 2] {
            make_active(test, primary).await;
            let keys = test.api(primary).column("/secrets", "key").await;
            assert_eq!(keys.len(), 16, "node{primary} has lost writes: {keys:?}");
        }
    });
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn short_cut_of_the_whole_network() {
    check_fault("a short cut", async |test, hosts, _| {
        // A clone replaces the data directory, and a rewind does not.
        let directory_inode = |number| {
            let data = test.cluster.node(number).data_dir.join("postgres/data");
            std::os::unix::fs::MetadataExt::ino(&data.metadata().unwrap())
        };
        let directories = ALL.map(directory_inode);
        for cut in [Duration::from_millis(12_500), Duration::from_millis(13_500)] {
            hosts.isolate(1);
            hosts.isolate(2);
            tokio::time::sleep(cut).await;
            assert_outage_is_counted(test).await;
            hosts.heal();
            test.assert_status_matches_writes(&ALL, &[]).await;
            test.wait_for_recovery(1).await;
            assert_eq!(ALL.map(directory_inode), directories, "an intact node was cloned");
        }
    });
}

/// Checks that an ongoing outage has a start that precedes the request, and lowers the availability.
async fn assert_outage_is_counted(test: &TestCluster) {
    let requested_at = clock::now();
    let response = test.client(2).get_status("/v1/cluster/availability").await.unwrap();
    let record: Availability = serde_json::from_value(response).unwrap();
    assert!(
        record.unavailable_since.is_some_and(|since| since < requested_at),
        "{record:?}"
    );
    assert!(record.availability.is_some_and(|share| share < 1.0), "{record:?}");
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn mtu_black_hole() {
    check_fault("an MTU black hole", async |test, hosts, _| {
        assert_doctor_reports(test, 2, "MTU to 10.77.0.11", "ok");
        hosts.drop_in_transit(1, "meta length > 1400");
        let started = Instant::now();
        wait_for_roles_to_leave_node_1(test).await;
        println!("the roles moved after {:.1?}", started.elapsed());
        test.assert_status_matches_writes(&[2, 3], &[1]).await;
        test.wait_for_cause(2, "mtu_black_hole").await;
        assert_doctor_reports(test, 2, "MTU to 10.77.0.11", "failed");
        let cause = test.wait_for_cause(2, "node_unreachable").await;
        assert!(cause["remedy"].as_str().unwrap().contains("MTU"), "{cause}");
        hosts.end_drops_in_transit();

        // Without a failover, the standbys keep waiting for WAL. That is not a hang of their servers.
        make_active(test, 1).await;
        test.conclave(2, &["cluster", "failover", "pause"]).unwrap();
        hosts.drop_in_transit(1, "meta length > 1400");
        for _ in 0..30 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let status = test.status(2).await.unwrap();
            for code in ["postgres_hung", "network_link", "packet_loss"] {
                assert!(!has_cause(&status, code), "{}", status["causes"]);
            }
        }
        test.assert_status_matches_writes(&[], &ALL).await;
        assert_outage_is_counted(test).await;
        hosts.end_drops_in_transit();
    });
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn packet_loss() {
    check_fault("packet loss", async |test, hosts, _| {
        hosts.drop_in_transit(3, "numgen random mod 100 < 10");
        let cause = test.wait_for_cause(1, "packet_loss").await;
        assert!(cause.to_string().contains("node3"), "{cause}");
        test.assert_status_matches_writes(&ALL, &[]).await;
        let is_seen_by_node_1 = |status: &Value| has_cause(&status["nodes"][0], "packet_loss");
        test.wait_for_status(1, "packet loss on node1", is_seen_by_node_1).await;
        assert_doctor_reports(test, 1, "packet loss", "warning");
        hosts.end_drops_in_transit();
        test.wait_for_status(1, "the end of the loss", |status| !has_cause(status, "packet_loss"))
            .await;
    });
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn flapping_node() {
    check_fault("a flapping node", async |test, _, _| {
        for _ in 0..3 {
            test.stop(3).await;
            test.cluster.start(3).await.unwrap();
            wait_for_healthy(test, 1).await;
        }
        for _ in 0..3 {
            test.cluster.manager(3).unwrap().kill().await.unwrap();
            test.cluster.start(3).await.unwrap();
            test.wait_for_recovery(1).await;
        }
        let cause = test.wait_for_cause(1, "node_flapping").await;
        assert_eq!(cause["what"], "node3/stability");
        assert!(
            cause["why"].as_str().unwrap().contains("unplanned restarts: 3"),
            "{cause}"
        );
    });
}

/// Limits the inodes of a node's tmpfs, and takes all that are free.
fn use_up_inodes(disk: &Path, spool: &Path) {
    const INODES: u32 = 20_000;
    shell(&format!("mount -o remount,nr_inodes={INODES} '{}'", disk.display()));
    std::fs::create_dir(spool).unwrap();
    let error = (0..INODES).find_map(|number| std::fs::File::create(spool.join(number.to_string())).err());
    assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn no_free_inodes() {
    check_fault("no free inodes", async |test, _, work| {
        let disk = test.cluster.node(1).data_dir;
        let spool = disk.join("spool");
        use_up_inodes(&disk, &spool);
        let cause = test.wait_for_cause(2, "disk_low").await;
        assert_eq!(cause["what"], "node1/disk");
        assert!(cause["why"].as_str().unwrap().contains("inodes"), "{cause}");
        wait_for_roles_to_leave_node_1(test).await;
        test.assert_status_matches_writes(&[2, 3], &[]).await;
        for _ in 0..6 {
            assert_ne!(work.run(&test.client(2), "true").await.node, 1);
        }
        let rejected = test.api(1).try_upload("rejected", "", &[]).await.unwrap_err();
        assert!(rejected.contains("inodes"), "{rejected}");
        assert_doctor_reports(test, 1, "disk space", "failed");
        std::fs::remove_dir_all(spool).unwrap();
    });
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn dropped_idle_connections() {
    const IDLE_SECONDS: u64 = 15;
    check_fault("dropped idle connections", async |test, hosts, _| {
        // The firewall first adopts the open connections, and then drops the packets of those that it has forgotten.
        let settings = Path::new("/proc/sys/net/netfilter");
        hosts.drop_in_transit(2, "ct state invalid tcp dport 15432 tcp flags & (psh | fin) == psh");
        hosts.drop_in_transit(2, "ct state invalid");
        std::fs::write(
            settings.join("nf_conntrack_tcp_timeout_established"),
            IDLE_SECONDS.to_string(),
        )
        .unwrap();
        write_secrets(test, 2, "first").await;
        write_secrets(test, 2, "second").await;
        tokio::time::sleep(Duration::from_secs(IDLE_SECONDS)).await;
        std::fs::write(settings.join("nf_conntrack_tcp_loose"), "0").unwrap();
        tokio::time::sleep(Duration::from_secs(IDLE_SECONDS + 5)).await;
        write_secrets(test, 2, "third").await;
        // A retry could hide a forgotten connection, so the first rules count the dropped database requests.
        let counters = shell("nft list table ip transit | grep 'dport 15432'");
        assert!(counters.lines().all(|rule| rule.contains("packets 0 ")), "{counters}");
    });
}

#[test]
#[ignore = "deploy/test --extended matrix"]
fn failed_name_server() {
    // The nodes' certificates lose their IP addresses, so this row uses the command line instead of `check_fault`.
    on_three_hosts(Value::Null, async |test, hosts| {
        // This name server is on the router, and never responds.
        let _name_server = std::net::UdpSocket::bind("10.77.1.1:53").unwrap();
        let resolver = test.dir().join("resolv.conf");
        std::fs::write(&resolver, "nameserver 10.77.1.1\n").unwrap();
        shell(&format!("mount --bind '{}' /etc/resolv.conf", resolver.display()));
        add_addresses(test, hosts);
        move_nodes(test, &[(1, "node1.test"), (2, "node2.test"), (3, "node3.test")]).await;
        test.conclave(1, &["cluster", "set-active", "node1"]).unwrap();

        std::fs::write(test.dir().join("hosts"), "127.0.0.1 localhost\n").unwrap();
        assert_doctor_reports(test, 2, "name node1.test", "warning");
        // A failover and a restart both need new connections.
        power_off(test, 1).await;
        let has_moved = |status: &Value| status["database"]["primary"] != 1;
        let failover = || async { test.conclave(2, &["status"]).ok().filter(has_moved) };
        wait_for("a failover", TIMEOUT, failover).await;
        test.cluster.start(1).await.unwrap();
        for number in ALL {
            let is_healthy = |status: &Value| status["status"] == "healthy";
            let status = || async { test.conclave(number, &["status"]).ok().filter(is_healthy) };
            wait_for("a healthy `conclave status`", TIMEOUT, status).await;
        }
    });
}

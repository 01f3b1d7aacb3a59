//! The shipped scrape configuration and alert rules, in a real Prometheus.

use std::process::{Command, Stdio};
use std::time::Duration;

use conclave_chaos_tests::hosts::on_three_hosts;
use conclave_chaos_tests::{TestCluster, package_dir, poll_until};
use serde_json::{Value, json};

use crate::faults::backup::BackupDir;
use crate::faults::nodes::self_healing::fill_disk;

const TIMEOUT: Duration = Duration::from_secs(90);
const ADDRESS: &str = "127.0.0.1:9090";

/// Starts Prometheus with the shipped files. Only the addresses and the times differ.
fn start_prometheus(test: &TestCluster) -> tokio::process::Child {
    let dir = test.dir().join("prometheus");
    std::fs::create_dir(&dir).unwrap();
    let shipped = |name| std::fs::read_to_string(package_dir().join("../deploy/prometheus").join(name)).unwrap();
    let config = shipped("prometheus.yml")
        .replace("192.0.2.10", &test.cluster.node(1).address)
        .replace("15s", "2s");
    let rules = shipped("alerts.yml").replace("26 * 3600", "2");
    let rules: Vec<&str> = rules.lines().filter(|line| !line.trim().starts_with("for:")).collect();
    std::fs::write(dir.join("prometheus.yml"), config).unwrap();
    std::fs::write(dir.join("alerts.yml"), rules.join("\n")).unwrap();
    std::fs::copy(test.cluster.ca_file(), dir.join("ca.pem")).unwrap();
    tokio::process::Command::new("prometheus")
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--log.level=warn",
            "--web.listen-address",
            ADDRESS,
        ])
        .current_dir(dir)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

/// Returns the firing alerts, each as its name followed by its code or its node.
fn firing() -> Vec<String> {
    let output = Command::new("curl")
        .args(["--silent", &format!("http://{ADDRESS}/api/v1/alerts")])
        .output()
        .unwrap();
    let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let alerts = response["data"]["alerts"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|alert| alert["state"] == "firing");
    let describe = |labels: &Value| {
        ["alertname", "code", "node"]
            .iter()
            .filter_map(|label| labels[label].as_str())
            .collect::<Vec<_>>()
            .join(" ")
    };
    alerts.map(|alert| describe(&alert["labels"])).collect()
}

async fn wait_for_alerts(test: &TestCluster, description: &str, condition: impl Fn(&[String]) -> bool) {
    if poll_until(TIMEOUT, || async { condition(&firing()).then_some(()) })
        .await
        .is_none()
    {
        test.fail(&format!(
            "timed out waiting for {description}; these alerts are firing: {:?}",
            firing()
        ));
    }
}

async fn assert_fire(test: &TestCluster, expected: &[&str]) {
    let are_firing = |firing: &[String]| expected.iter().all(|alert| firing.iter().any(|actual| actual == alert));
    wait_for_alerts(test, &expected.join(", "), are_firing).await;
}

#[test]
fn each_fault_fires_its_alert() {
    let backups = BackupDir::new();
    on_three_hosts(json!({"backup": backups.section(json!({}))}), async |test, hosts| {
        let _prometheus = start_prometheus(test);
        let expected = [
            "ConclaveAtRisk no_base_backup",
            "ConclaveBackupTooOld",
            "ConclaveRecoveryPointTooOld",
        ];
        let without_backup = |firing: &[String]| firing == expected;
        wait_for_alerts(test, "only the missing backup", without_backup).await;
        let primary = test.wait_for_recovery(1).await;
        test.conclave(primary, &["backup", "create"])
            .unwrap_or_else(|error| test.fail(&error));
        wait_for_alerts(test, "only the backup's age", |firing| {
            firing == ["ConclaveBackupTooOld"]
        })
        .await;

        let standby = primary % 3 + 1;
        let other = (primary + 1) % 3 + 1;
        let down = format!("ConclaveNodeDown node{standby}");
        hosts.isolate(standby);
        let is_only_down = |firing: &[String]| firing == [down.as_str(), "ConclaveBackupTooOld"];
        wait_for_alerts(test, "one alert for a node that is cut off", is_only_down).await;
        hosts.heal();
        test.wait_for_recovery(1).await;

        fill_disk(test, standby, 150 << 20);
        hosts.block(other, "input", "udp dport 8301");
        hosts.block(other, "output", "tcp dport 22000");
        test.conclave(primary, &["cluster", "drain", &format!("node{other}")])
            .unwrap();
        test.conclave(primary, &["cluster", "failover", "pause"]).unwrap();
        assert_fire(
            test,
            &[
                "ConclaveDegraded disk_low",
                "ConclaveDegraded network_link",
                "ConclaveDegraded file_port_blocked",
                "ConclaveAtRisk node_drained",
                "ConclaveAtRisk failover_paused",
            ],
        )
        .await;

        hosts.block(primary, "input", "tcp dport 15432");
        assert_fire(
            test,
            &[
                "ConclaveUnavailable commits_blocked",
                "ConclaveDegraded standby_not_streaming",
            ],
        )
        .await;
        hosts.unblock(primary);

        test.cluster.kill(standby);
        assert_fire(test, &[&down]).await;
        test.cluster.kill(primary);
        assert_fire(
            test,
            &["ConclaveUnavailable no_quorum", "ConclaveUnavailable no_primary"],
        )
        .await;
        test.cluster.kill(other);
        assert_fire(test, &["ConclaveAllNodesDown"]).await;
    });
}

#[test]
fn alerts_fire_when_their_metrics_are_absent() {
    let dir = package_dir().join("../deploy/prometheus");
    let output = Command::new("promtool")
        .args(["test", "rules", "alerts_test.yml"])
        .current_dir(dir)
        .output();
    let output = output.unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
    );
}

//! Generates the table of docs/reference/status-api.md#prometheus-metrics from the nodes' `/metrics`.
//! `CONCLAVE_WRITE=1` updates the page.

use std::collections::BTreeMap;
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, database_only, package_dir, wait_for};
use serde_json::json;

use crate::faults::backup::BackupDir;

const HEADER: &str = "| Metric | Type | Description |\n| --- | --- | --- |\n";

/// Returns the table, or `None` while a node or one of the metrics is not available.
async fn table(test: &TestCluster) -> Option<String> {
    let mut rows = BTreeMap::new();
    for number in 1..=3 {
        let (_, exposition) = test.consul(number).get("/metrics").await?;
        let comments = |prefix| {
            let lines = exposition.lines();
            lines.filter_map(move |line| line.strip_prefix(prefix)?.split_once(' '))
        };
        let types: BTreeMap<&str, &str> = comments("# TYPE ").collect();
        // The page describes the metrics that have Consul's names separately.
        for (name, help) in comments("# HELP ").filter(|(name, _)| !name.starts_with("consul_")) {
            rows.insert(name.to_owned(), format!("| `{name}` | {} | {help} |\n", types[name]));
        }
    }
    let late = [
        "conclave_postgres_lag_bytes",
        "conclave_disk_used_bytes",
        "conclave_replication_lag_bytes",
        "conclave_backup_verification_passed",
        "conclave_availability_ratio",
        "conclave_executions_queued",
        "conclave_drill_passed",
    ];
    let is_complete = late.iter().all(|name| rows.contains_key(*name));
    is_complete.then(|| rows.into_values().collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_reference_is_up_to_date() {
    let backups = BackupDir::new();
    let mut config = database_only();
    config.insert(
        "backup".into(),
        backups.section(json!({"schedule": "0 0 29 2 *", "verify_schedule": "0 0 29 2 *"})),
    );
    let test = TestCluster::three_with(config).await;
    let mut drill = test.cluster.command(1);
    drill.args(["drill", "--yes", "--max-pause", "60", "switchover:standby", "--config"]);
    drill.arg(test.cluster.layout().node(1).config_file());
    // A drill is refused until the first backup exists.
    let run_drill = std::cell::RefCell::new(drill);
    let has_passed = || async { run_drill.borrow_mut().output().unwrap().status.success().then_some(()) };
    wait_for("a drill", Duration::from_secs(120), has_passed).await;
    let table = wait_for("the metrics of all nodes", Duration::from_secs(120), || table(&test)).await;
    let path = package_dir().join("../docs/reference/status-api.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (introduction, stored) = page.split_once(HEADER).unwrap();
    if std::env::var_os("CONCLAVE_WRITE").is_some() {
        std::fs::write(&path, format!("{introduction}{HEADER}{table}")).unwrap();
    } else {
        assert_eq!(stored, table, "the page is out of date; rerun with CONCLAVE_WRITE=1");
    }
}

//! Backups, snapshots and recovery.

mod aged;
mod boundaries;
mod cluster_settings;
mod complete;
mod copies;
mod database;
mod disaster_recovery;
mod external;
mod failover;
mod fidelity;
mod full_target;
mod hold;
mod idle;
mod keys;
mod lifecycle_rules;
mod long_term;
mod newer_data;
mod one_history;
mod reporting;
mod second_target;
mod snapshots;
mod target;

use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_chaos_tests::{TestCluster, call, database_only, wait_for};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The log message of a node that has waited for the backup target until its timeout.
const CLAIM_TIMEOUT_MESSAGE: &str = "timed out reading the claim";
const PASSPHRASE: &str = "correct horse battery";
const RECOVER: &[&str] = &["cluster", "recover", "--i-have-lost-the-majority"];

/// A directory for a target and its passphrase file.
pub(crate) struct BackupDir(tempfile::TempDir);

impl BackupDir {
    pub(crate) fn new() -> Self {
        let dir = Self(tempfile::tempdir().unwrap());
        std::fs::write(dir.passphrase_file(), PASSPHRASE).unwrap();
        dir
    }

    /// Returns a directory whose target version 0.6 has set up without encryption.
    fn unencrypted() -> Self {
        let dir = Self::new();
        std::fs::create_dir(dir.target()).unwrap();
        let target_file = json!({"version": 1, "id": "unencrypted", "key": null});
        std::fs::write(dir.target().join("target.json"), target_file.to_string()).unwrap();
        dir
    }

    fn target(&self) -> PathBuf {
        self.0.path().join("backups")
    }

    fn passphrase_file(&self) -> PathBuf {
        self.0.path().join("passphrase")
    }

    /// Returns a `backup` section with these additional keys.
    pub(crate) fn section(&self, more: Value) -> Value {
        let mut section =
            json!({"target": self.target(), "passphrase_file": self.passphrase_file(), "segment_seconds": 3});
        section
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        section
    }

    pub(crate) fn config(&self, more: Value) -> Map<String, Value> {
        let mut config = database_only();
        config.insert("backup".into(), self.section(more));
        config
    }
}

/// Replaces a node's `backup` section. Null removes it.
pub(crate) fn set_section(test: &TestCluster, node: u8, section: &Value) {
    let file = test.cluster.layout().node(node).config_file();
    let text = std::fs::read_to_string(&file).unwrap();
    let others = text.lines().filter(|line| !line.starts_with("backup:"));
    let others: String = others.map(|line| format!("{line}\n")).collect();
    std::fs::write(file, format!("{others}backup: {section}\n")).unwrap();
}

fn causes(status: &Value) -> Vec<String> {
    let describe = |cause: &Value| {
        format!(
            "{} {}",
            cause["code"].as_str().unwrap(),
            cause["what"].as_str().unwrap()
        )
    };
    status["causes"].as_array().unwrap().iter().map(describe).collect()
}

/// Waits until the status has exactly these causes, each as its code and its subject.
async fn wait_for_causes(test: &TestCluster, node: u8, expected: &[&str]) -> Value {
    let description = format!("exactly the causes {expected:?}");
    test.wait_for_status(node, &description, |status| causes(status) == expected)
        .await
}

fn recovery_point(status: &Value) -> Option<Timestamp> {
    status["recovery_point"].as_str()?.parse().ok()
}

/// Waits until everything that has happened so far can be restored, and returns the recovery point.
async fn wait_for_recovery_point(test: &TestCluster, node: u8) -> Timestamp {
    let now = conclave_runtime::clock::now();
    let is_later = |status: &Value| recovery_point(status).is_some_and(|point| point > now);
    recovery_point(&test.wait_for_status(node, "a later recovery point", is_later).await).unwrap()
}

#[track_caller]
fn assert_fails(test: &TestCluster, node: u8, arguments: &[&str], expected: &str) {
    let result = test.conclave(node, arguments);
    assert!(
        result.as_ref().is_err_and(|error| error.contains(expected)),
        "{arguments:?}: {result:?}"
    );
}

async fn wait_for_condition(description: &str, condition: impl Fn() -> bool) {
    wait_for(description, TIMEOUT, || async { condition().then_some(()) }).await;
}

/// Waits until an SQL condition is true on a server.
async fn wait_for_sql(server: &tokio_postgres::Client, condition: &str) {
    let sql = format!("SELECT WHERE {condition}");
    let query = || async { server.query_opt(&sql, &[]).await.unwrap() };
    wait_for(condition, TIMEOUT, query).await;
}

fn run(test: &TestCluster, node: u8, arguments: &[&str]) -> Value {
    test.conclave(node, arguments).unwrap_or_else(|error| test.fail(&error))
}

async fn api(test: &TestCluster, node: u8, method: &str, path: &str, body: Value) -> Value {
    let response = call(&test.client(node), method, &format!("/api/v3.1/{path}"), body).await;
    response.unwrap_or_else(|error| test.fail(&error))
}

async fn start(test: &TestCluster, node: u8) {
    test.cluster.start(node).await.unwrap();
    test.cluster
        .wait_serving(node, TIMEOUT)
        .await
        .unwrap_or_else(|error| test.fail(&error));
}

async fn wipe(test: &TestCluster) {
    test.cluster.down(false, &conclave_chaos_tests::Quiet).await.unwrap();
    for node in 1..=test.cluster.size() {
        std::fs::remove_dir_all(test.cluster.layout().node(node).data_dir()).unwrap();
    }
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = directory
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    entries
        .flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] })
        .collect()
}

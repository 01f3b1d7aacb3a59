//! Whole clusters of real processes, and what is done to them.
//!
//! The tests in `tests/` kill nodes and look at what clients see. They go through the programs and the public APIs alone.

mod addresses;
mod cfy;
pub mod clocks;
mod cluster;
mod consul;
mod database;
pub mod drill;
pub mod frozen;
pub mod hosts;
mod in_process;
pub mod ledger;
pub mod machine;
pub mod patroni;
mod plugin;
mod python;
pub mod resources;
pub mod sample;
mod scripted;
mod shared;
mod stored;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_localcluster::{Progress, RestClient};
use serde_json::{Value, json};

pub use addresses::AddressLock;
pub use cfy::Cfy;
pub use cluster::{TestCluster, database_only};
pub use consul::ConsulClient;
pub use database::{DatabaseClient, not_begun};
pub use plugin::pack_plugin;
pub use python::{cached, python_program, wagon};
pub use scripted::{ScriptRun, Scripted};

/// Where `cargo` has put the programs of this build: beside the test programs' folder. `CONCLAVE_PROGRAM` names another build's.
///
/// # Panics
/// When `conclave` has not been built.
#[must_use]
pub fn program() -> PathBuf {
    let own = std::env::current_exe().expect("a test is a program");
    let folder = own
        .parent()
        .and_then(Path::parent)
        .expect("tests lie in target/<profile>/deps");
    let program = std::env::var_os("CONCLAVE_PROGRAM").map_or_else(|| folder.join("conclave"), PathBuf::from);
    assert!(
        program.exists(),
        "{} is not there: `cargo build --workspace --bins` first",
        program.display()
    );
    program
}

/// The program that a benchmark measures: the one that was asked for, or the one beside the benchmark's own.
///
/// # Errors
/// When it is not there.
pub fn program_of_bench(asked: Option<&Path>) -> anyhow::Result<PathBuf> {
    let program = match asked {
        Some(path) => path.to_owned(),
        None => std::env::current_exe()?.with_file_name("conclave"),
    };
    anyhow::ensure!(program.exists(), "{} is not there: use deploy/bench", program.display());
    Ok(program)
}

/// The folder of this package in the clone that is tested.
///
/// Asked at run time: clones that share a target folder share the tests' programs.
///
/// # Panics
/// When cargo does not run the test.
#[must_use]
pub fn package_dir() -> PathBuf {
    let dir = std::env::var_os("CARGO_MANIFEST_DIR");
    dir.expect("cargo says where the package is: run this by cargo test")
        .into()
}

/// Progress that only shows when a test fails.
pub struct Quiet;

impl Progress for Quiet {
    fn step(&self, text: &str) {
        eprintln!("{text}");
    }
}

/// Waits until `look` gives a value, and panics with `what` when it does not within `limit`.
///
/// # Panics
/// When the time is over.
pub async fn wait_for<T, F, Fut>(what: &str, limit: Duration, look: F) -> T
where
    F: Fn() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let found = within(limit, look).await;
    found.unwrap_or_else(|| panic!("{what} did not happen within {} s", limit.as_secs()))
}

/// Looks until there is a value: `None` when there is none within `limit`.
pub async fn within<T, F, Fut>(limit: Duration, look: F) -> Option<T>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        if let Some(found) = look().await {
            return Some(found);
        }
        if started.elapsed() >= limit {
            return None;
        }
        // Long waits poll less often, which leaves the CPU to the servers.
        let pause = (started.elapsed() / 20).clamp(Duration::from_millis(20), Duration::from_millis(150));
        tokio::time::sleep(pause).await;
    }
}

/// A request whose answer must be good.
///
/// # Errors
/// What the API said.
pub async fn call(client: &RestClient, method: &str, path: &str, body: Value) -> Result<Value, String> {
    let body = if body.is_null() {
        Bytes::new()
    } else {
        body.to_string().into()
    };
    client
        .expect(method, path, body)
        .await
        .map_err(|error| error.to_string())
}

/// Uploads a blueprint made of these files.
///
/// # Errors
/// What the API said.
pub async fn upload(client: &RestClient, id: &str, files: &BTreeMap<&str, String>) -> Result<Value, String> {
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    for (name, content) in files {
        let path = folder.path().join(name);
        let made = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        made.and_then(|()| std::fs::write(&path, content))
            .map_err(|error| error.to_string())?;
    }
    let archive = conclave_archive::pack_tar_gz(folder.path(), id).map_err(|error| error.to_string())?;
    let uploaded = client
        .expect("PUT", &format!("/api/v3.1/blueprints/{id}"), archive.into())
        .await;
    uploaded.map_err(|error| error.to_string())
}

/// Creates a deployment and starts its install; the execution's id.
///
/// # Errors
/// What the API said.
pub async fn install(client: &RestClient, blueprint: &str, deployment: &str) -> Result<String, String> {
    let create = json!({"blueprint_id": blueprint, "inputs": {}});
    call(client, "PUT", &format!("/api/v3.1/deployments/{deployment}"), create).await?;
    let start = json!({"deployment_id": deployment, "workflow_id": "install"});
    let execution = call(client, "POST", "/api/v3.1/executions", start).await?;
    Ok(execution["id"].as_str().unwrap_or_default().to_owned())
}

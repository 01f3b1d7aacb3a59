//! Harness for end-to-end and fault-injection tests that run clusters of real processes.
//!
//! The tests in `tests/` kill nodes and check what clients observe. They use only the executables and the public APIs.

mod addresses;
pub mod aged;
pub mod agent_host;
mod api;
pub mod benchmark;
mod cfy;
pub mod clocks;
mod cluster;
mod consul;
mod database;
pub mod disks;
pub mod drill;
pub mod hosts;
mod in_process;
pub mod ledger;
pub mod patroni;
mod plugin;
mod python;
mod released_cluster;
pub mod resources;
mod script_deployment;
mod shared;
mod static_files;
pub mod statistics;
mod status;
pub mod suspended_processes;
pub mod webhook_receiver;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conclave_localcluster::{Progress, RestClient};
use serde_json::{Value, json};

pub use addresses::AddressLock;
pub use api::{Api, blueprint};
pub use cfy::Cfy;
pub use cluster::{TestCluster, database_only};
pub use consul::ConsulClient;
pub use database::{DatabaseClient, was_not_started};
pub use plugin::pack_plugin;
pub use python::{cached, python_program, wagon};
pub use script_deployment::{ScriptRun, Scripted};
pub use static_files::serve_directory;

/// Returns the path of this build's `conclave` executable, in the parent of the test binary's directory. Set
/// `CONCLAVE_PROGRAM` to use another build.
///
/// # Panics
/// If `conclave` has not been built.
#[must_use]
pub fn program() -> PathBuf {
    let test_binary = std::env::current_exe().expect("failed to locate the test binary");
    let dir = test_binary
        .parent()
        .and_then(Path::parent)
        .expect("test binaries are in target/<profile>/deps");
    let program = std::env::var_os("CONCLAVE_PROGRAM").map_or_else(|| dir.join("conclave"), PathBuf::from);
    assert!(
        program.exists(),
        "{} does not exist: run `cargo build --workspace --bins` first",
        program.display()
    );
    program
}

/// Returns this package's directory in the checkout under test.
///
/// The path is read at run time because checkouts that share a target directory also share the test binaries.
///
/// # Panics
/// If the test is not run by cargo.
#[must_use]
pub fn package_dir() -> PathBuf {
    let dir = std::env::var_os("CARGO_MANIFEST_DIR");
    dir.expect("CARGO_MANIFEST_DIR is not set: run this test with cargo")
        .into()
}

/// Progress reporter that writes to standard error, which the test runner only shows when a test fails.
pub struct Quiet;

impl Progress for Quiet {
    fn step(&self, text: &str) {
        eprintln!("{text}");
    }
}

/// Calls `poll` until it returns a value.
///
/// # Panics
/// If `timeout` expires first. The message includes `description`.
pub async fn wait_for<T, F, Fut>(description: &str, timeout: Duration, poll: F) -> T
where
    F: Fn() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let found = poll_until(timeout, poll).await;
    found.unwrap_or_else(|| panic!("{description} did not happen within {} s", timeout.as_secs()))
}

/// Like [`poll_until`], for work whose duration depends on the machine. The timeout restarts whenever `progress`
/// returns another value than at the previous timeout.
pub async fn poll_while_progressing<T, P, Poll, Progress>(
    timeout: Duration,
    progress: impl Fn() -> Progress,
    poll: impl Fn() -> Poll,
) -> Option<T>
where
    P: PartialEq,
    Progress: Future<Output = P>,
    Poll: Future<Output = Option<T>>,
{
    let mut previous = None;
    loop {
        if let Some(found) = poll_until(timeout, &poll).await {
            return Some(found);
        }
        let current = Some(progress().await);
        if current == previous {
            return None;
        }
        previous = current;
    }
}

/// Calls `poll` until it returns a value. Returns `None` if `timeout` expires first.
pub async fn poll_until<T, F, Fut>(timeout: Duration, poll: F) -> Option<T>
where
    F: Fn() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let started = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return Some(found);
        }
        if started.elapsed() >= timeout {
            return None;
        }
        // Long waits poll less often, which leaves the CPU to the servers.
        let pause = (started.elapsed() / 5).clamp(Duration::from_millis(20), Duration::from_millis(400));
        tokio::time::sleep(pause).await;
    }
}

/// Sends a REST request that is expected to succeed, and returns the response body.
///
/// # Errors
/// The error message if the request fails.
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

/// Uploads a blueprint that consists of the given files.
///
/// # Errors
/// The error message if packing or uploading fails.
pub async fn upload(client: &RestClient, id: &str, files: &BTreeMap<&str, String>) -> Result<Value, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    for (name, content) in files {
        let path = dir.path().join(name);
        let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        created
            .and_then(|()| std::fs::write(&path, content))
            .map_err(|error| error.to_string())?;
    }
    let archive = conclave_archive::pack_tar_gz(dir.path(), "blueprint").map_err(|error| error.to_string())?;
    let uploaded = client
        .expect("PUT", &format!("/api/v3.1/blueprints/{id}"), archive.into())
        .await;
    uploaded.map_err(|error| error.to_string())
}

/// Creates a deployment and starts its `install` workflow. Returns the execution ID.
///
/// # Errors
/// The error message if a request fails.
pub async fn install(client: &RestClient, blueprint: &str, deployment: &str) -> Result<String, String> {
    let create = json!({"blueprint_id": blueprint, "inputs": {}});
    call(client, "PUT", &format!("/api/v3.1/deployments/{deployment}"), create).await?;
    let start = json!({"deployment_id": deployment, "workflow_id": "install"});
    let execution = call(client, "POST", "/api/v3.1/executions", start).await?;
    Ok(execution["id"].as_str().unwrap_or_default().to_owned())
}

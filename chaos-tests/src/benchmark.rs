//! The harness of the benchmarks: their common arguments, their clusters and their result files.
//! [`crate::statistics`] summarizes their measurements.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_localcluster::{ClusterSpec, LocalCluster, Progress};
use futures::FutureExt;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

const HEALTHY_TIMEOUT: Duration = Duration::from_secs(300);

// The argument structs have no doc comments, because clap would show them as the benchmark's description.
#[derive(clap::Args)]
pub struct ProgramArgument {
    /// The `conclave` program. The default is the one beside this program.
    #[arg(long)]
    program: Option<PathBuf>,
}

impl ProgramArgument {
    /// Returns the program to measure.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn path(&self) -> Result<PathBuf> {
        let program = match &self.program {
            Some(path) => path.clone(),
            None => std::env::current_exe()?.with_file_name("conclave"),
        };
        ensure!(
            program.exists(),
            "{} does not exist: use deploy/bench",
            program.display()
        );
        Ok(program)
    }
}

#[derive(clap::Args)]
pub struct ClusterArguments {
    #[command(flatten)]
    pub program: ProgramArgument,
    /// The loopback address of the first node. The other nodes' addresses follow it.
    #[arg(long, default_value = "127.0.0.41", value_parser = parse_loopback_address)]
    pub first_address: Ipv4Addr,
}

impl ClusterArguments {
    /// Runs a benchmark that starts one cluster, and prints its results as one line of JSON.
    ///
    /// # Errors
    /// If the measurement fails, or the cluster cannot be stopped.
    pub async fn run(
        &self,
        config: Map<String, Value>,
        measure: impl AsyncFnOnce(&ClusterSpec) -> Result<Value>,
    ) -> Result<()> {
        let root = directory_in(&std::env::temp_dir())?;
        let specs = [three_nodes(root.path().join("cluster"), self.program.path()?, config)];
        report(&specs, measure(&specs[0])).await
    }
}

fn parse_loopback_address(text: &str) -> Result<Ipv4Addr> {
    let address: Ipv4Addr = text.parse()?;
    ensure!(address.is_loopback(), "a loopback address is expected");
    Ok(address)
}

/// Discards the progress of a cluster's start, which would interrupt a benchmark's table.
pub struct Silent;

impl Progress for Silent {
    fn step(&self, _: &str) {}
}

/// Prepares the process for many TLS connections, and parses its arguments.
///
/// # Errors
/// If the limit of open files cannot be raised.
pub fn init<Arguments: clap::Parser>() -> Result<Arguments> {
    conclave_net::install_crypto_provider();
    conclave_runtime::process::raise_open_file_limit()?;
    Ok(Arguments::parse())
}

/// Creates a temporary directory that the servers' system users can traverse.
///
/// # Errors
/// If `parent` is not writable.
pub fn directory_in(parent: &Path) -> Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("conclave-bench").tempdir_in(parent)?;
    std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o755))
        .context("failed to make the directory accessible to the servers")?;
    Ok(directory)
}

#[must_use]
pub fn three_nodes(dir: PathBuf, program: PathBuf, config: Map<String, Value>) -> ClusterSpec {
    ClusterSpec {
        nodes: 3,
        dir,
        program,
        config,
    }
}

/// Starts a cluster on loopback addresses, and waits until it is healthy.
///
/// # Errors
/// If that takes more than five minutes. The caller must still stop the cluster.
pub async fn start(spec: &ClusterSpec, first_address: Ipv4Addr) -> Result<LocalCluster> {
    let cluster = LocalCluster::up_at(spec, first_address, &Silent).await?;
    cluster.wait_healthy(1, HEALTHY_TIMEOUT).await?;
    Ok(cluster)
}

/// Awaits a measurement and prints its results. The clusters are stopped even if it fails or panics.
///
/// # Errors
/// If the measurement fails, or a cluster cannot be stopped.
pub async fn report(specs: &[ClusterSpec], measurement: impl Future<Output = Result<Value>>) -> Result<()> {
    let outcome = AssertUnwindSafe(measurement).catch_unwind().await;
    let mut stopped = Ok(());
    for cluster in specs.iter().flat_map(|spec| LocalCluster::load(&spec.dir)) {
        stopped = stopped.and(cluster.down(true, &Silent).await);
    }
    let results = outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    println!("{results}");
    stopped.context("failed to stop a cluster")
}

/// Replaces the value at a path of keys in a JSON file, and keeps the file's other results.
///
/// # Errors
/// If the file is not JSON, or cannot be written.
pub fn save_result(file: &Path, keys: &[&str], value: Value) -> Result<()> {
    let mut all: Value = match std::fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => json!({}),
        read => serde_json::from_slice(&read?).with_context(|| format!("read {}", file.display()))?,
    };
    let mut slot = &mut all;
    for key in keys {
        slot = &mut slot[*key];
    }
    *slot = value;
    std::fs::write(file, serde_json::to_vec_pretty(&all)?).with_context(|| format!("write {}", file.display()))
}

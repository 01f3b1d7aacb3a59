//! A cluster as it is after ten years of regular drills.
//!
//! Its first node is founded under a clock that is ten years behind, so every process of the test reads the real clock
//! afterwards. The timelines are written into the stopped node, because real failovers would take many minutes.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use conclave_cluster_state::database::{ChangeKind, DatabaseCommand, Lsn};
use conclave_cluster_state::{Command, NodeId};
use conclave_config::NodeConfig;
use conclave_consensus::{StoppedNode, identity_dir};
use conclave_localcluster::{ClusterSpec, FIRST_ADDRESS, LocalCluster};
use conclave_net::NodeIdentity;
use conclave_postgres::{Launcher, SegmentSize, StoppedDatabase, run_program};
use conclave_runtime::account::Account;
use serde_json::{Map, Value};

use crate::benchmark::Silent;
use crate::cluster::accessible_tempdir;
use crate::ledger::{open, superuser_login};
use crate::{AddressLock, TestCluster, clocks, poll_until, program};

const AGE_DAYS: u32 = 3653;
/// The timeline on which the cluster starts.
pub const TIMELINE: u32 = 500;
const TIMEOUT: Duration = Duration::from_secs(120);

impl TestCluster {
    /// Starts three nodes of an aged cluster.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub async fn aged(config: Map<String, Value>) -> Self {
        let addresses = AddressLock::wait().await;
        conclave_net::install_crypto_provider();
        let dir = accessible_tempdir();
        let spec = crate::benchmark::three_nodes(dir.path().join("cluster"), program(), config);
        let started = start(&spec, FIRST_ADDRESS, &[]).await;
        let started = started.map_err(|error| format!("{error:#}"));
        Self::adopt_and_wait(started, dir, Vec::new(), addresses).await
    }
}

/// Starts an aged cluster, and waits until it is healthy.
///
/// # Errors
/// If a step fails. The caller must still stop the cluster.
pub async fn start(spec: &ClusterSpec, first_address: Ipv4Addr, namespaces: &[PathBuf]) -> Result<LocalCluster> {
    let mut past = spec.clone();
    past.program = clocks::write_past_wrapper(&spec.program, &spec.dir.with_extension("past"), AGE_DAYS);
    // The backups of that time would have been pruned.
    past.config.remove("backup");
    let founded = LocalCluster::init(&past, first_address, namespaces, &Silent).await?;
    founded.start(1).await?;
    wait_for_command(&founded, "cluster status", |status| status["status"] == "healthy").await?;
    founded.down(false, &Silent).await?;

    let config = conclave_config::load(&founded.layout().node(1).config_file())?;
    add_timelines(&config).await?;
    std::fs::remove_file(&past.program)?;
    std::os::unix::fs::symlink(&spec.program, &past.program)?;

    founded.start(1).await?;
    let confirmation = "cluster certificates confirm-renewal";
    wait_for_command(&founded, confirmation, |result| result["confirmed"] == true).await?;
    wait_for_command(&founded, "cluster status", |status| status["status"] == "healthy").await?;
    std::fs::copy(identity_dir(&config.data_dir).join("ca.pem"), founded.ca_file())?;
    founded.down(false, &Silent).await?;

    let cluster = LocalCluster::up_in_namespaces(spec, first_address, namespaces, &Silent).await?;
    cluster.wait_healthy(1, TIMEOUT).await?;
    fill_wal_retention(&config).await?;
    Ok(cluster)
}

/// Repeats a command on the first node until its result is the expected one.
async fn wait_for_command(cluster: &LocalCluster, arguments: &str, is_expected: fn(&Value) -> bool) -> Result<()> {
    let run = || {
        let mut command = cluster.command(1);
        command.args(arguments.split(' ')).args(["--json", "--config"]);
        command.arg(cluster.layout().node(1).config_file()).output()
    };
    let find = || async { serde_json::from_slice(&run().ok()?.stdout).ok().filter(is_expected) };
    ensure!(
        poll_until(TIMEOUT, find).await.is_some(),
        "`conclave {arguments}` gave {:?}",
        run()?
    );
    Ok(())
}

/// Moves the stopped node of a cluster of one to [`TIMELINE`].
///
/// # Errors
/// If the node is running, or its files cannot be changed.
pub async fn add_timelines(config: &NodeConfig) -> Result<()> {
    let branch_points = add_timelines_to_database(config).await?;
    add_timelines_to_cluster_state(config, &branch_points).await
}

/// Moves the stopped database to [`TIMELINE`], with one segment for each earlier one. Returns where those end.
async fn add_timelines_to_database(config: &NodeConfig) -> Result<Vec<Lsn>> {
    let launcher = Launcher {
        bin: conclave_postgres::programs_dir(&config.data_dir, config.postgres_bin_dir.as_deref())?,
        account: Account::for_children(&config.accounts.postgres)?,
    };
    let data = config.data_dir.join("postgres/aged");
    std::fs::rename(config.data_dir.join("postgres/data"), &data)?;
    let control = launcher.control_data(&data).await?;
    let size = SegmentSize::try_from(control.segment_bytes).map_err(anyhow::Error::msg)?;
    let (_, mut segment) = size
        .parse_file_name(&control.redo_segment)
        .context("invalid segment name")?;

    let mut history = String::new();
    let mut branch_points = Vec::new();
    for parent in 1..TIMELINE {
        segment += 1;
        let branch_point = Lsn(segment * size.bytes());
        branch_points.push(branch_point);
        history += &format!("{parent}\t{branch_point}\tno recovery target specified\n\n");
        let file = data.join(format!("pg_wal/{:08X}.history", parent + 1));
        std::fs::write(&file, &history)?;
        launcher.account.chown(&file)?;
    }
    let mut reset = launcher.command("pg_resetwal", Path::new("/"));
    reset
        .arg(format!("--next-wal-file={}", size.file_name(TIMELINE, segment)))
        .arg(&data);
    run_program("pg_resetwal", reset, TIMEOUT).await?;
    StoppedDatabase::open(&config.data_dir, config.postgres_bin_dir.as_deref(), launcher.account)?.replace(&data)?;
    Ok(branch_points)
}

async fn add_timelines_to_cluster_state(config: &NodeConfig, branch_points: &[Lsn]) -> Result<()> {
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir))?;
    let node = NodeId(identity.node_id);
    let mut stopped = StoppedNode::open(&config.data_dir).await?;
    for (parent, at) in (1..).zip(branch_points.iter().copied()) {
        let epoch = stopped.state().database().last_epoch + 1;
        let kind = ChangeKind::Failover;
        let switch_lsn = Some(at);
        stopped.apply(Command::Database(DatabaseCommand::Claim { epoch, kind }))?;
        stopped.apply(Command::Database(DatabaseCommand::Choose {
            epoch,
            node,
            parent,
            at,
        }))?;
        stopped.apply(Command::Database(DatabaseCommand::Commit { epoch, switch_lsn }))?;
    }
    let peer_address = conclave_net::host_port(&config.node.address, config.ports.peer);
    stopped.recover(&identity, &peer_address).await?;
    Ok(())
}

/// Makes all nodes retain as many segments as `wal_keep_size` allows.
///
/// # Errors
/// If this is not the configuration of the running primary.
pub async fn fill_wal_retention(config: &NodeConfig) -> Result<()> {
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir))?;
    let mut login = superuser_login(&identity);
    login.host_path(config.data_dir.join("postgres/run"));
    let primary = open(&login).await?;
    let sql =
        "SELECT pg_size_bytes(current_setting('wal_keep_size')) / pg_size_bytes(current_setting('wal_segment_size'))";
    let segments: i64 = primary.query_one(sql, &[]).await?.get(0);
    for _ in 0..segments {
        primary.batch_execute("SELECT pg_switch_wal(), txid_current()").await?;
    }
    Ok(primary.batch_execute("CHECKPOINT").await?)
}

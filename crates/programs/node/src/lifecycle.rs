//! The life of a manager process: it starts the node, waits for a reason to stop, hands over, and shuts down.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use conclave_cluster_state::Origin;
use conclave_config::NodeConfig;
use conclave_consensus::{Consensus, identity_dir, is_failover_paused};
use conclave_net::NodeIdentity;
use conclave_runtime::{FailureTimeout, GuardedRuntime, RuntimeKind, Shutdown, StopReport, Tasks};
use futures::FutureExt;
use futures::future::{join_all, select_all};

use crate::listeners::Listeners;
use crate::planned_stop::{self, StopAnnouncement};
use crate::preflight::Preflight;
use crate::signals::{Request, Signals};
use crate::startup::{RunningNode, TaskGroups, start_node};
use crate::upgrade::{check_running_members, wait_until_outdated};
use crate::{DataDirectoryLock, check_data_dir_access, check_name, disk};

/// Shutdown timeout for each task group. Tasks that are still running afterwards are abandoned.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for making another node active before this one stops.
const HANDOVER_TIMEOUT: FailureTimeout = FailureTimeout::from_secs(10);
/// Delay before a restart after a failure, so that a failure that repeats does not become a busy loop.
const FAILURE_RESTART_DELAY: Duration = Duration::from_secs(1);

/// The reason why a node stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The node received a stop request or was removed from the cluster.
    Stopped,
    /// The node must start again, because an operator requested it or a critical task failed.
    Restart,
}

/// The reason why a running node begins to shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopCause {
    Signal(Request),
    RestartRequest,
    Removed,
    CriticalFailure,
}

impl StopCause {
    /// Returns the announcement of a stop that an operator has requested.
    fn announcement(self, consensus: &Consensus, data_dir: &Path) -> Option<StopAnnouncement> {
        match self {
            Self::Signal(request) => Some(StopAnnouncement::for_signal(consensus, data_dir, request)),
            Self::RestartRequest => Some(StopAnnouncement::for_rolling_restart(consensus, data_dir)),
            Self::Removed | Self::CriticalFailure => None,
        }
    }
}

/// The runtimes beside the control plane's.
struct UserRuntimes {
    status_port: GuardedRuntime,
    services: GuardedRuntime,
}

impl UserRuntimes {
    fn build() -> std::io::Result<Self> {
        Ok(Self {
            status_port: RuntimeKind::StatusPort.build_runtime()?,
            services: RuntimeKind::Services.build_runtime()?,
        })
    }
}

/// Runs the node until it must stop or restart. [`Request`] lists the signals; a second stop signal ends the shutdown
/// immediately.
///
/// # Errors
/// Fails if the node has no identity, a port is in use, or a component cannot start.
pub fn run(config: NodeConfig, config_file: &Path, program: &Path) -> Result<ExitReason> {
    let control_plane = RuntimeKind::ControlPlane.build_runtime()?;
    let runtimes = UserRuntimes::build()?;
    conclave_runtime::set_timeout_scale(config.timeout_scale);
    conclave_net::set_insecure_hosts(&config.insecure_hosts);
    control_plane.block_on(async {
        // The handlers are installed first, so that a signal during startup does not leave PostgreSQL running.
        let mut signals = Signals::listen()?;
        let signalled = async || signals.next().await;
        run_until(config, Some(config_file), program, &runtimes, signalled, &mut drop).await
    })
}

/// Runs a node inside the calling process until `stop` is requested, and blocks the calling thread. The API tests use
/// this. `on_start` receives the node's task sets once all components have started.
///
/// # Errors
/// The same as [`run`].
pub fn run_embedded(
    config: NodeConfig,
    program: &Path,
    stop: &Shutdown,
    on_start: &mut dyn FnMut(Vec<Tasks>),
) -> Result<ExitReason> {
    let control_plane = RuntimeKind::ControlPlane.build_runtime()?;
    let runtimes = UserRuntimes::build()?;
    // Only the first call resolves, because a second stop request would abort the orderly shutdown.
    let mut stop = Some(stop);
    let requested = async || match stop {
        Some(signal) => {
            signal.requested().await;
            stop = None;
            Request::Stop
        }
        None => std::future::pending().await,
    };
    control_plane.block_on(run_until(config, None, program, &runtimes, requested, on_start))
}

async fn run_until(
    config: NodeConfig,
    config_file: Option<&Path>,
    program: &Path,
    runtimes: &UserRuntimes,
    mut next_request: impl AsyncFnMut() -> Request,
    on_start: &mut dyn FnMut(Vec<Tasks>),
) -> Result<ExitReason> {
    conclave_net::install_crypto_provider();
    let preflight = Preflight::check(&config, config_file)?;
    let identity = NodeIdentity::load(&identity_dir(&config.data_dir)).with_context(|| {
        format!(
            "{} has no node identity: run `conclave cluster init` or `conclave cluster join` first",
            config.data_dir.display()
        )
    })?;
    let _dir = DataDirectoryLock::acquire_as(&config.data_dir, config.max_cluster_version())?;
    // The lock comes first, so that a second start names the running manager, and not one of its ports.
    let listeners = Listeners::bind(&config).await?;
    check_name(&config, &identity)?;
    check_data_dir_access(&config)?;
    check_running_members(&config.data_dir, &identity).await?;
    tracing::info!(
        node = identity.name,
        id = identity.node_id,
        cluster = identity.cluster_id,
        "starting node"
    );
    let services_runtime = runtimes.services.handle();
    // The groups stop in sequence, so that no task loses the database or the broker while it is still writing.
    let groups = TaskGroups {
        control_plane: Tasks::new("substrate"),
        monitors: Tasks::new("monitors"),
        status_port: Tasks::on_runtime(runtimes.status_port.handle(), "directory"),
        stores: Tasks::on_runtime(services_runtime, "stores"),
        services: Tasks::on_runtime(services_runtime, "services"),
    };
    let space_check = disk::StartupSpaceCheck::before_start(&config.data_dir);
    let starting = start_node(
        &config,
        preflight,
        program,
        identity,
        listeners,
        services_runtime,
        &groups,
    );
    let node = match Box::pin(starting).await {
        Ok(node) => node,
        Err(error) if space_check.is_out_of_space(&error) => {
            tracing::error!("failed to start on a full disk; retrying when it has space: {error:#}");
            let waiting = async {
                join_all(groups.all().map(|group| group.stop(STOP_TIMEOUT))).await;
                wait_to_restart(&config).await;
            };
            return Ok(unless_stopped(waiting, ExitReason::Restart, &mut next_request).await);
        }
        Err(error) => return Err(error),
    };
    planned_stop::record_return(&node.consensus, &config.data_dir, &groups.monitors);
    on_start(groups.all().into_iter().cloned().collect());
    let cause = tokio::select! {
        cause = wait_for_stop_cause(&node, &groups, config_file, &mut next_request) => cause,
        reason = wait_until_outdated(&node.consensus, config.max_cluster_version()) => {
            shut_down(&node, &groups, false, None).await;
            anyhow::bail!(reason);
        }
    };
    let restarts = matches!(
        cause,
        StopCause::Signal(Request::Reload) | StopCause::RestartRequest | StopCause::CriticalFailure
    );
    let mut announcement = cause.announcement(&node.consensus, &config.data_dir);
    let stopping = async {
        if let Some(announcement) = &mut announcement {
            announcement.publish().await;
        }
        let has_peers = node.consensus.state().borrow().nodes().len() > 1;
        if cause == StopCause::Signal(Request::HandOverAndStop) && has_peers {
            // If the other nodes are stopping too, the handover can end without a primary that could archive.
            flush_archive(&node).await;
        }
        if cause != StopCause::CriticalFailure {
            tokio::join!(node.virtual_ip.withdraw(), announce_restart(&node, cause));
            node.gossip.announce_stop().await;
        }
        if let StopCause::Signal(Request::HandOverAndStop | Request::Reload) = cause
            && let Some(announcement) = &announcement
            && let Err(error) = hand_over(&node, announcement.origin()).await
        {
            tracing::warn!("failed to hand over before stopping; the other nodes will fail over: {error:#}");
        }
        tracing::info!("stopping");
        if cause == StopCause::CriticalFailure {
            // Closing the peer port first lets the other nodes fail over immediately.
            groups.control_plane.request_stop();
        } else if restarts {
            // The broker keeps running, because starting it takes longer than the rest of the restart.
            node.broker.leave_running();
        }
        shut_down(&node, &groups, !restarts, announcement.as_mut()).await;
        if cause == StopCause::CriticalFailure {
            wait_to_restart(&config).await;
        }
    };
    let reason = if restarts {
        ExitReason::Restart
    } else {
        ExitReason::Stopped
    };
    Ok(unless_stopped(Box::pin(stopping), reason, &mut next_request).await)
}

async fn wait_to_restart(config: &NodeConfig) {
    tokio::time::sleep(FAILURE_RESTART_DELAY).await;
    disk::wait_for_space(&config.data_dir).await;
}

/// Returns `reason` after `work`, unless a stop signal interrupts it.
async fn unless_stopped(
    work: impl Future<Output = ()>,
    reason: ExitReason,
    next_request: &mut impl AsyncFnMut() -> Request,
) -> ExitReason {
    let interrupted = async { while !matches!(next_request().await, Request::Stop | Request::HandOverAndStop) {} };
    tokio::select! {
        () = work => reason,
        () = interrupted => {
            tracing::warn!("received a stop signal while stopping; exiting immediately");
            ExitReason::Stopped
        }
    }
}

async fn wait_for_stop_cause(
    node: &RunningNode,
    groups: &TaskGroups,
    config_file: Option<&Path>,
    next_request: &mut impl AsyncFnMut() -> Request,
) -> StopCause {
    let signalled = async {
        loop {
            match next_request().await {
                Request::LogStatus => log_status(node).await,
                Request::Reload => match config_file.map_or(Ok(()), check_config_file) {
                    Ok(()) => return Request::Reload,
                    Err(error) => tracing::error!("not restarting, because the configuration is invalid: {error:#}"),
                },
                stop => return stop,
            }
        }
    };
    let failure = select_all(groups.all().map(|group| group.critical_failure().boxed()));
    let mut restart = node.restart.clone();
    tokio::select! {
        biased;
        () = wait_until_removed(&node.consensus) => {
            tracing::warn!(
                "this node has been removed from its cluster and is stopping; wipe its data directory before it joins \
                 a cluster again"
            );
            StopCause::Removed
        }
        request = signalled => StopCause::Signal(request),
        Ok(_) = restart.wait_for(|restart| *restart) => StopCause::RestartRequest,
        (task, ..) = failure => {
            tracing::error!(
                task,
                raft_error = node.consensus.fatal_error(),
                "a critical task has failed; restarting the manager"
            );
            StopCause::CriticalFailure
        }
    }
}

fn check_config_file(file: &Path) -> Result<()> {
    let config = conclave_config::load(file)?;
    let identity = crate::check_config(&config)?.context("data_dir: the directory has no node identity")?;
    crate::check_known_address(&config, &identity)
}

async fn log_status(node: &RunningNode) {
    let status = node.status.status().await;
    tracing::info!(status = %serde_json::json!(status), "cluster status, as requested by a signal");
}

/// Makes another node active if this one is the leader or the primary, unless failover is paused or no node can take
/// over.
async fn hand_over(node: &RunningNode, origin: Origin) -> Result<()> {
    let me = node.consensus.me();
    let state = node.consensus.state().borrow().clone();
    let is_primary = state
        .database()
        .replication_config
        .as_ref()
        .is_some_and(|config| config.primary == me);
    let leadership = node.consensus.leadership().borrow().clone();
    if !(is_primary || leadership.is_leader) || !leadership.has_quorum || is_failover_paused(&state) {
        return Ok(());
    }
    let handover = async {
        if let Some(successor) = node.admin.inspect().await?.successor(me) {
            tracing::info!(successor = successor.name, "handing over before stopping");
            node.admin.on_behalf_of(origin).make_active(&successor).await?;
        }
        Ok(())
    };
    tokio::time::timeout(HANDOVER_TIMEOUT.get(), handover)
        .await
        .context("the switchover timed out")?
}

/// Keeps this node's Consul services in discovery. A stop may be the first half of a restart, so it counts as one.
async fn announce_restart(node: &RunningNode, cause: StopCause) {
    if cause != StopCause::Removed {
        conclave_consul_api::announce_restart(&node.consensus).await;
    }
}

async fn flush_archive(node: &RunningNode) {
    if let Some(flush) = node.archive_flush.get()
        && let Err(error) = Box::pin(flush.run()).await
    {
        tracing::warn!(%error, "failed to archive the last writes before stopping; the next primary archives them");
    }
}

async fn shut_down(
    node: &RunningNode,
    groups: &TaskGroups,
    flushes_archive: bool,
    announcement: Option<&mut StopAnnouncement>,
) {
    tokio::join!(
        groups.services.stop(STOP_TIMEOUT),
        groups.status_port.stop(STOP_TIMEOUT),
        groups.monitors.stop(STOP_TIMEOUT)
    );
    if flushes_archive {
        flush_archive(node).await;
    }
    // The other nodes lose this node's database and vote only now, which can be long after the first announcement.
    if let Some(announcement) = announcement {
        announcement.publish().await;
    }
    node.database.drain().await;
    let reports = tokio::join!(
        groups.stores.stop(STOP_TIMEOUT),
        groups.control_plane.stop(STOP_TIMEOUT)
    );
    node.consensus.stop().await;
    if reports != (StopReport::Clean, StopReport::Clean) {
        tracing::warn!("some tasks did not stop in time");
    }
}

/// Resolves when this node has been removed from the cluster.
async fn wait_until_removed(consensus: &Consensus) {
    let mut state = consensus.state();
    let me = consensus.me();
    if state.wait_for(|state| state.has_left(me)).await.is_err() {
        // Raft has stopped, which is reported as a critical failure.
        std::future::pending::<()>().await;
    }
}

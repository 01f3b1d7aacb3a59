//! `conclave cluster restart`: starts or cancels a rolling restart, which the leader drives, and shows its progress.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use conclave_cluster_state::settings::ROLLING_RESTART_CANCELLED;
use conclave_config::NodeConfig;
use conclave_consensus::AdminClient;
use conclave_status::rolling_restart::{RestartOptions, RestartStatus, RollingRestart};
use conclave_status::{CauseCode, Severity};
use conclave_status_api::start_restart;
use serde_json::json;

use super::NodeArgs;
use super::status::fetch_status;
use crate::interrupt::Interrupts;

/// How long the local node may be silent. It is restarted too, and may have a lot to replay.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(150);

pub(super) async fn rolling(node: &NodeArgs, postgres_only: bool, workflow_timeout: Option<u64>) -> Result<()> {
    let (config, admin) = node.connect()?;
    // The running managers may be of a version that does not need TLS.
    let checked = conclave_node::check_database_tls(&config).await;
    checked.context("no node was restarted")?;
    let mut interrupts = Interrupts::listen()?;
    let started = Instant::now();
    let status = fetch_status(&config).await?;
    let options = RestartOptions {
        postgres_only,
        workflow_timeout_seconds: workflow_timeout,
    };
    let running = RollingRestart::in_progress(&status).filter(|running| running.options == options);
    let changed = running.is_none();
    let restart = match running {
        Some(running) => {
            eprintln!(
                "following the rolling restart that is already running: {}",
                running.message
            );
            running
        }
        None => start_restart(&admin, conclave_status_api::plan_restart(options, &status)?).await?,
    };
    if status.nodes.len() > 1 && status.failure_tolerance == 0 {
        eprintln!("warning: the cluster cannot spare a node, so writes will pause during each restart");
    }
    let avoided = status
        .causes
        .iter()
        .filter(|cause| cause.code == CauseCode::VirtualIpAvoidsNode);
    if status.nodes.len() > 1 && avoided.count() + 1 >= status.nodes.len() && !postgres_only {
        eprintln!("warning: the virtual IP works on only one node, so it stops working while that node restarts");
    }
    for cause in status.causes_from(Severity::Error).filter(|_| !node.is_json()) {
        eprintln!("continuing the restart despite {}: {}", cause.what, cause.why);
    }
    let mut follower = Follower::new(node, config, admin, restart);
    tokio::select! {
        result = follower.follow() => result?,
        () = interrupts.next() => tokio::select! {
            result = follower.cancel() => result?,
            () = interrupts.next() => bail!("the restart may continue: `conclave cluster restart --cancel` ends it"),
        },
    }
    let restart = follower.restart;
    if restart.status == RestartStatus::Failed {
        bail!("{}", restart.message);
    }
    let elapsed = started.elapsed();
    let milliseconds = elapsed.as_millis() as u64;
    let result = json!({
        "restarted": restart.restarted,
        "postgres_only": postgres_only,
        "milliseconds": milliseconds,
        "changed": changed,
    });
    node.print_result(
        &result,
        &format!("{}, in {:.1} s", restart.message, elapsed.as_secs_f64()),
    );
    Ok(())
}

pub(super) async fn cancel(node: &NodeArgs) -> Result<()> {
    let (config, admin) = node.connect()?;
    let running = RollingRestart::in_progress(&fetch_status(&config).await?);
    let Some(restart) = running else {
        let result = json!({"cancelled": false, "restarted": [], "changed": false});
        node.print_result(&result, "no rolling restart is running");
        return Ok(());
    };
    let mut follower = Follower::new(node, config, admin, restart);
    follower.cancel().await?;
    node.print_result(
        &json!({"cancelled": true, "restarted": follower.restart.restarted, "changed": true}),
        "the rolling restart has ended",
    );
    Ok(())
}

struct Follower<'a> {
    node: &'a NodeArgs,
    config: NodeConfig,
    admin: AdminClient,
    /// The newest known state.
    restart: RollingRestart,
    is_cancelled: bool,
    is_cancellation_stored: bool,
}

impl<'a> Follower<'a> {
    fn new(node: &'a NodeArgs, config: NodeConfig, admin: AdminClient, restart: RollingRestart) -> Self {
        Self {
            node,
            config,
            admin,
            restart,
            is_cancelled: false,
            is_cancellation_stored: false,
        }
    }

    async fn cancel(&mut self) -> Result<()> {
        self.is_cancelled = true;
        self.follow().await
    }

    /// Waits until the restart has ended. Errors are retried, because the local node may be the one that is restarting.
    async fn follow(&mut self) -> Result<()> {
        let mut last_response = Instant::now();
        while self.restart.is_running() {
            match self.poll().await {
                Ok(()) => last_response = Instant::now(),
                Err(error) if last_response.elapsed() >= RESPONSE_TIMEOUT => {
                    return Err(error)
                        .context("lost contact with the cluster: run `conclave cluster status` on another node");
                }
                Err(_restarting) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn poll(&mut self) -> Result<()> {
        if let Some(id) = self
            .restart
            .id
            .as_ref()
            .filter(|_| self.is_cancelled && !self.is_cancellation_stored)
        {
            self.admin.propose(ROLLING_RESTART_CANCELLED.put(id)).await?;
            self.is_cancellation_stored = true;
        }
        let status = fetch_status(&self.config).await?;
        match RollingRestart::latest(&status) {
            Some(next) if next.id == self.restart.id && next.revision > self.restart.revision => self.show(next),
            Some(next) if next.id != self.restart.id && next.revision >= self.restart.revision => {
                self.restart.status = RestartStatus::Failed;
                self.restart.message = format!("another rolling restart has taken over: {}", next.message);
            }
            _ => {}
        }
        Ok(())
    }

    fn show(&mut self, next: RollingRestart) {
        if next.is_running() && next.message != self.restart.message && !self.node.is_json() {
            eprintln!("{} …", next.message);
        }
        self.restart = next;
    }
}

//! Writes a drill's lock and report to the cluster state, through a node that the current fault does not affect.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine;
use conclave_cluster_state::settings::LATEST_DRILL;
use conclave_cluster_state::{Command, NodeRecord, Origin};
use conclave_consensus::AdminClient;
use conclave_runtime::{FailureTimeout, Retry, Shutdown, clock};
use conclave_status::{DrillLock, DrillReport, FaultWindow, SignedDrillReport, StepReport, fault_kind};
use jiff::Timestamp;
use tokio::sync::{Mutex, watch};
use uuid::Uuid;

use crate::client::Client;
use crate::protocol::DrillState;

/// How long the lock outlasts its last renewal and the current fault.
const LOCK_TTL: FailureTimeout = FailureTimeout::from_secs(20);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const _: () = assert!(LOCK_TTL.unscaled().as_millis() > 2 * RENEWAL_INTERVAL.as_millis());
/// The margin around a fault's window. It covers clock skew and the uncertain start of an outage.
const WINDOW_MARGIN: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The latest fault of a drill.
#[derive(Clone)]
struct InjectedFault {
    node: String,
    start: Timestamp,
    /// The time until which the lock may get no renewal, and later the end of the recovery.
    end: Timestamp,
    is_step_running: bool,
    kind: String,
    has_primary: bool,
}

pub(crate) struct Recorder<'a> {
    client: &'a Client,
    nodes: &'a [NodeRecord],
    pub(crate) run: Uuid,
    pub(crate) drill: u64,
    /// The origin of everything that this drill causes.
    pub(crate) origin: Origin,
    /// The slot that holds this drill's report.
    slot: u64,
    /// The cluster's state before this drill.
    initial: DrillState,
    fault: watch::Sender<Option<InjectedFault>>,
    /// Orders the writes of the lock, so that a renewal cannot overwrite a newer fault.
    lock_writes: Mutex<()>,
}

impl<'a> Recorder<'a> {
    /// Takes the lock, which also announces the drill in the history.
    pub(crate) async fn start(
        client: &'a Client,
        nodes: &'a [NodeRecord],
        initial: DrillState,
        mut origin: Origin,
    ) -> Result<Self> {
        ensure!(!initial.is_locked(), "another drill is running");
        let drill = initial.last_report + 1;
        origin.drill = Some(drill);
        let recorder = Self {
            client,
            nodes,
            run: Uuid::now_v7(),
            drill,
            origin,
            slot: initial
                .next_slot
                .context("the node did not name a slot for the report")?,
            initial,
            fault: watch::Sender::default(),
            lock_writes: Mutex::default(),
        };
        // The result of a killed drill follows only from its expired lock, which this drill replaces.
        if recorder.initial.last_passed == Some(false) {
            recorder
                .commit(LATEST_DRILL.put(&(recorder.initial.last_report, false)))
                .await?;
        }
        recorder.write_lock(LOCK_TTL.get()).await?;
        Ok(recorder)
    }

    /// Returns all nodes. The node of the latest fault is the last one.
    pub(crate) fn preferred_nodes(&self) -> Vec<&'a NodeRecord> {
        let fault = self.fault.borrow();
        let mut nodes: Vec<&NodeRecord> = self.nodes.iter().collect();
        nodes.sort_by_key(|node| fault.as_ref().is_some_and(|fault| fault.node == node.name));
        nodes
    }

    /// Records that `node` is about to be disturbed, and that the lock may get no renewal for `duration`.
    pub(crate) async fn begin_fault(&self, node: &str, step: &StepReport, duration: Duration) -> Result<()> {
        let start = clock::now();
        self.fault.send_replace(Some(InjectedFault {
            node: node.to_owned(),
            start,
            end: start + duration + WINDOW_MARGIN,
            is_step_running: true,
            kind: fault_kind(&step.step).to_owned(),
            has_primary: step.primary_before == node,
        }));
        self.write_lock(LOCK_TTL.get()).await
    }

    /// Closes the fault's window.
    pub(crate) fn end_step(&self) {
        self.fault.send_modify(|fault| {
            if let Some(fault) = fault.as_mut().filter(|fault| fault.is_step_running) {
                fault.end = clock::now();
                fault.is_step_running = false;
            }
        });
    }

    pub(crate) async fn renew_until(&self, finished: &Shutdown) {
        while finished.sleep(RENEWAL_INTERVAL).await {
            // A fault can make this fail. The next step stops if the lock was lost meanwhile.
            if let Err(error) = self.write_lock(LOCK_TTL.get()).await {
                tracing::debug!("failed to renew the drill's lock; retrying: {error:#}");
            }
        }
    }

    async fn write_lock(&self, ttl: Duration) -> Result<()> {
        let _ordered = self.lock_writes.lock().await;
        let now = clock::now();
        let fault = self.fault.borrow().clone();
        let busy_until = fault.as_ref().map_or(now, |fault| fault.end.max(now));
        let window = fault.map(|fault| FaultWindow {
            from: fault.start - WINDOW_MARGIN,
            until: match fault.is_step_running {
                true => fault.end.max(now + RENEWAL_INTERVAL + WINDOW_MARGIN),
                false => fault.end,
            },
            node: fault.node,
            kind: fault.kind,
            has_primary: fault.has_primary,
        });
        let lock = DrillLock {
            run: self.run,
            until: busy_until + ttl,
            drill: Some(self.drill),
            fault: window,
            requested_by: Some(self.origin.clone()),
        };
        self.commit(lock.store_command()).await
    }

    /// Signs and stores the report as it is so far.
    pub(crate) async fn store(&self, report: &DrillReport) -> Result<()> {
        let json = serde_json::to_string(report)?;
        let (signature, certificate) = self.client.identity.credentials.sign(json.as_bytes())?;
        let signed = SignedDrillReport {
            report: json,
            signature: base64::engine::general_purpose::STANDARD.encode(signature),
            certificate,
        };
        self.commit(report.store_command(self.slot, signed)).await
    }

    /// Stores the final report, and releases the lock from the end of the last fault.
    pub(crate) async fn finish(&self, report: &DrillReport) -> Result<()> {
        self.store(report).await?;
        self.commit(LATEST_DRILL.put(&(report.id, report.passed))).await?;
        self.write_lock(Duration::ZERO).await
    }

    /// Commits a command, unless another drill has taken the lock.
    async fn commit(&self, command: Command) -> Result<()> {
        let retry = Retry::with_interval(RETRY_INTERVAL).give_up_after(LOCK_TTL.get());
        let is_committed = retry.run(|| self.try_nodes(&command), |_| true).await?;
        ensure!(is_committed, "another drill has started");
        Ok(())
    }

    async fn try_nodes(&self, command: &Command) -> Result<bool> {
        let mut result = Err(anyhow!("the cluster has no nodes"));
        for node in self.preferred_nodes() {
            result = self.try_node(node, command).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn try_node(&self, node: &NodeRecord, command: &Command) -> Result<bool> {
        let lock = self.client.state(node).await?.lock;
        let previous_run = self.initial.lock.as_ref().map(|lock| lock.run);
        if lock.is_some_and(|lock| lock.run != self.run && Some(lock.run) != previous_run) {
            return Ok(false);
        }
        let admin = AdminClient::for_member(self.client.identity.clone(), node.id, &node.address, node.ports.peer)?;
        admin
            .propose(command.clone())
            .await
            .with_context(|| node.name.clone())?;
        Ok(true)
    }
}

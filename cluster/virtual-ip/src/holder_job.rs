//! Each node's job, which examines the network and performs the actions of the [`Holder`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::NODE_MAC_ADDRESSES;
use conclave_runtime::job::{self, Job, Round, RoundError, RoundResult, Work};
use conclave_runtime::{Tasks, run_blocking};
use conclave_status::{CauseCode, Problem};
use tokio::sync::watch;

use crate::VirtualIpError;
use crate::decide::{ASSIGNMENT, Action, Admission, CONFIRMATION_TIMEOUT, Holder, LIFETIME, Observation};
use crate::handle::{LocalStatus, Placement, VirtualIp, VirtualIpOptions};
use crate::kernel::{DeferredConnections, Interface};
use crate::serving::Listeners;

/// The name of the job.
pub const TASK: &str = "virtual IP";
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const PROBES: u32 = 2;
/// A node adds the address only if its last probe is at most this old.
const PROBE_LIFETIME: Duration = Duration::from_secs(2);
const HOLDER_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// After a failed action, the node leaves the address to the others for this long.
const RETRY_DELAY: Duration = Duration::from_secs(10);

pub(crate) struct HolderJob {
    handle: VirtualIp,
    options: VirtualIpOptions,
    is_stopping: watch::Receiver<bool>,
    holder: Holder,
    started: Instant,
    placement: Placement,
    held: Option<(Interface, Listeners)>,
    deferred: Option<DeferredConnections>,
    probed_at: Option<Instant>,
    /// The problem that the last probe has found.
    conflict: Option<Problem>,
    /// The last failure, and the time until which it keeps this node from retrying.
    failure: Option<(Problem, Instant)>,
    /// The time since which this node has had the assignment, but could not confirm it.
    unconfirmed_since: Option<Instant>,
}

impl Work for HolderJob {
    async fn round(&mut self) -> RoundResult {
        let result = self.reconcile().await;
        self.handle.local.send_replace(self.status());
        self.forward_deferred_connections().await;
        result.map(|()| Round::Done)
    }

    async fn wake(&mut self) {
        tokio::select! {
            () = self.placement.changed(&self.handle.consensus) => {}
            () = job::changed(&mut self.is_stopping) => {}
        }
    }

    fn next_delay(&self) -> Option<Duration> {
        let delay = self
            .holder
            .next_delay(self.started.elapsed(), self.placement.assignment);
        self.placement.address.map(|_| delay)
    }

    async fn stop(&mut self) {
        if let Err(error) = self.release().await {
            tracing::warn!(%error, "failed to release the virtual IP; the kernel will remove it");
        }
    }
}

impl HolderJob {
    pub(crate) fn start(handle: VirtualIp, options: VirtualIpOptions, tasks: &Tasks) {
        let job = Job::new(TASK)
            .every(IDLE_INTERVAL)
            .needs(&handle.is_claim_checked)
            .handles_shutdown();
        let work = Self {
            is_stopping: handle.is_stopping.subscribe(),
            holder: Holder::new(handle.consensus.me()),
            handle,
            options,
            started: Instant::now(),
            placement: Placement::default(),
            held: None,
            deferred: None,
            probed_at: None,
            conflict: None,
            failure: None,
            unconfirmed_since: None,
        };
        tasks.spawn_job(job, work);
    }

    fn status(&self) -> LocalStatus {
        let failure = self.failure.as_ref().map(|(problem, _)| problem.clone());
        let overdue = self.unconfirmed_since.filter(|since| since.elapsed() >= LIFETIME.get());
        let unconfirmed = overdue.map(|_| {
            let cause = "the leader does not confirm that this node may hold the virtual IP";
            (CauseCode::VirtualIpUnavailable, cause.to_owned())
        });
        LocalStatus {
            address: self.placement.address,
            held_in_epoch: self.held.as_ref().map(|_| self.placement.assignment.epoch),
            problem: failure.or_else(|| self.conflict.clone()).or(unconfirmed),
            never_holds: self.options.never_holds,
        }
    }

    async fn reconcile(&mut self) -> Result<(), RoundError> {
        let state = self.handle.consensus.state().borrow().clone();
        let previous = std::mem::replace(&mut self.placement, Placement::of(&state)?);
        if previous.address != self.placement.address {
            self.probed_at = None;
            self.conflict = None;
            self.failure = None;
            self.release().await?;
        }
        let Some(address) = self.placement.address.filter(|_| !self.options.never_holds) else {
            return Ok(());
        };
        self.failure.take_if(|(_, until)| *until <= Instant::now());
        let interface = match self.find_interface(address).await {
            Ok(interface) => interface,
            Err(error) => return self.give_up(error, Duration::ZERO).await,
        };
        self.probe_if_due(&interface, &state).await;
        self.step(&interface).await?;
        self.publish_macs(&interface, &state).await
    }

    async fn find_interface(&self, address: IpAddr) -> Result<Interface, VirtualIpError> {
        let name = self.options.interface.clone();
        run_blocking(move || Interface::find(address, name.as_deref())).await
    }

    /// Looks for another machine with the address. A successor does so in advance, which keeps a planned move short.
    async fn probe_if_due(&mut self, interface: &Interface, state: &ClusterState) {
        let me = self.handle.consensus.me();
        let assignment = self.placement.assignment;
        let interval = if self.conflict.is_some() || assignment.successor == Some(me) {
            PROBE_LIFETIME / 2
        } else if assignment.holder != Some(me) {
            return;
        } else if self.held.is_some() {
            HOLDER_PROBE_INTERVAL
        } else {
            PROBE_LIFETIME
        };
        if self.probed_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        let mut member_macs = BTreeSet::new();
        for peer in state.nodes().keys().filter(|node| **node != me) {
            member_macs.extend(state.setting_or_default(&NODE_MAC_ADDRESSES.of(peer)));
        }
        let interface = interface.clone();
        let probed = run_blocking(move || interface.probe(PROBES, &member_macs)).await;
        self.conflict = probed.err().map(|error| error.problem());
        self.probed_at = Some(Instant::now());
    }

    async fn step(&mut self, interface: &Interface) -> Result<(), RoundError> {
        let (state, confirmed_at) = self.read_state().await;
        if Placement::of(&state)? != self.placement {
            // The next round starts immediately.
            return Ok(());
        }
        let observation = Observation {
            now: self.started.elapsed(),
            assignment: self.placement.assignment,
            confirmed_at,
            eligibility: self.handle.eligibility(&self.status()),
            oldest_connection: self
                .held
                .as_ref()
                .and_then(|(_, listeners)| listeners.oldest_connection()),
        };
        for action in self.holder.step(&observation) {
            let interface = interface.clone();
            let performed = match action {
                Action::Renew => self.renew(interface).await,
                Action::Announce => run_blocking(move || interface.announce()).await,
                Action::SetAdmission(admission) => self.set_admission(admission, interface).await,
                Action::Release => self.release().await,
                Action::HandOver(next) => {
                    let command = ASSIGNMENT.put_if_unchanged(&state, &next);
                    let consensus = &self.handle.consensus;
                    consensus.propose_within(command, CONFIRMATION_TIMEOUT.get()).await?;
                    Ok(())
                }
            };
            if let Err(error) = performed {
                return self.give_up(error, RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Returns the state, and the start of its read if that was linearizable. Only the holder needs such a read.
    async fn read_state(&mut self) -> (Arc<ClusterState>, Option<Duration>) {
        let consensus = &self.handle.consensus;
        let unconfirmed_since = self.unconfirmed_since.take();
        if self.placement.assignment.holder == Some(consensus.me()) {
            let read_at = self.started.elapsed();
            let read = tokio::time::timeout(CONFIRMATION_TIMEOUT.get(), consensus.linearizable()).await;
            if let Ok(Ok(state)) = read {
                return (state, Some(read_at));
            }
            // The status reports a lost quorum by itself.
            if consensus.leadership().borrow().has_quorum {
                self.unconfirmed_since = Some(unconfirmed_since.unwrap_or_else(Instant::now));
            }
        }
        (consensus.state().borrow().clone(), None)
    }

    async fn publish_macs(&self, interface: &Interface, state: &ClusterState) -> Result<(), RoundError> {
        let consensus = &self.handle.consensus;
        let setting = NODE_MAC_ADDRESSES.of(consensus.me());
        let has_quorum = consensus.leadership().borrow().has_quorum;
        if has_quorum && state.setting_or_default(&setting) != interface.own_macs {
            let command = setting.put(&interface.own_macs);
            consensus.propose_within(command, CONFIRMATION_TIMEOUT.get()).await?;
        }
        Ok(())
    }

    async fn renew(&mut self, interface: Interface) -> Result<(), VirtualIpError> {
        let listeners = match self.held.take() {
            Some((_, listeners)) => listeners,
            None => {
                let address = interface.address();
                tracing::info!(%address, epoch = self.placement.assignment.epoch, "taking the virtual IP");
                Listeners::start(address, &self.options.endpoints, &self.handle.user_connections)?
            }
        };
        self.held = Some((interface.clone(), listeners));
        run_blocking(move || interface.renew()).await
    }

    async fn set_admission(&mut self, admission: Admission, interface: Interface) -> Result<(), VirtualIpError> {
        self.deferred = None;
        if admission == Admission::Closed && self.placement.assignment.successor.is_some() {
            match run_blocking(move || DeferredConnections::collect(&interface)).await {
                Ok(deferred) => self.deferred = Some(deferred),
                Err(error) => tracing::warn!(%error, "new connections to the virtual IP must retry after its move"),
            }
        }
        match &self.held {
            Some((_, listeners)) => listeners.set_admission(admission),
            None => Ok(()),
        }
    }

    /// Passes the deferred connections to the successor, once this node has released the address.
    async fn forward_deferred_connections(&mut self) {
        let Some(deferred) = self.deferred.take_if(|_| self.held.is_none()) else {
            return;
        };
        let forward = move || {
            deferred
                .forward()
                .map_err(VirtualIpError::system("forward the deferred connections"))
        };
        match run_blocking(forward).await {
            Ok(count) => tracing::info!(count, "forwarded new connections to the next holder of the virtual IP"),
            Err(error) => tracing::warn!(%error, "new connections to the virtual IP must retry after its move"),
        }
    }

    /// Removes the address before it closes the listeners, so that the kernel refuses no connection.
    async fn release(&mut self) -> Result<(), VirtualIpError> {
        self.holder = Holder::new(self.handle.consensus.me());
        let Some((interface, listeners)) = self.held.take() else {
            return Ok(());
        };
        let has_open_connections = listeners.oldest_connection().is_some();
        tracing::info!(address = %interface.address(), has_open_connections, "releasing the virtual IP");
        run_blocking(move || interface.remove()).await
    }

    /// Releases the address after a failure, so that the leader assigns it to another node.
    async fn give_up(&mut self, error: VirtualIpError, retry_delay: Duration) -> Result<(), RoundError> {
        self.failure = Some((error.problem(), Instant::now() + retry_delay));
        self.release().await?;
        Err(error.into())
    }
}

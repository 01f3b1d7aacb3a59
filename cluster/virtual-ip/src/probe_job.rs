//! Each node's job, which requests the virtual IP on the holder and stores the report of the [`Prober`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_cluster_state::ClusterState;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Condition, Job, Round, RoundResult, Work};
use conclave_status::Reachability;
use futures::future::join_all;

use crate::decide::{CONFIRMATION_TIMEOUT, PROBE_REPORT, PortResult, ProbeReport, Prober};
use crate::handle::{Placement, VirtualIp};
use crate::probe::{self, ProbeTargets};

const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval of a node that sends no requests. A holder must contradict a failure before the leader acts on it.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct ProbeJob {
    handle: VirtualIp,
    targets: Arc<ProbeTargets>,
    started: Instant,
    placement: Placement,
    prober: Prober,
    has_sent_requests: bool,
}

impl Work for ProbeJob {
    async fn round(&mut self) -> RoundResult {
        let state = self.handle.consensus.state().borrow().clone();
        let placement = Placement::of(&state)?;
        if std::mem::replace(&mut self.placement, placement) != placement {
            self.suspend();
        }
        let Some(address) = placement.address else {
            return Ok(Round::Done);
        };
        let local = self.handle.local.borrow().clone();
        let has_network = local.address == Some(address) && local.problem.is_none() && !local.never_holds;
        let is_holder = placement.assignment.holder == Some(self.handle.consensus.me());
        self.has_sent_requests = has_network && !is_holder && placement.assignment.successor.is_none();
        if self.has_sent_requests {
            self.request_ports(address, &state).await?;
        } else if local.held_in_epoch.is_some() {
            self.answer_failures(&state);
        } else {
            self.suspend();
        }
        self.store_report().await
    }

    async fn wake(&mut self) {
        self.placement.changed(&self.handle.consensus).await;
    }

    fn next_delay(&self) -> Option<Duration> {
        self.placement.address?;
        Some(match self.has_sent_requests {
            true => self.prober.next_delay(),
            false => WAIT_INTERVAL,
        })
    }

    fn suspend(&mut self) {
        self.prober = Prober::new(self.placement.address, self.placement.assignment.epoch);
    }
}

impl ProbeJob {
    pub(crate) fn start(handle: VirtualIp, targets: Arc<ProbeTargets>, tasks: &Tasks) {
        // Without a quorum, no node holds the address, and that is not the holder's fault.
        let has_quorum = Condition::watch(handle.consensus.leadership(), |leadership| leadership.has_quorum);
        let job = Job::new("virtual IP probe")
            .every(IDLE_INTERVAL)
            .only_while(has_quorum)
            .interruptible()
            .quiet();
        let work = Self {
            handle,
            targets,
            started: Instant::now(),
            placement: Placement::default(),
            prober: Prober::default(),
            has_sent_requests: false,
        };
        tasks.spawn_job(job, work);
    }

    async fn request_ports(&mut self, address: IpAddr, state: &ClusterState) -> RoundResult {
        let name = state.virtual_ip_name()?;
        let sent_at = self.started.elapsed();
        let due = self.prober.due_ports(sent_at, &self.targets.ports);
        let mut requests = Vec::new();
        for endpoint in self
            .targets
            .endpoints
            .iter()
            .filter(|endpoint| due.contains(&endpoint.port))
        {
            let request = probe::request(endpoint, address, name.as_deref(), &self.targets.trust);
            requests.push(async { (endpoint.port, request.await) });
        }
        for (port, response) in join_all(requests).await {
            let before = self.prober.report().ports.get(&port).copied();
            let result = response
                .as_ref()
                .map_or_else(probe::ProbeError::result, |()| Some(PortResult::Reached));
            if let Some(result) = result {
                self.prober.record(port, result, sent_at, self.started.elapsed());
            }
            match response {
                Err(probe::ProbeError::Setup(error)) => return Err(error.into()),
                Err(error) if self.prober.report().ports.get(&port).copied() != before => {
                    tracing::warn!(%address, port, %error, "failed to request the virtual IP");
                }
                _ => {}
            }
        }
        Ok(Round::Done)
    }

    fn answer_failures(&mut self, state: &ClusterState) {
        let reports = self.placement.probe_reports(state);
        let unreachable = ProbeReport::ports_with(&reports, PortResult::Unreachable);
        let connections = self.handle.user_connections.lock().clone();
        let since_start = |(port, at): (u16, Instant)| (port, at.saturating_duration_since(self.started));
        let connections = connections.into_iter().map(since_start).collect();
        let confirmed_ports = Reachability::read(state).confirmed_ports;
        self.prober
            .answer_failures(self.started.elapsed(), &unreachable, &connections, &confirmed_ports);
    }

    async fn store_report(&self) -> RoundResult {
        let consensus = &self.handle.consensus;
        let setting = PROBE_REPORT.of(consensus.me());
        let stored = consensus.state().borrow().setting_or_default(&setting);
        let report = self.prober.report();
        let has_nothing_to_replace = report.ports.is_empty() && stored.epoch != report.epoch;
        if stored != *report && !has_nothing_to_replace {
            consensus
                .propose_within(setting.put(report), CONFIRMATION_TIMEOUT.get())
                .await?;
        }
        Ok(Round::Done)
    }
}

//! The leader's combination of the nodes' probes. A port works if any node reaches it.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_runtime::FailureTimeout;
use conclave_status::{AddressFailure, Reachability};
use jiff::Timestamp;

use super::prober::FAILURE_DELAY;
use super::{Assignment, PortResult, Ports, ProbeReport};

/// The time in which the holder can contradict a failure.
const DECISION_DELAY: FailureTimeout = FailureTimeout::from_secs(1);
/// While the address works on no node, each one is tried again after this time.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// The inputs of one decision.
pub(crate) struct Probes<'a> {
    pub(crate) now: Duration,
    pub(crate) clock: Timestamp,
    pub(crate) ports: &'a Ports,
    pub(crate) assignment: Assignment,
    /// The reports of the live nodes for this assignment.
    pub(crate) reports: &'a [ProbeReport],
}

/// The state of a leader during one term.
#[derive(Debug, Default)]
pub(crate) struct ReachabilityTracker {
    /// The epoch in which the reports show a failure, and the time since which they do.
    failing: Option<(u64, Duration)>,
}

impl ReachabilityTracker {
    /// Returns the result that should replace `known`. It is equal if nothing has changed.
    pub(crate) fn update(&mut self, known: &Reachability, probes: &Probes<'_>) -> Reachability {
        let ports = probes.ports;
        let reached = ProbeReport::ports_with(probes.reports, PortResult::Reached);
        let mut next = known.clone();
        next.confirmed_ports = &(&known.confirmed_ports | &reached) & &ports.all;
        let mut required = next.confirmed_ports.clone();
        required.insert(ports.rest);

        let untrusted = &ProbeReport::ports_with(probes.reports, PortResult::Untrusted) - &reached;
        let responding = &reached | &untrusted;
        let silent = &ProbeReport::ports_with(probes.reports, PortResult::Unreachable) - &responding;
        let unreachable = &silent & &required;
        let failing_for = self.track(probes, !unreachable.is_empty() || !untrusted.is_empty());

        let mut failure = known.failure.clone().unwrap_or_default();
        let was_outage = failure.is_outage;
        let is_still_failing =
            |port: &u16, working: &BTreeSet<u16>| ports.all.contains(port) && !working.contains(port);
        failure
            .unreachable_ports
            .retain(|port| is_still_failing(port, &responding));
        failure.untrusted_ports.retain(|port| is_still_failing(port, &reached));
        if failing_for >= Some(DECISION_DELAY.get()) {
            failure.unreachable_ports.extend(unreachable);
            failure.untrusted_ports.extend(untrusted);
            let holder = probes.assignment.holder;
            next.avoided
                .extend(holder.filter(|holder| !known.avoided.contains(holder)));
        }
        let has_rest_worked = next.confirmed_ports.contains(&ports.rest);
        failure.is_outage = has_rest_worked && failure.unreachable_ports.contains(&ports.rest);
        if known.failure.is_none() || (failure.is_outage && !was_outage) {
            failure.since = probes.clock - (FAILURE_DELAY.get() + failing_for.unwrap_or_default());
        }
        if failure.is_outage && failing_for >= Some(RETRY_INTERVAL) {
            next.avoided = Vec::from_iter(probes.assignment.holder);
        }
        next.failure = Some(failure).filter(has_failed_ports);

        if let Some(holder) = probes.assignment.holder {
            if next.failure.is_none() && required.is_subset(&reached) {
                next.proven.insert(holder);
            } else if next.avoided.contains(&holder) {
                next.proven.remove(&holder);
            }
        }
        next.is_overruled = is_overruled(probes);

        // If an avoided node works again, the fault may not have been that of any node.
        let is_holder_avoided = probes
            .assignment
            .holder
            .is_some_and(|node| next.avoided.contains(&node));
        if is_holder_avoided && next.failure.is_none() && required.is_subset(&reached) {
            next.avoided.clear();
        }
        next
    }

    /// Returns for how long the reports of this assignment have shown a failure.
    fn track(&mut self, probes: &Probes<'_>, is_failing: bool) -> Option<Duration> {
        let epoch = probes.assignment.epoch;
        self.failing
            .take_if(|(failing_epoch, _)| !is_failing || *failing_epoch != epoch);
        if !is_failing {
            return None;
        }
        let (_, since) = *self.failing.get_or_insert((epoch, probes.now));
        Some(probes.now - since)
    }
}

/// Returns whether users reach the REST port, although the nodes that have tried it do not.
fn is_overruled(probes: &Probes<'_>) -> bool {
    let has_result = |is_from_users: bool, result: PortResult| {
        let mut reports = probes
            .reports
            .iter()
            .filter(|report| report.is_from_users == is_from_users);
        reports.any(|report| report.ports.get(&probes.ports.rest) == Some(&result))
    };
    has_result(true, PortResult::Reached)
        && has_result(false, PortResult::Unreachable)
        && !has_result(false, PortResult::Reached)
}

fn has_failed_ports(failure: &AddressFailure) -> bool {
    !failure.unreachable_ports.is_empty() || !failure.untrusted_ports.is_empty()
}

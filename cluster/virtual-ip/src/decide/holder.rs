//! One node's decisions to add, renew, announce and release the address.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_status::details::Eligibility;

use super::{Assignment, CONFIRMATION_TIMEOUT, DRAIN_TIMEOUT, LIFETIME};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const _: () = assert!(super::LIFETIME.unscaled().as_millis() > 2 * RENEWAL_INTERVAL.as_millis());
/// The interval while the previous holder's kernel may still respond to the neighbours.
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(200);
const HANDOVER_INTERVAL: Duration = Duration::from_millis(25);
/// Later announcements correct the neighbours that have missed the first ones.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(3);
/// A drain lasts at least this long, so that idle connections close and the successor probes the address.
const MIN_DRAIN_TIME: Duration = Duration::from_millis(300);
/// A stopping node waits this long for the leader to name a successor.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// The holder keeps accepting connections while it waits for one that is older than this.
const SLOW_CONNECTION_AGE: Duration = Duration::from_millis(250);
/// How long new connections may be deferred. `cfy` has a connect timeout of five seconds.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(super::prober::FAILURE_DELAY.unscaled().as_millis() > CLOSE_TIMEOUT.as_millis());

/// The treatment of connections to the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    Open,
    /// Each connection closes after its current request.
    Draining,
    /// New connections are also deferred, until the successor has the address.
    Closed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Adds the address to the interface, or extends its lifetime.
    Renew,
    Announce,
    SetAdmission(Admission),
    Release,
    /// Replaces the observed assignment with this one.
    HandOver(Assignment),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    pub(crate) now: Duration,
    pub(crate) assignment: Assignment,
    /// The start of the linearizable read that returned the assignment, unless that comes from the local state.
    pub(crate) confirmed_at: Option<Duration>,
    pub(crate) eligibility: Eligibility,
    /// The age of the oldest open connection.
    pub(crate) oldest_connection: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct Lease {
    acquired_at: Duration,
    renewed_at: Duration,
    announced_at: Duration,
    admission: Admission,
    admission_since: Duration,
}

/// The state of one manager process.
#[derive(Debug)]
pub(crate) struct Holder {
    me: NodeId,
    lease: Option<Lease>,
}

impl Holder {
    pub(crate) fn new(me: NodeId) -> Self {
        Self { me, lease: None }
    }

    /// Returns the actions that the node must perform now, in their order.
    pub(crate) fn step(&mut self, observed: &Observation) -> Vec<Action> {
        let mut actions = Vec::new();
        let is_assigned = observed.assignment.holder == Some(self.me);
        if let Some(lease) = &self.lease
            && (!is_assigned || lease.has_ended(observed))
        {
            self.lease = None;
            actions.push(Action::Release);
        } else if self.lease.is_none() && is_assigned && observed.allows_acquisition() {
            self.lease = Some(Lease::new(observed.now));
        }

        if let Some(lease) = &mut self.lease {
            lease.maintain(observed, &mut actions);
        } else if is_assigned && let Some(successor) = observed.assignment.successor {
            actions.push(Action::HandOver(observed.assignment.moved_to(successor)));
        }
        actions
    }

    /// Returns the delay until the next step, unless the assignment changes first.
    pub(crate) fn next_delay(&self, now: Duration, assignment: Assignment) -> Duration {
        match &self.lease {
            Some(lease) if lease.admission != Admission::Open => HANDOVER_INTERVAL,
            Some(lease) if lease.is_new(now) || now - lease.renewed_at >= RENEWAL_INTERVAL => TAKEOVER_INTERVAL,
            None if assignment.holder == Some(self.me) => TAKEOVER_INTERVAL,
            _ => RENEWAL_INTERVAL,
        }
    }
}

impl Observation {
    /// A process that was frozen after its read has no confirmation.
    fn is_confirmed(&self) -> bool {
        self.confirmed_at
            .is_some_and(|at| self.now - at <= CONFIRMATION_TIMEOUT.get())
    }

    fn is_leaving(&self) -> bool {
        self.assignment.successor.is_some() || self.eligibility >= Eligibility::Stopping
    }

    fn allows_acquisition(&self) -> bool {
        self.is_confirmed() && !self.is_leaving()
    }
}

impl Lease {
    fn new(now: Duration) -> Self {
        Self {
            acquired_at: now,
            renewed_at: now,
            announced_at: now,
            admission: Admission::Open,
            admission_since: now,
        }
    }

    fn is_new(&self, now: Duration) -> bool {
        now - self.acquired_at < 2 * LIFETIME.get()
    }

    fn has_ended(&self, observed: &Observation) -> bool {
        let has_expired = observed.now - self.renewed_at >= LIFETIME.get();
        let is_closed = self.admission == Admission::Closed && observed.is_leaving();
        let waited = observed.now - self.admission_since;
        let is_finished = observed.oldest_connection.is_none() || waited >= CLOSE_TIMEOUT;
        has_expired || observed.eligibility == Eligibility::Unable || (is_closed && is_finished)
    }

    fn maintain(&mut self, observed: &Observation, actions: &mut Vec<Action>) {
        let now = observed.now;
        if observed.is_confirmed() {
            self.renewed_at = now;
            actions.push(Action::Renew);
            let is_taking_over = self.is_new(now) && self.admission == Admission::Open;
            if is_taking_over || now - self.announced_at >= ANNOUNCEMENT_INTERVAL {
                self.announced_at = now;
                actions.push(Action::Announce);
            }
        }
        let admission = match self.admission {
            _ if !observed.is_leaving() => Admission::Open,
            Admission::Open => Admission::Draining,
            Admission::Draining if self.is_drained(observed) => Admission::Closed,
            unchanged => unchanged,
        };
        if admission != self.admission {
            self.admission = admission;
            self.admission_since = now;
            actions.push(Action::SetAdmission(admission));
        }
    }

    fn is_drained(&self, observed: &Observation) -> bool {
        let has_slow_connection = observed.oldest_connection >= Some(SLOW_CONNECTION_AGE);
        // The requests of an unready node would not finish.
        let needed = if has_slow_connection && observed.eligibility != Eligibility::Unready {
            DRAIN_TIMEOUT
        } else if observed.assignment.successor.is_none() {
            SUCCESSOR_TIMEOUT
        } else {
            MIN_DRAIN_TIME
        };
        observed.now - self.admission_since >= needed
    }
}

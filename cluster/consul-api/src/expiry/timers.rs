//! The leader's timers for TTLs, lock-delays and grace periods. This module reads no clock; each call passes the
//! current time.
//!
//! Only the leader's monotonic clock counts, and only from the moment that it becomes leader, because a new leader
//! restarts every timer with the full duration. A timer can therefore expire late, but never early.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use conclave_cluster_state::consul::{
    CatalogNode, Check, CheckKind, CheckStatus, ConsulState, Liveness, LockDelay, SERF_HEALTH, Session, SessionId,
};
use imbl::ordmap::DiffItem;

/// A session expires after twice its TTL without a renewal. Consul does the same, and Patroni relies on it
/// (docs/reference/consul.md#sessions).
const SESSION_TTL_MULTIPLIER: u64 = 2;
/// Time for which a member must be dead before the sessions that depend on its liveness are invalidated. It is longer
/// than a manager restart.
const DEAD_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Time for which the services of a member stay in discovery after it has announced a restart.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Delay before retrying an expiry that could not be committed.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A reading of the monotonic clock.
pub(crate) type MonotonicTime = Duration;

/// Identifies a timer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    /// A session's TTL.
    Session(SessionId),
    /// A check's TTL, by node and check ID.
    Check(Arc<str>, Arc<str>),
    /// A lock-delay, by sequence number.
    Delay(u64),
    /// The grace period of a dead member.
    DeadMember(Arc<str>),
    /// The grace period of a member that restarts.
    Restart(Arc<str>),
    /// The time until the service of a critical check is deregistered, by node, check ID and status index. The status
    /// index restarts the timer when a check becomes critical again, even if the leader did not observe the recovery.
    Deregister(Arc<str>, Arc<str>, u64),
}

/// A function that returns one kind of timer and its duration for a node's check, if that kind applies.
type CheckTimerFn = fn(&Arc<str>, &Arc<Check>) -> Option<(Timer, Duration)>;

/// The outcome of a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// The timer was restarted.
    Renewed,
    /// The timer does not exist, or its expiry has already been proposed.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct RunningTimer {
    duration: Duration,
    deadline: MonotonicTime,
    /// Whether the timer has expired and its command is being committed.
    expired: bool,
}

/// All running timers.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    running: HashMap<Timer, RunningTimer>,
    deadlines: BTreeSet<(MonotonicTime, Timer)>,
}

impl Timers {
    /// Removes all timers.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Starts all timers for `state` with their full duration. It is called when this node becomes the leader.
    pub(crate) fn restart_all(&mut self, now: MonotonicTime, state: &ConsulState) {
        self.clear();
        self.sync(now, &ConsulState::default(), state);
    }

    /// Returns the number of sessions that have a TTL.
    pub(crate) fn sessions(&self) -> usize {
        self.running
            .keys()
            .filter(|timer| matches!(timer, Timer::Session(_)))
            .count()
    }

    /// Starts the timers for what was added between `old` and `new`, and stops those for what was removed.
    pub(crate) fn sync(&mut self, now: MonotonicTime, old: &ConsulState, new: &ConsulState) {
        for change in old.sessions().entries().diff(new.sessions().entries()) {
            match change {
                DiffItem::Add(id, session) | DiffItem::Update { new: (id, session), .. } => {
                    self.set(now, Timer::Session(*id), session_duration(session));
                }
                DiffItem::Remove(id, _) => self.stop(&Timer::Session(*id)),
            }
        }
        for change in old.delays().entries().diff(new.delays().entries()) {
            match change {
                DiffItem::Add(number, delay)
                | DiffItem::Update {
                    new: (number, delay), ..
                } => {
                    self.set(now, Timer::Delay(*number), delay_duration(delay));
                }
                DiffItem::Remove(number, _) => self.stop(&Timer::Delay(*number)),
            }
        }
        for change in old.services().nodes().diff(new.services().nodes()) {
            match change {
                DiffItem::Add(_, node) => self.sync_checks(now, None, Some(node)),
                DiffItem::Update {
                    old: (_, old),
                    new: (_, new),
                } => self.sync_checks(now, Some(old), Some(new)),
                DiffItem::Remove(_, node) => self.sync_checks(now, Some(node), None),
            }
        }
    }

    fn sync_checks(&mut self, now: MonotonicTime, old: Option<&Arc<CatalogNode>>, new: Option<&Arc<CatalogNode>>) {
        let Some(node) = new.or(old) else { return };
        let checks = |node: Option<&Arc<CatalogNode>>| node.map(|node| node.checks.clone()).unwrap_or_default();
        let before = checks(old);
        let after = checks(new);
        for change in before.diff(&after) {
            let (before, after) = match change {
                DiffItem::Add(_, check) => (None, Some(check)),
                DiffItem::Update {
                    old: (_, old),
                    new: (_, new),
                } => (Some(old), Some(new)),
                DiffItem::Remove(_, check) => (Some(check), None),
            };
            let kinds: [CheckTimerFn; 4] = [ttl_timer, deregister_timer, dead_timer, restart_timer];
            for kind in kinds {
                let before = before.and_then(|check| kind(&node.name, check));
                let after = after.and_then(|check| kind(&node.name, check));
                match (before, after) {
                    // An unrelated change to the check does not restart a running timer.
                    (Some(before), Some(after)) if before == after => {}
                    (before, after) => {
                        if let Some((timer, _)) = before {
                            self.stop(&timer);
                        }
                        if let Some((timer, duration)) = after {
                            self.set(now, timer, Some(duration));
                        }
                    }
                }
            }
        }
        if let Some(new) = new {
            self.pause_during_restart(now, old, new);
        }
    }

    /// Stops the TTLs of a member's checks while it restarts, because most clients report only to their own node.
    fn pause_during_restart(&mut self, now: MonotonicTime, old: Option<&Arc<CatalogNode>>, new: &CatalogNode) {
        let is_paused = is_restarting(new);
        if !is_paused && !old.is_some_and(|old| is_restarting(old)) {
            return;
        }
        for (timer, duration) in new.checks.values().filter_map(|check| ttl_timer(&new.name, check)) {
            self.set(now, timer, (!is_paused).then_some(duration));
        }
    }

    /// Restarts a timer, unless it has already expired.
    pub(crate) fn renew(&mut self, now: MonotonicTime, timer: &Timer) -> Renewal {
        match self.running.get(timer) {
            Some(running) if !running.expired => {
                let duration = running.duration;
                self.set(now, timer.clone(), Some(duration));
                Renewal::Renewed
            }
            _ => Renewal::Unknown,
        }
    }

    /// Returns the timers that have expired and have not been returned before.
    pub(crate) fn expired(&mut self, now: MonotonicTime) -> Vec<Timer> {
        let mut expired = Vec::new();
        while let Some((deadline, _)) = self.deadlines.first()
            && *deadline <= now
            && let Some((_, timer)) = self.deadlines.pop_first()
        {
            if let Some(running) = self.running.get_mut(&timer) {
                running.expired = true;
            }
            expired.push(timer);
        }
        expired
    }

    /// Schedules an expired timer to be returned again shortly, because its command could not be committed.
    pub(crate) fn retry(&mut self, now: MonotonicTime, timer: &Timer) {
        if let Some(running) = self.running.get_mut(timer).filter(|running| running.expired) {
            running.deadline = now + RETRY_INTERVAL;
            let deadline = running.deadline;
            self.deadlines.insert((deadline, timer.clone()));
        }
    }

    /// Returns the earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    fn set(&mut self, now: MonotonicTime, timer: Timer, duration: Option<Duration>) {
        self.stop(&timer);
        let Some(duration) = duration else { return };
        let deadline = now + duration;
        self.deadlines.insert((deadline, timer.clone()));
        let running = RunningTimer {
            duration,
            deadline,
            expired: false,
        };
        self.running.insert(timer, running);
    }

    fn stop(&mut self, timer: &Timer) {
        if let Some(running) = self.running.remove(timer) {
            self.deadlines.remove(&(running.deadline, timer.clone()));
        }
    }
}

fn session_duration(session: &Session) -> Option<Duration> {
    let ttl = session.ttl.as_ref()?;
    Some(Duration::from_millis(ttl.millis.saturating_mul(SESSION_TTL_MULTIPLIER)))
}

fn delay_duration(delay: &LockDelay) -> Option<Duration> {
    Some(Duration::from_nanos(delay.nanos))
}

fn ttl_timer(node: &Arc<str>, check: &Arc<Check>) -> Option<(Timer, Duration)> {
    let CheckKind::Ttl { millis } = check.definition.kind else {
        return None;
    };
    let alive = check.status != CheckStatus::Critical;
    alive.then(|| {
        (
            Timer::Check(Arc::clone(node), Arc::clone(&check.id)),
            Duration::from_millis(millis),
        )
    })
}

fn deregister_timer(node: &Arc<str>, check: &Arc<Check>) -> Option<(Timer, Duration)> {
    let after = Duration::from_millis(check.definition.deregister_after_ms?);
    let due = check.status == CheckStatus::Critical && check.service_id.is_some();
    due.then(|| {
        let timer = Timer::Deregister(Arc::clone(node), Arc::clone(&check.id), check.status_index);
        (timer, after)
    })
}

fn is_restarting(node: &CatalogNode) -> bool {
    let health = node.checks.get(SERF_HEALTH);
    health.is_some_and(|check| restart_timer(&node.name, check).is_some())
}

fn restart_timer(node: &Arc<str>, check: &Arc<Check>) -> Option<(Timer, Duration)> {
    let restarts = matches!(Liveness::of(check), Some(Liveness::Stopping | Liveness::Restarting));
    restarts.then(|| (Timer::Restart(Arc::clone(node)), RESTART_GRACE_PERIOD))
}

fn dead_timer(node: &Arc<str>, check: &Arc<Check>) -> Option<(Timer, Duration)> {
    let dead = &*check.id == SERF_HEALTH && check.status == CheckStatus::Critical;
    dead.then(|| (Timer::DeadMember(Arc::clone(node)), DEAD_MEMBER_GRACE_PERIOD))
}

#[cfg(test)]
mod tests {
    use conclave_cluster_state::consul::{
        Behavior, CheckDefinition, CheckSpec, ConsulCommand, KvOp, KvWrite, NewSession, NodeSpec, Registration,
        ServiceSpec, Ttl,
    };

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn apply(state: &ConsulState, index: u64, command: ConsulCommand) -> ConsulState {
        let mut changed = state.clone();
        changed.apply(index, command).expect("the test's commands are valid");
        changed
    }

    fn with_node() -> ConsulState {
        let registration = Registration {
            node: "n".into(),
            facts: Some(NodeSpec::default()),
            service: None,
            checks: Vec::new(),
            replace_checks: false,
        };
        apply(
            &ConsulState::default(),
            1,
            ConsulCommand::Register(Box::new(registration)),
        )
    }

    fn session(lock_delay_ns: u64) -> (SessionId, ConsulCommand) {
        let id = SessionId(uuid::Uuid::from_u128(7));
        let new = NewSession {
            id,
            name: String::new(),
            node: "n".into(),
            lock_delay_ns,
            behavior: Behavior::Release,
            ttl: Some(Ttl {
                text: "10s".into(),
                millis: 10_000,
            }),
            node_checks: Vec::new(),
            service_checks: Vec::new(),
        };
        (id, ConsulCommand::CreateSession(new))
    }

    #[test]
    fn session_expires_twice_its_ttl_after_last_renewal() {
        let empty = with_node();
        let (id, create) = session(0);
        let state = apply(&empty, 2, create);
        let mut timers = Timers::default();
        timers.restart_all(SECOND, &empty);
        timers.sync(2 * SECOND, &empty, &state);
        assert_eq!(timers.next_deadline(), Some(22 * SECOND));
        assert_eq!(timers.renew(20 * SECOND, &Timer::Session(id)), Renewal::Renewed);
        assert_eq!(timers.expired(39 * SECOND), []);
        assert_eq!(timers.expired(40 * SECOND), [Timer::Session(id)]);
        assert_eq!(timers.renew(40 * SECOND, &Timer::Session(id)), Renewal::Unknown);
        assert_eq!(timers.expired(50 * SECOND), [], "an expiry is returned only once");
        timers.retry(50 * SECOND, &Timer::Session(id));
        assert_eq!(
            timers.expired(51 * SECOND),
            [Timer::Session(id)],
            "an expiry is returned again after a failed commit"
        );
        let destroyed = apply(&state, 3, ConsulCommand::EndSessions(vec![id]));
        timers.sync(52 * SECOND, &state, &destroyed);
        assert_eq!((timers.next_deadline(), timers.sessions()), (None, 0));
    }

    #[test]
    fn new_leader_restarts_timers_with_full_duration() {
        let (id, create) = session(5_000_000_000);
        let mut state = apply(&with_node(), 2, create);
        let write = KvWrite {
            key: "k".into(),
            value: Vec::new().into(),
            flags: 0,
        };
        state = apply(&state, 3, ConsulCommand::Kv(KvOp::Lock { write, session: id }));
        let mut timers = Timers::default();
        timers.restart_all(100 * SECOND, &state);
        assert_eq!(timers.next_deadline(), Some(120 * SECOND));
        let invalidated = apply(&state, 4, ConsulCommand::EndSessions(vec![id]));
        timers.restart_all(200 * SECOND, &invalidated);
        assert_eq!(timers.next_deadline(), Some(205 * SECOND), "the lock-delay");
        assert_eq!(timers.expired(205 * SECOND), [Timer::Delay(1)]);
    }

    fn ttl_check(status: CheckStatus, output: &str) -> ConsulCommand {
        let service = ServiceSpec {
            id: "web".into(),
            name: "web".into(),
            ..ServiceSpec::default()
        };
        let check = CheckSpec {
            id: "c".into(),
            name: "c".into(),
            notes: String::new(),
            status: Some(status),
            output: output.into(),
            service_id: Some("web".into()),
            definition: CheckDefinition {
                kind: CheckKind::Ttl { millis: 3000 },
                deregister_after_ms: Some(60_000),
                ..CheckDefinition::default()
            },
        };
        ConsulCommand::Register(Box::new(Registration {
            node: "n".into(),
            facts: None,
            service: Some(service),
            checks: vec![check],
            replace_checks: false,
        }))
    }

    #[test]
    fn deregister_timer_requires_continuously_critical_check() {
        let empty = with_node();
        let timer = |since| Timer::Deregister("n".into(), "c".into(), since);
        let passing = apply(&empty, 2, ttl_check(CheckStatus::Passing, ""));
        let critical = apply(&passing, 3, ttl_check(CheckStatus::Critical, ""));
        let new_output = apply(&critical, 4, ttl_check(CheckStatus::Critical, "still"));
        let mut timers = Timers::default();
        timers.restart_all(Duration::ZERO, &passing);
        assert_eq!(timers.next_deadline(), Some(3 * SECOND), "only the TTL timer runs");
        timers.sync(3 * SECOND, &passing, &critical);
        assert_eq!(timers.next_deadline(), Some(63 * SECOND));
        timers.sync(10 * SECOND, &critical, &new_output);
        assert_eq!(
            timers.next_deadline(),
            Some(63 * SECOND),
            "a change of output does not restart the timer"
        );
        // The check recovers and fails again between two synchronizations.
        let recovered = apply(&new_output, 5, ttl_check(CheckStatus::Passing, ""));
        let critical_again = apply(&recovered, 6, ttl_check(CheckStatus::Critical, "again"));
        timers.sync(20 * SECOND, &new_output, &critical_again);
        assert_eq!(timers.expired(79 * SECOND), []);
        assert_eq!(timers.expired(80 * SECOND), [timer(6)]);
        // A new leader sees that the check is critical and starts the timer with the full duration.
        let mut new_leader = Timers::default();
        new_leader.restart_all(100 * SECOND, &critical_again);
        assert_eq!(new_leader.next_deadline(), Some(160 * SECOND));
        let after = apply(&critical_again, 7, ttl_check(CheckStatus::Passing, ""));
        new_leader.sync(101 * SECOND, &critical_again, &after);
        assert_eq!(
            new_leader.expired(1000 * SECOND),
            [Timer::Check("n".into(), "c".into())]
        );
    }

    #[test]
    fn check_ttl_runs_only_while_not_critical() {
        let check = |status| CheckSpec {
            id: "c".into(),
            name: "c".into(),
            notes: String::new(),
            status: Some(status),
            output: String::new(),
            service_id: None,
            definition: CheckDefinition {
                kind: CheckKind::Ttl { millis: 3000 },
                ..CheckDefinition::default()
            },
        };
        let register = |status| {
            ConsulCommand::Register(Box::new(Registration {
                node: "n".into(),
                facts: None,
                service: None,
                checks: vec![check(status)],
                replace_checks: false,
            }))
        };
        let timer = Timer::Check("n".into(), "c".into());
        let empty = with_node();
        let critical = apply(&empty, 2, register(CheckStatus::Critical));
        let passing = apply(&critical, 3, register(CheckStatus::Passing));
        let warning = apply(&passing, 4, register(CheckStatus::Warning));
        let mut timers = Timers::default();
        timers.restart_all(Duration::ZERO, &critical);
        assert_eq!(timers.next_deadline(), None);
        timers.sync(SECOND, &critical, &passing);
        assert_eq!(timers.next_deadline(), Some(4 * SECOND));
        timers.sync(2 * SECOND, &passing, &warning);
        assert_eq!(
            timers.next_deadline(),
            Some(4 * SECOND),
            "only a renewal restarts the TTL, not a status change"
        );
        assert_eq!(timers.renew(2 * SECOND, &timer), Renewal::Renewed);
        assert_eq!(timers.next_deadline(), Some(5 * SECOND));
        timers.sync(3 * SECOND, &warning, &empty);
        assert_eq!(timers.next_deadline(), None);
    }
}

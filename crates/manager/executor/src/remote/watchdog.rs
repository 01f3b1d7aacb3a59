//! Decides when a task is offered to an agent, when it is redelivered and when it times out. This module does no I/O.

use std::time::Duration;

/// Time after which an unaccepted offer is repeated. Its message may have been lost, or sent on a dead connection.
const OFFER_TTL: Duration = Duration::from_secs(10);
/// TTL of an offer to a Python agent, which installs plugins with the offer's token before it accepts the offer.
const PYTHON_OFFER_TTL: Duration = Duration::from_secs(600);
/// Time that an agent needs to reconnect to another broker.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The observed state of a task and its agent.
#[derive(Clone, Copy, Default)]
pub(super) struct AgentObservation<'a> {
    /// The agent incarnation that accepted the task.
    pub(super) taken_by: Option<&'a str>,
    /// The agent's current incarnation. Python agents do not report one.
    pub(super) incarnation: Option<&'a str>,
    pub(super) heartbeat_interval: Duration,
    /// Time since the last heartbeat, counting only the time in which managers could have received one.
    pub(super) since_heartbeat: Duration,
    /// Time since the agent was last connected to a broker, or `None` if it is connected.
    pub(super) disconnected_for: Option<Duration>,
    /// Time since the offer was sent to the agent's current broker.
    pub(super) offer_age: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum WatchdogDecision {
    Wait,
    /// Send an offer whose message has this TTL.
    Offer(Duration),
    /// The agent's incarnation differs from the one that accepted the task.
    Restarted,
    /// The agent accepted the task and then stopped responding.
    Lost,
    /// The agent did not connect in time to accept the task.
    Absent,
}

pub(super) fn decide(observed: AgentObservation<'_>) -> WatchdogDecision {
    let timeout = (2 * observed.heartbeat_interval).max(MIN_AGENT_TIMEOUT);
    let is_silent = observed.incarnation.is_none() || observed.since_heartbeat >= timeout;
    let offer_ttl = if observed.incarnation.is_some() {
        OFFER_TTL
    } else {
        PYTHON_OFFER_TTL
    };
    match (observed.taken_by, observed.disconnected_for) {
        (Some(taker), _) if observed.incarnation.is_some_and(|incarnation| incarnation != taker) => {
            WatchdogDecision::Restarted
        }
        (Some(_), Some(disconnected_for)) if is_silent && disconnected_for >= timeout => WatchdogDecision::Lost,
        (None, Some(disconnected_for))
            if disconnected_for >= timeout
                || observed.incarnation.is_some() && is_silent && disconnected_for >= RECONNECT_TIMEOUT =>
        {
            WatchdogDecision::Absent
        }
        (None, None) if observed.offer_age.is_none_or(|age| age >= offer_ttl) => WatchdogDecision::Offer(offer_ttl),
        _ => WatchdogDecision::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all observations of an agent with the default heartbeat interval, at the boundary times.
    fn observations() -> impl Iterator<Item = AgentObservation<'static>> {
        let times =
            [None, Some(0), Some(5), Some(59), Some(60), Some(900)].map(|seconds| seconds.map(Duration::from_secs));
        let incarnations = [None, Some("a"), Some("b")];
        (0..9 * 216).map(move |at| AgentObservation {
            taken_by: incarnations[at % 3],
            incarnation: incarnations[at / 3 % 3],
            heartbeat_interval: Duration::from_secs(30),
            since_heartbeat: times[at / 9 % 6].unwrap_or_default(),
            disconnected_for: times[at / 54 % 6],
            offer_age: times[at / 324],
        })
    }

    #[test]
    fn accepted_task_is_not_reoffered_and_waits_while_its_agent_is_alive() {
        for observed in observations().filter(|observed| observed.taken_by.is_some()) {
            assert!(!matches!(
                decide(observed),
                WatchdogDecision::Offer(_) | WatchdogDecision::Absent
            ));
            let is_alive = observed.disconnected_for.is_none() || observed.since_heartbeat.as_secs() < 60;
            if observed.taken_by == observed.incarnation && is_alive {
                assert_eq!(decide(observed), WatchdogDecision::Wait);
            }
        }
    }

    #[test]
    fn every_wait_has_a_timeout() {
        let long = Some(Duration::from_secs(900));
        for observed in observations() {
            let is_dead = observed.disconnected_for == long && Some(observed.since_heartbeat) == long;
            let is_offer_stale =
                observed.taken_by.is_none() && observed.disconnected_for.is_none() && observed.offer_age == long;
            assert!(!(is_dead || is_offer_stale) || decide(observed) != WatchdogDecision::Wait);
        }
    }
}

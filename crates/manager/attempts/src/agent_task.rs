//! Decides when a task is offered to an agent, and what the execution's owner concludes from the agent's silence.

use std::time::Duration;

use crate::TaskState;

/// Time after which an unaccepted offer is repeated. Its message may have been lost, or sent on a dead connection.
const OFFER_TTL: Duration = Duration::from_secs(10);
/// TTL of an offer to a Python agent, which installs plugins with the offer's token before it accepts the offer.
const PYTHON_OFFER_TTL: Duration = Duration::from_secs(600);
/// Time that an agent needs to reconnect to another broker.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that an agent gets to kill an operation after a heartbeat has cancelled it.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The observed state of an agent.
#[derive(Debug, Clone, Copy, Default)]
pub struct AgentObservation<'a> {
    /// The process that holds the session. Python agents have none.
    pub incarnation: Option<&'a str>,
    /// The silence after which a channel counts as lost.
    pub timeout: Duration,
    pub is_alive: bool,
    pub has_api: bool,
    /// Time for which the owner has watched the agent without an outage of the database.
    pub observed_for: Duration,
    /// Time for which the agent has been alive while the awaited task was cancelled.
    pub stopping_for: Duration,
    /// Time since the agent was last connected to a broker, or `None` if it is connected.
    pub disconnected_for: Option<Duration>,
    /// Time since the offer was sent to the agent's current broker.
    pub offer_age: Option<Duration>,
}

/// The stored state of an agent's task.
#[derive(Debug, Clone, Copy)]
pub struct AgentTask<'a> {
    /// The incarnation that has claimed the task.
    pub taken_by: Option<&'a str>,
    pub state: TaskState,
    /// False if the task is cancelled or its execution has ended.
    pub should_run: bool,
    /// Whether no attempt follows the task at present.
    pub is_unknown: bool,
    /// Whether a retry or a resume has taken the task over from an earlier attempt.
    pub is_adopted: bool,
    /// Whether a resume has undone the task's work.
    pub is_superseded: bool,
}

impl AgentTask<'_> {
    /// Returns whether other operations of the task's node instance must wait for its end.
    pub fn blocks_others(&self, incarnation: Option<&str>) -> bool {
        let may_be_running = self.state == TaskState::Open && incarnation.is_some() && self.taken_by == incarnation;
        may_be_running && (self.is_unknown || !self.should_run)
    }
}

/// The next step of an attempt on an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentStep {
    Wait,
    /// Sends an offer whose message has this TTL.
    Offer(Duration),
    RecordResult,
    /// Deletes the adopted task, which has ended without a usable result, so that the operation runs again.
    Withdraw,
    /// Closes the awaited task, which the agent would have stopped by now. Its reply was lost, as in a restore.
    CloseCancelled,
    /// Ends the attempt and leaves its task open for the retry to adopt.
    Unknown,
    /// Fails the attempt, because the process that claimed the task has ended.
    Restarted,
    /// Fails the attempt of a Python agent. It cannot be adopted, because a restart would go unnoticed.
    Lost,
    /// Fails the attempt, which has not started.
    Absent,
}

/// Decides on an attempt and its task. `is_blocked` is whether another task [blocks](AgentTask::blocks_others) it.
pub fn agent_step(task: Option<AgentTask<'_>>, is_blocked: bool, agent: AgentObservation<'_>) -> AgentStep {
    match task {
        Some(task) if task.state != TaskState::Open => {
            let is_useless = task.is_superseded || task.state == TaskState::Interrupted;
            if task.is_adopted && is_useless {
                AgentStep::Withdraw
            } else {
                AgentStep::RecordResult
            }
        }
        _ if agent.stopping_for >= agent.timeout + STOP_TIMEOUT => AgentStep::CloseCancelled,
        Some(task) if task.taken_by.is_some() => claimed_step(task, agent),
        _ => unclaimed_step(is_blocked, agent),
    }
}

fn claimed_step(task: AgentTask<'_>, agent: AgentObservation<'_>) -> AgentStep {
    if task.is_adopted && task.taken_by != agent.incarnation {
        return AgentStep::Withdraw;
    }
    // After an outage of the managers, an agent gets a whole timeout to return.
    let grace_period = if task.is_adopted { OFFER_TTL } else { agent.timeout };
    match agent.incarnation {
        None if agent.disconnected_for >= Some(agent.timeout) => AgentStep::Lost,
        Some(_) if task.taken_by != agent.incarnation => AgentStep::Restarted,
        // A claimed task needs no broker.
        Some(_) if !agent.has_api && agent.observed_for >= grace_period => AgentStep::Unknown,
        _ => AgentStep::Wait,
    }
}

fn unclaimed_step(is_blocked: bool, agent: AgentObservation<'_>) -> AgentStep {
    let is_absent = match agent.disconnected_for {
        Some(time) if agent.is_alive => time >= agent.timeout,
        Some(time) => time >= RECONNECT_TIMEOUT,
        None => !agent.has_api && agent.observed_for >= OFFER_TTL,
    };
    let ttl = agent.incarnation.map_or(PYTHON_OFFER_TTL, |_| OFFER_TTL);
    let is_offer_due = agent.disconnected_for.is_none() && agent.offer_age.is_none_or(|age| age >= ttl);
    if is_absent {
        AgentStep::Absent
    } else if is_offer_due && !is_blocked {
        AgentStep::Offer(ttl)
    } else {
        AgentStep::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(900);

    #[test]
    fn every_lost_channel_that_a_task_needs_ends_its_attempt() {
        use AgentStep::{Absent, Lost, Offer, Unknown, Wait};
        for (incarnation, has_api, has_broker, unclaimed, claimed) in [
            (Some("a"), true, true, Offer(OFFER_TTL), Wait),
            (Some("a"), true, false, Absent, Wait),
            (Some("a"), false, true, Absent, Unknown),
            (Some("a"), false, false, Absent, Unknown),
            (None, true, true, Offer(PYTHON_OFFER_TTL), Wait),
            (None, true, false, Absent, Lost),
        ] {
            let agent = AgentObservation {
                incarnation,
                timeout: Duration::from_secs(60),
                is_alive: has_api && has_broker,
                has_api,
                observed_for: LONG,
                disconnected_for: (!has_broker).then_some(LONG),
                ..AgentObservation::default()
            };
            let task = AgentTask {
                taken_by: incarnation.or(Some("python")),
                state: TaskState::Open,
                should_run: true,
                is_unknown: false,
                is_adopted: false,
                is_superseded: false,
            };
            assert_eq!(agent_step(None, false, agent), unclaimed, "{agent:?}");
            assert_eq!(agent_step(Some(task), false, agent), claimed, "{agent:?}");
        }
    }

    #[test]
    fn a_cancelled_task_without_a_reply_does_not_block_forever() {
        let mut agent = AgentObservation {
            incarnation: Some("a"),
            is_alive: true,
            has_api: true,
            ..AgentObservation::default()
        };
        assert_eq!(agent_step(None, true, agent), AgentStep::Wait);
        agent.stopping_for = LONG;
        assert_eq!(agent_step(None, true, agent), AgentStep::CloseCancelled);
    }
}

//! Runs the executions of one node instance on its host's agent. Each channel fails separately, the host reboots and
//! is cloned, owners change, and the user cancels and resumes. One step is one second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{Checked, FAULTY_TICKS, MAX_TICKS, SEEDS, Violation, require};
use crate::{
    AgentObservation, AgentSession, AgentStep, AgentTask, HolderState, HostIdentity, SessionVerdict, TaskState,
    agent_step,
};

const HEARTBEAT: u32 = 5;
const TIMEOUT: u32 = 10;
const KILL_TIME: u32 = 5;
const MAX_RETRIES: u32 = 2;
const EXECUTIONS: u32 = 25;
const ORIGINAL: usize = 0;

#[derive(Clone, Copy)]
struct Rules {
    step: fn(Option<AgentTask<'_>>, bool, AgentObservation<'_>) -> AgentStep,
    admit: fn(&AgentSession, &str, Option<&HostIdentity>, HolderState) -> SessionVerdict,
    /// The remaining rules are SQL in the product.
    retry_adopts: bool,
    resume_keeps_tasks: bool,
    cleanup_supersedes: bool,
}

const REAL: Rules = Rules {
    step: agent_step,
    admit: AgentSession::admit,
    retry_adopts: true,
    resume_keeps_tasks: true,
    cleanup_supersedes: true,
};

/// A row of `remote_tasks`. Each execution has one operation.
#[derive(Default)]
struct Task {
    execution: u32,
    /// The attempt that follows the task.
    attempt: u32,
    taken_by: Option<String>,
    reply: Option<TaskState>,
    is_cancelled: bool,
    is_unknown: bool,
    is_adopted: bool,
    is_superseded: bool,
}

struct Script {
    ends_at: u32,
    result: TaskState,
}

#[derive(Default)]
struct Host {
    identity: HostIdentity,
    incarnation: String,
    has_session: bool,
    api_cut_until: u32,
    broker_cut_until: u32,
    scripts: BTreeMap<u32, Script>,
    saved_replies: BTreeMap<u32, TaskState>,
}

/// The memory of the execution's owner, which a failover or a retry resets.
#[derive(Default)]
struct Owner {
    starts_at: u32,
    connected_at: u32,
    stopping_for: u32,
    offered_at: Option<u32>,
}

#[derive(Default)]
struct World {
    now: u32,
    hosts: Vec<Host>,
    session: AgentSession,
    api_seen_at: u32,
    broker_seen_at: u32,
    /// The tasks, by the time of their first offer.
    tasks: BTreeMap<u32, Task>,
    message: Option<u32>,
    execution: u32,
    has_ended: bool,
    attempt: u32,
    retries: u32,
    owner: Owner,
    /// The tasks of this execution that have started since its last cleanup.
    started: BTreeSet<u32>,
    /// The tasks whose operation may run again, because the host rebooted or the user stopped them.
    repeatable: BTreeSet<u32>,
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}

impl World {
    fn view<'a>(&self, task: &'a Task) -> AgentTask<'a> {
        AgentTask {
            taken_by: task.taken_by.as_deref(),
            state: task.reply.unwrap_or(TaskState::Open),
            should_run: !task.is_cancelled && task.execution == self.execution && !self.has_ended,
            is_unknown: task.is_unknown,
            is_adopted: task.is_adopted,
            is_superseded: task.is_superseded,
        }
    }

    fn should_run(&self, id: u32) -> bool {
        let task = self.tasks.get(&id);
        task.is_some_and(|task| task.reply.is_none() && self.view(task).should_run)
    }

    fn is_connected(&self, host: &Host) -> bool {
        host.has_session && self.now >= host.broker_cut_until
    }

    fn add_host(&mut self) {
        let name = self.hosts.len().to_string();
        self.hosts.push(Host {
            incarnation: format!("host {name}"),
            identity: HostIdentity {
                machine_id: name.clone(),
                address: name,
            },
            ..Host::default()
        });
    }

    fn reset_owner(&mut self, delay: u32) {
        self.owner = Owner {
            starts_at: self.now + delay,
            connected_at: self.now + delay,
            ..Owner::default()
        };
    }

    fn inject_fault(&mut self, random: &mut StdRng) {
        let until = self.now + random.random_range(1..90);
        let host = &mut self.hosts[ORIGINAL];
        match random.random_range(0..400) {
            0..=1 => host.api_cut_until = until,
            2..=3 => host.broker_cut_until = until,
            4..=5 => {
                host.api_cut_until = until;
                host.broker_cut_until = until;
            }
            6..=7 => {
                self.repeatable.extend(std::mem::take(&mut host.scripts).into_keys());
                host.incarnation = format!("boot {}", self.now);
                host.has_session = false;
            }
            8 => self.add_host(),
            9..=12 => self.reset_owner(3),
            13..=15 if !self.has_ended => {
                self.has_ended = true;
                self.repeatable.extend(&self.started);
                for task in self.tasks.values_mut().filter(|task| task.attempt == self.attempt) {
                    task.is_cancelled = true;
                }
            }
            16..=50 => self.message = None,
            _ => {}
        }
    }

    fn start_next_execution(&mut self) {
        self.tasks.retain(|_, task| task.reply.is_none());
        self.execution += 1;
        self.attempt += 1;
        self.retries = 0;
        self.has_ended = false;
        self.started.clear();
        self.reset_owner(1);
    }

    fn resume(&mut self, with_cleanup: bool, rules: Rules) {
        self.tasks.retain(|_, task| {
            if task.execution != self.execution {
                return true;
            }
            task.is_unknown |= task.reply.is_none() && task.taken_by.as_ref() == Some(&self.session.incarnation);
            task.is_superseded |= with_cleanup && rules.cleanup_supersedes;
            task.is_unknown && rules.resume_keeps_tasks
        });
        if with_cleanup {
            self.started.clear();
        }
        self.retries = 0;
        self.has_ended = false;
        self.reset_owner(1);
    }

    fn send_heartbeat(&mut self, index: usize, rules: Rules) -> Checked {
        let responds = |host: &Host| host.incarnation == self.session.incarnation && self.is_connected(host);
        let holder = if self.hosts.iter().any(responds) {
            HolderState::Running
        } else if self.now - self.api_seen_at < TIMEOUT {
            HolderState::Silent
        } else {
            HolderState::Expired
        };
        let mut unwanted: Vec<u32> = self.hosts[index].scripts.keys().copied().collect();
        unwanted.retain(|id| !self.should_run(*id));
        let host = &mut self.hosts[index];
        let verdict = (rules.admit)(&self.session, &host.incarnation, Some(&host.identity), holder);
        host.has_session = verdict == SessionVerdict::Granted;
        if host.has_session {
            self.session.grant(&host.incarnation, Some(&host.identity));
            self.api_seen_at = self.now;
        }
        for id in unwanted {
            let script = host.scripts.get_mut(&id).unwrap();
            script.ends_at = script.ends_at.min(self.now + KILL_TIME);
            script.result = TaskState::Interrupted;
            if self.has_ended {
                self.repeatable.insert(id);
            }
        }
        require(host.has_session == (index == ORIGINAL), Violation::WrongHost)
    }

    fn step_host(&mut self, index: usize, random: &mut StdRng, rules: Rules) -> Checked {
        let host = &mut self.hosts[index];
        for (id, script) in host.scripts.extract_if(.., |_, script| script.ends_at <= self.now) {
            host.saved_replies.insert(id, script.result);
        }
        if self.now < host.api_cut_until {
            return Ok(());
        }
        for (id, result) in std::mem::take(&mut host.saved_replies) {
            if let Some(task) = self.tasks.get_mut(&id) {
                task.reply.get_or_insert(result);
            }
        }
        if self.now.is_multiple_of(HEARTBEAT) || !host.has_session {
            self.send_heartbeat(index, rules)?;
        }
        if self.is_connected(&self.hosts[index])
            && let Some(id) = self.message.take()
            && self.should_run(id)
            && self.tasks[&id].taken_by.is_none()
        {
            let host = &mut self.hosts[index];
            require(host.scripts.is_empty(), Violation::Overlap)?;
            require(self.started.is_subset(&self.repeatable), Violation::NeedlessRepeat)?;
            self.started.insert(id);
            self.tasks.get_mut(&id).unwrap().taken_by = Some(host.incarnation.clone());
            let script = Script {
                ends_at: self.now + random.random_range(1..60),
                result: TaskState::Finished,
            };
            host.scripts.insert(id, script);
        }
        Ok(())
    }

    fn fail_attempt(&mut self) {
        self.has_ended = self.retries == MAX_RETRIES;
        if !self.has_ended {
            self.retries += 1;
            self.attempt += 1;
            self.reset_owner(2);
        }
    }

    fn find_task(&self, predicate: impl Fn(&Task) -> bool) -> Option<u32> {
        self.tasks.iter().find(|(_, task)| predicate(task)).map(|(id, _)| *id)
    }

    fn close(&mut self, id: Option<u32>) {
        if let Some(task) = id.and_then(|id| self.tasks.get_mut(&id)) {
            task.reply = Some(TaskState::Interrupted);
        }
    }

    fn adopt(&mut self) {
        for task in self.tasks.values_mut() {
            if task.is_unknown && task.execution == self.execution && task.attempt + 1 >= self.attempt {
                task.attempt = self.attempt;
                task.is_unknown = false;
                task.is_adopted = true;
            }
        }
    }

    fn step_owner(&mut self, rules: Rules) -> Checked {
        if self.now == self.owner.starts_at && rules.retry_adopts {
            self.adopt();
        }
        let is_connected = self.broker_seen_at == self.now;
        if is_connected {
            self.owner.connected_at = self.now;
        }
        let incarnation = Some(self.session.incarnation.as_str());
        let own = self.find_task(|task| task.attempt == self.attempt);
        let blocker = self.find_task(|task| self.view(task).blocks_others(incarnation));
        let has_api = self.now - self.api_seen_at < TIMEOUT;
        let is_alive = has_api && self.now - self.broker_seen_at < TIMEOUT;
        let is_stopping = is_alive && blocker.is_some_and(|id| !self.should_run(id));
        self.owner.stopping_for = if is_stopping { self.owner.stopping_for + 1 } else { 0 };
        let agent = AgentObservation {
            incarnation,
            timeout: seconds(TIMEOUT),
            is_alive,
            has_api,
            observed_for: seconds(self.now - self.owner.starts_at),
            stopping_for: seconds(self.owner.stopping_for),
            disconnected_for: (!is_connected).then(|| seconds(self.now - self.owner.connected_at)),
            offer_age: self.owner.offered_at.map(|time| seconds(self.now - time)),
        };
        let task = own.map(|id| self.view(&self.tasks[&id]));
        let id = own.unwrap_or(self.now);
        match (rules.step)(task, blocker.is_some(), agent) {
            AgentStep::Wait => {}
            AgentStep::Offer(_) => {
                let task = self.tasks.entry(id).or_default();
                task.execution = self.execution;
                task.attempt = self.attempt;
                self.message = Some(id);
                self.owner.offered_at = Some(self.now);
            }
            AgentStep::RecordResult if self.tasks[&id].reply == Some(TaskState::Finished) => {
                require(self.started.contains(&id), Violation::StaleResult)?;
                self.start_next_execution();
            }
            AgentStep::Withdraw => drop(self.tasks.remove(&id)),
            AgentStep::CloseCancelled => self.close(blocker),
            AgentStep::Unknown => {
                self.tasks.get_mut(&id).unwrap().is_unknown = true;
                self.fail_attempt();
            }
            AgentStep::RecordResult | AgentStep::Restarted | AgentStep::Lost | AgentStep::Absent => {
                self.close(own);
                self.fail_attempt();
            }
        }
        Ok(())
    }
}

fn run(seed: u64, rules: Rules) -> Checked {
    let mut random = StdRng::seed_from_u64(seed);
    let mut world = World::default();
    world.add_host();
    world.send_heartbeat(ORIGINAL, rules)?;
    while world.execution < EXECUTIONS {
        world.now += 1;
        require(world.now < MAX_TICKS, Violation::NeverEnded)?;
        if world.now < FAULTY_TICKS {
            world.inject_fault(&mut random);
        }
        for index in 0..world.hosts.len() {
            world.step_host(index, &mut random, rules)?;
        }
        if world.hosts.iter().any(|host| world.is_connected(host)) {
            world.broker_seen_at = world.now;
        }
        if world.has_ended {
            match random.random_range(0..20) {
                0 => world.start_next_execution(),
                choice @ 1..=3 => world.resume(choice == 1, rules),
                _ => {}
            }
        } else if world.now >= world.owner.starts_at {
            world.step_owner(rules)?;
        }
    }
    Ok(())
}

#[test]
fn attempts_on_an_agent_never_overlap_or_repeat_needlessly() {
    conclave_testkit_simulation::run_seeds(SEEDS, |seed| {
        assert_eq!(run(seed, REAL), Ok(()));
    });
}

#[track_caller]
fn assert_caught(expected: Violation, mutate: fn(&mut Rules)) {
    let mut rules = REAL;
    mutate(&mut rules);
    let is_caught = (0..1000).any(|seed| run(seed, rules) == Err(expected));
    assert!(is_caught, "no seed showed {expected:?}");
}

#[test]
fn each_broken_rule_for_agents_is_caught() {
    assert_caught(Violation::NeedlessRepeat, |rules| rules.retry_adopts = false);
    assert_caught(Violation::Overlap, |rules| rules.resume_keeps_tasks = false);
    assert_caught(Violation::StaleResult, |rules| rules.cleanup_supersedes = false);
    assert_caught(Violation::Overlap, |rules| {
        rules.step = |task, _, agent| agent_step(task, false, agent);
    });
    assert_caught(Violation::Overlap, |rules| {
        rules.step = |task, is_blocked, agent| match agent_step(task, is_blocked, agent) {
            AgentStep::Unknown => AgentStep::Lost,
            step => step,
        };
    });
    assert_caught(Violation::WrongHost, |rules| {
        rules.admit = |_, _, _, _| SessionVerdict::Granted;
    });
}

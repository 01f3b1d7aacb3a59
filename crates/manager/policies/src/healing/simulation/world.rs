//! A model of hosts, their network, users, heal workflows and the managers. One step is one second.

use crate::healing::{Clock, HealProgress, HealStatus, Host, HostState, MetricStatus, Record, Verdict, Watch, decide};

pub(super) type Outcome = Result<(), String>;
pub(super) const INTERVAL: u32 = 60;
const ROUND_INTERVAL: u32 = 2;

/// A deliberate defect that disables one safeguard, by hiding its input or ignoring its output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mutant {
    IgnoresHeartbeats,
    IgnoresMetrics,
    IgnoresIntendedState,
    IgnoresPause,
    IgnoresRelease,
    IgnoresManagerOutage,
    AssumesMetricWasSeen,
    NeverHolds,
    MergesTenants,
    CountsLongDeadHosts,
    ForgetsOutage,
    RemembersOutageForever,
    KeepsOldTimeout,
    HasNoLimit,
    HasNoBackoff,
    ForgetsFailedHeal,
    SkipsFinalCheck,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Checking { until: u32 },
    Confirming { round: u32 },
    Installing { until: u32 },
}

#[derive(Debug, Clone, Default)]
pub(super) struct Machine {
    pub(super) tenant: usize,
    pub(super) heartbeat: u32,
    pub(super) metric_interval: u32,
    pub(super) phase: u32,
    /// The times until which the network drops heartbeats and points.
    pub(super) api_cut_until: u32,
    pub(super) broker_cut_until: u32,
    pub(super) is_dead: bool,
    pub(super) is_stopped: bool,
    pub(super) is_paused: bool,
    pub(super) is_release_requested: bool,
    /// Whether a user's execution retries an operation on the host.
    pub(super) has_operation: bool,
    pub(super) lacks_policy: bool,
    pub(super) lacks_collector: bool,
    pub(super) fails_to_create: bool,
    pub(super) heal_starts: Vec<u32>,
    pub(super) record: Record,
    is_uninstalled: bool,
    last_heartbeat: u32,
    last_point: Option<u32>,
    heal: Option<HealProgress>,
    step: Option<Step>,
}

impl Machine {
    pub(super) fn cut_until(&mut self, time: u32) {
        self.api_cut_until = time;
        self.broker_cut_until = time;
    }

    fn send(&mut self, now: u32) {
        let own_time = now + self.phase;
        if now >= self.api_cut_until && own_time.is_multiple_of(self.heartbeat) {
            self.last_heartbeat = now;
        }
        if now >= self.broker_cut_until && own_time.is_multiple_of(self.metric_interval) {
            self.last_point = Some(now);
        }
    }

    fn set_progress(&mut self, status: HealStatus, step: Option<Step>) {
        self.step = step;
        self.heal = Some(HealProgress {
            status,
            has_uninstalled: self.is_uninstalled,
        });
    }

    fn advance_heal(&mut self, now: u32, rounds: u32, verdict: Verdict) -> Outcome {
        match self.step {
            Some(Step::Checking { until }) if now >= until => self.step = Some(Step::Confirming { round: rounds + 2 }),
            Some(Step::Confirming { round }) if rounds >= round => match verdict {
                Verdict::Wait => {}
                Verdict::Cancel => self.set_progress(HealStatus::Abandoned, None),
                Verdict::Proceed if !self.is_dead || self.is_stopped || self.is_paused => {
                    return Err(format!(
                        "at {now}, a heal deleted a machine that it had to keep: {self:?}"
                    ));
                }
                Verdict::Proceed => {
                    self.is_uninstalled = true;
                    self.set_progress(HealStatus::Running, Some(Step::Installing { until: now + 40 }));
                }
            },
            Some(Step::Installing { until }) if now >= until && self.fails_to_create => {
                self.set_progress(HealStatus::Failed, None);
            }
            Some(Step::Installing { until }) if now >= until => {
                self.set_progress(HealStatus::Succeeded, None);
                self.is_uninstalled = false;
                self.is_dead = false;
                self.last_heartbeat = now;
            }
            _ => {}
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) now: u32,
    pub(super) timeout: u32,
    /// The duration of a heal's status check.
    pub(super) check_duration: u32,
    pub(super) machines: Vec<Machine>,
    pub(super) managers_down_until: u32,
    /// No round runs until this time, because another manager is taking over.
    pub(super) takeover_until: u32,
    pub(super) mutant: Option<Mutant>,
    clock: Clock,
    last_round: u32,
    rounds: u32,
}

impl World {
    pub(super) fn run(&mut self, seconds: u32) -> Outcome {
        (0..seconds).try_for_each(|_| self.step())
    }

    /// Runs until a condition holds, and fails if that takes more than `seconds`.
    pub(super) fn expect(
        &mut self,
        description: &str,
        seconds: u32,
        condition: impl Fn(&[Machine]) -> bool,
    ) -> Outcome {
        for _ in 0..seconds {
            self.step()?;
            if condition(&self.machines) {
                return Ok(());
            }
        }
        Err(format!("expected {description} within {seconds} s: {self:?}"))
    }

    pub(super) fn expect_state(&mut self, index: usize, state: HostState, seconds: u32) -> Outcome {
        let description = format!("host {index} to be {state:?}");
        self.expect(&description, seconds, |machines| machines[index].record.state == state)
    }

    fn step(&mut self) -> Outcome {
        self.now += 1;
        if self.now < self.managers_down_until {
            return Ok(());
        }
        for machine in self.machines.iter_mut().filter(|machine| !machine.is_dead) {
            machine.send(self.now);
        }
        if self.now >= self.takeover_until && self.now >= self.last_round + ROUND_INTERVAL {
            self.round()?;
        }
        for machine in &mut self.machines {
            let verdict = match self.mutant {
                Some(Mutant::SkipsFinalCheck) => Verdict::Proceed,
                _ => machine.record.verdict,
            };
            machine.advance_heal(self.now, self.rounds, verdict)?;
        }
        Ok(())
    }

    fn round(&mut self) -> Outcome {
        self.clock.advance((self.now - self.last_round).into());
        if self.mutant == Some(Mutant::IgnoresManagerOutage) {
            self.clock.available_since = 0.0;
        }
        self.last_round = self.now;
        self.rounds += 1;
        let mut hosts: Vec<Host> = (0..self.machines.len()).map(|index| self.observe(index)).collect();
        let heals = decide(&self.clock, &mut hosts);
        for (machine, mut host) in self.machines.iter_mut().zip(hosts) {
            machine.record = host.watches.pop().map(|watch| watch.record).unwrap_or_default();
            machine.is_release_requested = false;
            machine.has_operation &= !machine.record.is_blocked;
        }
        for heal in heals {
            let machine = &mut self.machines[heal.host];
            machine.record.start_heal(self.clock.now, INTERVAL.into());
            machine.heal_starts.push(self.now);
            let until = self.now + self.check_duration;
            machine.set_progress(HealStatus::Running, Some(Step::Checking { until }));
            let tenant = machine.tenant;
            let is_healing = |machine: &&Machine| machine.tenant == tenant && machine.step.is_some();
            if self.machines.iter().filter(is_healing).count() > 3 {
                return Err(format!("at {}, tenant {tenant} ran more than 3 heals", self.now));
            }
        }
        Ok(())
    }

    fn observe(&self, index: usize) -> Host {
        let machine = &self.machines[index];
        let age = |time: u32| f64::from(self.now - time);
        let should_run = !machine.is_stopped && !machine.is_uninstalled;
        let mut watch = Watch {
            timeout: self.timeout.into(),
            interval: INTERVAL.into(),
            should_run,
            is_paused: machine.is_paused,
            is_forced: false,
            is_release_requested: machine.is_release_requested,
            metric: match machine.last_point.filter(|_| !machine.lacks_collector) {
                None => MetricStatus::Unseen,
                Some(time) if self.now - time < self.timeout => MetricStatus::Current,
                Some(_) => MetricStatus::Overdue,
            },
            heal: machine.heal,
            record: machine.record.clone(),
        };
        let mut host = Host {
            tenant: machine.tenant.to_string(),
            deployment: index as i64,
            should_run,
            is_installed: !machine.is_uninstalled,
            is_busy: machine.step.is_some() || machine.has_operation,
            heartbeat: Some(machine.heartbeat.into()),
            agent_age: Some(age(machine.last_heartbeat)),
            metric_age: machine.last_point.filter(|_| !machine.lacks_policy).map(age),
            metric_interval: Some(machine.metric_interval.into()),
            tracked_for: age(0),
            firing_age: machine.heal_starts.last().copied().map(age),
            ..Host::default()
        };
        self.mutate(&mut host, &mut watch);
        if !machine.lacks_policy {
            host.watches.push(watch);
        }
        host
    }

    fn mutate(&self, host: &mut Host, watch: &mut Watch) {
        let Some(mutant) = self.mutant else { return };
        match mutant {
            Mutant::IgnoresHeartbeats => host.agent_age = None,
            Mutant::IgnoresMetrics => host.metric_age = None,
            Mutant::IgnoresIntendedState => watch.should_run = true,
            Mutant::IgnoresPause => watch.is_paused = false,
            Mutant::IgnoresRelease => watch.is_release_requested = false,
            Mutant::AssumesMetricWasSeen => watch.record.has_reported = true,
            Mutant::NeverHolds => watch.record.is_released = true,
            Mutant::MergesTenants => host.tenant.clear(),
            Mutant::CountsLongDeadHosts => host.agent_age = host.agent_age.map(|age| age.min(watch.timeout + 40.0)),
            Mutant::ForgetsOutage => watch.record.outage_start = None,
            Mutant::RemembersOutageForever => watch.record.outage_start = Some(0.0),
            Mutant::KeepsOldTimeout => watch.record.timeout_from = Some(0.0),
            Mutant::HasNoLimit => watch.record.healing_since = watch.record.healing_since.and(Some(f64::MIN)),
            Mutant::HasNoBackoff => watch.record.retry_at = None,
            Mutant::ForgetsFailedHeal => watch.heal = watch.heal.filter(|heal| heal.status != HealStatus::Failed),
            Mutant::IgnoresManagerOutage | Mutant::SkipsFinalCheck => {}
        }
    }
}

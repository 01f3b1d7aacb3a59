//! Runs the decision through random sequences of incidents on random fleets.
//!
//! Throughout a run, no heal may delete a machine that is alive, stopped or paused, and no tenant may exceed its limit.
//! Each incident adds its own deadlines.

mod world;

use std::ops::Range;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::HostState;
use world::{INTERVAL, Machine, Mutant, Outcome, World};

const INCIDENTS: [fn(&mut Simulation) -> Outcome; 15] = [
    Simulation::single_death,
    Simulation::network_outage,
    Simulation::manager_outage,
    Simulation::one_channel_fails,
    Simulation::user_stops_host,
    Simulation::user_pauses_policy,
    Simulation::collector_is_missing,
    Simulation::host_returns_during_heal,
    Simulation::heals_fail,
    Simulation::fleet_dies_and_is_released,
    Simulation::other_tenant_dies,
    Simulation::other_hosts_are_long_dead,
    Simulation::outage_is_seen_by_hosts_without_policy,
    Simulation::one_host_returns_briefly,
    Simulation::host_dies_after_an_outage_beside_long_dead_hosts,
];
/// The time in which every agent sends a heartbeat, with some slack.
const CONTACT_TIME: u32 = 40;

struct Simulation {
    random: StdRng,
    /// Each incident happens to the first machine, and the machines are shuffled in between.
    world: World,
}

impl Simulation {
    fn run(seed: u64, mutant: Option<Mutant>) -> Outcome {
        let mut simulation = Self {
            random: StdRng::seed_from_u64(seed),
            world: World::default(),
        };
        simulation.world.mutant = mutant;
        simulation.world.timeout = simulation.choose(&[15, 60, 120]);
        let tenants = simulation.choose(&[1, 1, 2, 8]);
        for index in 0..simulation.choose(&[1, 2, 3, 6, 9]) {
            simulation.add_machine(index % tenants);
        }
        for _ in 0..3 {
            let size = simulation.world.machines.len();
            simulation.settle()?;
            simulation.world.machines.shuffle(&mut simulation.random);
            simulation.world.check_duration = simulation.between(0..10);
            let number = simulation.random.random_range(0..INCIDENTS.len());
            INCIDENTS[number](&mut simulation).map_err(|error| format!("incident {number}: {error}"))?;
            simulation.world.machines.truncate(size);
        }
        simulation.settle()
    }

    fn between(&mut self, range: Range<u32>) -> u32 {
        self.random.random_range(range)
    }

    fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.random.random_range(0..values.len())]
    }

    fn add_machine(&mut self, tenant: usize) -> &mut Machine {
        let mut machine = Machine::default();
        machine.tenant = tenant;
        machine.heartbeat = self.choose(&[3, 10, 30]).min(self.world.timeout);
        machine.metric_interval = self.choose(&[1, 2, 10]);
        machine.phase = self.between(0..30);
        self.world.machines.push(machine);
        self.world.machines.last_mut().unwrap()
    }

    fn victim(&mut self) -> &mut Machine {
        &mut self.world.machines[0]
    }

    /// Returns the time within which the heal of a single dead host must start.
    fn deadline(&self) -> u32 {
        self.world.timeout + 30
    }

    /// Every dead machine must be healed in the end, and every backoff must expire.
    fn settle(&mut self) -> Outcome {
        let is_healthy = |machine: &Machine| {
            !machine.is_dead && machine.record.state == HostState::Watching && machine.record.attempts == 0
        };
        self.world
            .expect("a healthy fleet", 5000, |machines| machines.iter().all(is_healthy))?;
        self.world.run(self.deadline() + INTERVAL)
    }

    /// Cuts all hosts off until `end`. Each one then needs its own time to reconnect.
    fn cut_all(&mut self, end: u32) {
        for machine in &mut self.world.machines {
            machine.cut_until(end + self.random.random_range(0..machine.heartbeat));
        }
    }

    fn cut_tenant(&mut self, tenant: usize, end: u32) {
        let machines = self.world.machines.iter_mut();
        for machine in machines.filter(|machine| machine.tenant == tenant) {
            machine.cut_until(end);
        }
    }

    fn single_death(&mut self) -> Outcome {
        self.victim().is_dead = true;
        let before_takeover = self.between(0..self.world.timeout);
        self.world.run(before_takeover)?;
        self.world.takeover_until = self.world.now + self.between(0..7);
        self.world
            .expect_state(0, HostState::Healing, self.deadline() - before_takeover)
    }

    fn network_outage(&mut self) -> Outcome {
        let size = self.world.machines.len();
        if size == 1 {
            return self.outage_is_seen_by_hosts_without_policy();
        }
        let duration = self.between(5..5 * self.world.timeout);
        self.cut_all(self.world.now + duration);
        self.victim().is_dead = self.choose(&[false, true]);
        self.world.run(duration + self.deadline())
    }

    fn outage_is_seen_by_hosts_without_policy(&mut self) -> Outcome {
        let tenant = self.victim().tenant;
        self.add_machine(tenant).lacks_policy = true;
        self.world.run(CONTACT_TIME)?;
        self.cut_all(self.world.now + 300);
        self.world.expect_state(0, HostState::Held, self.deadline())?;
        self.world.run(300 + CONTACT_TIME)
    }

    fn manager_outage(&mut self) -> Outcome {
        let duration = self.between(20..4000);
        self.world.managers_down_until = self.world.now + duration;
        self.cut_all(self.world.managers_down_until);
        let count_heals = |machines: &[Machine]| -> usize { machines.iter().map(|one| one.heal_starts.len()).sum() };
        let heals = count_heals(&self.world.machines);
        self.world.run(duration + self.deadline())?;
        self.world
            .expect("no new heal", 1, |machines| count_heals(machines) == heals)
    }

    /// Only one host of a tenant gets through between outages of the network, or of the network and the managers.
    fn one_host_returns_briefly(&mut self) -> Outcome {
        let tenant = self.victim().tenant;
        self.add_machine(tenant).lacks_policy = self.choose(&[false, true]);
        self.world.run(self.deadline() + CONTACT_TIME)?;
        for _ in 0..self.between(1..4) {
            let duration = self.between(CONTACT_TIME..5 * self.deadline());
            self.cut_tenant(tenant, u32::MAX);
            if self.choose(&[false, true]) {
                self.world.managers_down_until = self.world.now + duration;
            }
            self.world.run(duration)?;
            self.victim().cut_until(0);
            let contact_time = self.victim().metric_interval.min(self.victim().heartbeat);
            self.world.run(contact_time)?;
        }
        let duration = 3 * self.deadline();
        self.cut_tenant(tenant, self.world.now + duration);
        self.world.run(duration + self.deadline())
    }

    fn one_channel_fails(&mut self) -> Outcome {
        let end = self.world.now + 300;
        if self.choose(&[false, true]) {
            self.victim().api_cut_until = end;
        } else {
            self.victim().broker_cut_until = end;
            self.world.expect_state(0, HostState::MetricsMissing, self.deadline())?;
        }
        self.world.run(300)
    }

    fn user_stops_host(&mut self) -> Outcome {
        self.victim().is_stopped = true;
        self.victim().is_dead = true;
        self.world.run(2 * self.deadline())?;
        self.victim().is_stopped = false;
        self.victim().is_dead = false;
        Ok(())
    }

    fn user_pauses_policy(&mut self) -> Outcome {
        if self.choose(&[false, true]) {
            self.world.check_duration = 30;
            self.single_death()?;
        }
        self.victim().is_dead = true;
        self.victim().is_paused = true;
        self.world.run(2 * self.deadline())?;
        self.victim().is_paused = false;
        Ok(())
    }

    fn collector_is_missing(&mut self) -> Outcome {
        let index = self.world.machines.len();
        self.add_machine(0).lacks_collector = true;
        self.world
            .expect_state(index, HostState::Misconfigured, self.deadline())?;
        self.world.machines[index].cut_until(u32::MAX);
        self.world.run(2 * self.deadline())
    }

    fn host_returns_during_heal(&mut self) -> Outcome {
        self.world.check_duration = CONTACT_TIME;
        self.single_death()?;
        self.victim().is_dead = false;
        Ok(())
    }

    fn heals_fail(&mut self) -> Outcome {
        self.victim().fails_to_create = true;
        self.single_death()?;
        for delay in [INTERVAL, 2 * INTERVAL, 4 * INTERVAL] {
            self.world.expect_state(0, HostState::Backoff, 100)?;
            self.world.run(delay - 5)?;
            self.world.expect_state(0, HostState::Backoff, 1)?;
            self.world.expect_state(0, HostState::Healing, 10)?;
        }
        self.victim().fails_to_create = false;
        Ok(())
    }

    fn fleet_dies_and_is_released(&mut self) -> Outcome {
        if self.world.machines.len() == 1 {
            return self.single_death();
        }
        self.world
            .machines
            .iter_mut()
            .for_each(|machine| machine.is_dead = true);
        self.world.run(3 * self.deadline())?;
        let is_held = |machine: &Machine| machine.record.state == HostState::Held;
        self.world
            .expect("a hold", 1, |machines| machines.iter().all(is_held))?;
        self.world
            .machines
            .iter_mut()
            .for_each(|machine| machine.is_release_requested = true);
        Ok(())
    }

    /// Adds ten hosts without a policy, and lets them die.
    fn kill_new_hosts(&mut self, tenant: usize) -> Outcome {
        let first = self.world.machines.len();
        for _ in 0..10 {
            self.add_machine(tenant).lacks_policy = true;
        }
        self.world.run(CONTACT_TIME)?;
        self.world.machines[first..]
            .iter_mut()
            .for_each(|machine| machine.is_dead = true);
        Ok(())
    }

    fn other_tenant_dies(&mut self) -> Outcome {
        let tenant = self.victim().tenant;
        let has_neighbour = self.world.machines[1..].iter().any(|machine| machine.tenant == tenant);
        self.kill_new_hosts(99)?;
        self.victim().is_dead = true;
        let delay = if has_neighbour {
            CONTACT_TIME
        } else {
            900 + self.deadline()
        };
        self.world.expect_state(0, HostState::Healing, self.deadline() + delay)
    }

    fn other_hosts_are_long_dead(&mut self) -> Outcome {
        let tenant = self.victim().tenant;
        self.kill_new_hosts(tenant)?;
        self.world.run(2 * self.deadline())?;
        self.single_death()
    }

    /// The hosts that died before an outage do not count at its end, and none counts once the host has recovered.
    fn host_dies_after_an_outage_beside_long_dead_hosts(&mut self) -> Outcome {
        let tenant = self.victim().tenant;
        self.kill_new_hosts(tenant)?;
        let died_before_outage = self.choose(&[false, true]);
        if died_before_outage {
            self.world.run(2 * self.deadline())?;
        }
        self.world.managers_down_until = self.world.now + 100;
        self.world.run(100 + CONTACT_TIME)?;
        if !died_before_outage {
            self.world.run(2 * self.deadline())?;
        }
        self.single_death()
    }
}

#[test]
fn dead_hosts_are_healed_and_live_hosts_are_kept() {
    conclave_testkit_simulation::run_seeds(100, |seed| {
        if let Err(violation) = Simulation::run(seed, None) {
            panic!("{violation}");
        }
    });
}

#[test]
fn an_operation_outlasts_a_hold_but_does_not_block_a_heal() -> Outcome {
    let mut simulation = Simulation {
        random: StdRng::seed_from_u64(0),
        world: World::default(),
    };
    simulation.world.timeout = 60;
    simulation.add_machine(0).has_operation = true;
    simulation.settle()?;
    simulation.outage_is_seen_by_hosts_without_policy()?;
    simulation.world.machines.truncate(1);
    simulation.settle()?;
    assert!(simulation.victim().has_operation);
    simulation.single_death()?;
    assert!(!simulation.victim().record.is_blocked);
    Ok(())
}

#[test]
fn hosts_that_return_one_by_one_are_kept() -> Outcome {
    let mut simulation = Simulation {
        random: StdRng::seed_from_u64(0),
        world: World::default(),
    };
    simulation.world.timeout = 60;
    for _ in 0..10 {
        simulation.add_machine(0);
    }
    simulation.settle()?;
    let mut returns_at = simulation.world.now + 100;
    for machine in &mut simulation.world.machines {
        returns_at += 40;
        machine.cut_until(returns_at);
    }
    simulation.victim().is_dead = true;
    simulation.world.run(500)?;
    simulation.settle()
}

#[test]
fn every_mutant_is_detected() {
    for mutant in [
        Mutant::IgnoresHeartbeats,
        Mutant::IgnoresMetrics,
        Mutant::IgnoresIntendedState,
        Mutant::IgnoresPause,
        Mutant::IgnoresRelease,
        Mutant::IgnoresManagerOutage,
        Mutant::AssumesMetricWasSeen,
        Mutant::NeverHolds,
        Mutant::MergesTenants,
        Mutant::CountsLongDeadHosts,
        Mutant::ForgetsOutage,
        Mutant::RemembersOutageForever,
        Mutant::KeepsOldTimeout,
        Mutant::HasNoLimit,
        Mutant::HasNoBackoff,
        Mutant::ForgetsFailedHeal,
        Mutant::SkipsFinalCheck,
    ] {
        let detects = |seed| Simulation::run(seed, Some(mutant)).is_err() && Simulation::run(seed, None).is_ok();
        assert!((0..300).any(detects), "no seed detects {mutant:?}");
    }
}

//! Detects hosts that fell silent together, which suggests a network outage and not dead hosts.

use std::collections::BTreeMap;

use super::{Host, Watch};

/// The time by which a heartbeat or a point may be late.
pub(super) const SLACK: f64 = 5.0;
/// The longest time for which the silence of one other tenant holds a heal.
const MAX_HOLD_BY_ONE_TENANT: f64 = 900.0;

/// The time since a host's last contact on any channel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Silence {
    pub(super) age: f64,
    /// The expected time between two contacts.
    pub(super) period: f64,
    /// The time since the start of an outage that this silence may continue. It is at least `age`.
    outage_age: f64,
}

impl Silence {
    pub(super) fn of(host: &Host, now: f64) -> Self {
        let stored_contacts = host.watches.iter().filter_map(|watch| watch.record.last_contact);
        let stored_age = stored_contacts.reduce(f64::max).map(|contact| now - contact);
        // Without heartbeats, the last contact may be a point that arrived just before this manager started.
        let assumed_age = host.heartbeat.is_none().then_some(host.tracked_for);
        let ages = [host.agent_age, host.metric_age, stored_age.or(assumed_age)];
        let age = ages.into_iter().flatten().reduce(f64::min).unwrap_or(host.tracked_for);
        let outage_starts = host.watches.iter().filter_map(|watch| watch.record.outage_start);
        Self {
            age,
            period: contact_period(host),
            outage_age: outage_starts.map(|start| now - start).fold(age, f64::max),
        }
    }

    /// Returns whether the host has missed a contact.
    pub(super) fn is_overdue(self) -> bool {
        self.age >= self.period + SLACK
    }
}

fn contact_period(host: &Host) -> f64 {
    let timeouts = host.watches.iter().map(|watch| watch.timeout);
    let longest = host.heartbeat.unwrap_or_else(|| timeouts.fold(f64::INFINITY, f64::min));
    let Some((metric_age, interval)) = host.metric_age.zip(host.metric_interval) else {
        return longest;
    };
    let has_outlived_metrics = host.agent_age.is_some_and(|age| metric_age > age + interval + 1.0);
    if has_outlived_metrics {
        longest
    } else {
        interval.min(longest)
    }
}

/// A set of hosts that can lose their network together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Zone {
    Tenant(String),
    Site(String, String),
    Deployment(i64),
}

impl Zone {
    fn all_of(host: &Host) -> Vec<Self> {
        let mut zones = vec![Self::Tenant(host.tenant.clone()), Self::Deployment(host.deployment)];
        zones.extend(host.site.clone().map(|site| Self::Site(host.tenant.clone(), site)));
        zones
    }

    fn noun(&self) -> &'static str {
        match self {
            Self::Tenant(_) => "tenant",
            Self::Site(..) => "site",
            Self::Deployment(_) => "deployment",
        }
    }
}

/// The members of a zone. Both lists are sorted, so that a round during an outage does not take quadratic time.
#[derive(Debug, Default)]
struct Members {
    /// For each silent member, the time since its contact was due.
    overdue: Vec<f64>,
    /// For each other member, the time since its last contact.
    ages: Vec<f64>,
}

impl Members {
    fn sort(&mut self) {
        self.overdue.sort_by(f64::total_cmp);
        self.ages.sort_by(f64::total_cmp);
    }

    /// Compares the members with one silent host. Members that fell silent more than `window` before it do not count,
    /// unless the host has only briefly returned from the same outage.
    fn count(&self, silence: Silence, window: f64, unknown: UnknownHosts) -> Count {
        let overdue_for = silence.age - silence.period;
        let responding = self.ages.partition_point(|age| *age < overdue_for);
        let longest_silence = silence.outage_age + window;
        let mut silent = self.overdue.partition_point(|time| *time <= longest_silence);
        if unknown == UnknownHosts::AssumeSilent {
            silent += self.ages.len() - responding;
        }
        Count { silent, responding }
    }
}

/// The treatment of hosts that have had no contact since a silence began, but are not overdue yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnknownHosts {
    Ignore,
    AssumeSilent,
}

#[derive(Debug, Clone, Copy)]
struct Count {
    silent: usize,
    responding: usize,
}

impl Count {
    fn total(self) -> usize {
        self.silent + self.responding
    }

    fn is_outage(self) -> bool {
        match self.silent {
            0 | 1 => false,
            2 => self.total() <= 3,
            3 | 4 => self.total() <= 2 * self.silent,
            _ => self.total() <= 10 * self.silent,
        }
    }
}

/// The silent and the responding hosts of every zone.
#[derive(Debug, Default)]
pub(super) struct Census {
    zones: BTreeMap<Zone, Members>,
    /// At most one silent and one responding host of each tenant, so that no tenant outweighs the others.
    cluster: Members,
}

impl Census {
    pub(super) fn of(hosts: &[Host], silences: &[Silence]) -> Self {
        let mut census = Self::default();
        for (host, silence) in hosts.iter().zip(silences).filter(|(host, _)| is_expected(host)) {
            for zone in Zone::all_of(host) {
                let members = census.zones.entry(zone).or_default();
                if silence.is_overdue() {
                    members.overdue.push(silence.age - silence.period);
                } else {
                    members.ages.push(silence.age);
                }
            }
        }
        for (zone, members) in &mut census.zones {
            members.sort();
            if matches!(zone, Zone::Tenant(_)) {
                census.cluster.overdue.extend(members.overdue.first());
                census.cluster.ages.extend(members.ages.first());
            }
        }
        census.cluster.sort();
        census
    }

    /// Counts the hosts of a silent host's tenant that fell silent with it or later.
    pub(super) fn silent_in_tenant(&self, host: &Host, silence: Silence, window: f64) -> usize {
        let members = self.zones.get(&Zone::Tenant(host.tenant.clone()));
        members.map_or(0, |members| members.count(silence, window, UnknownHosts::Ignore).silent)
    }

    /// Describes the outage that a silent host is part of, if any. The text has no figures about other tenants.
    pub(super) fn outage(&self, host: &Host, silence: Silence, window: f64, unknown: UnknownHosts) -> Option<String> {
        let mut is_tenant_reachable = false;
        for zone in Zone::all_of(host) {
            let count = self.zones.get(&zone)?.count(silence, window, unknown);
            if count.is_outage() {
                let share = format!("{} of {} hosts", count.silent, count.total());
                return Some(format!("{share} of this {} fell silent together", zone.noun()));
            }
            is_tenant_reachable |= count.responding > 0;
        }
        let tenants = self.cluster.count(silence, window, unknown);
        let is_one_tenant_enough = !is_tenant_reachable && silence.age < window + MAX_HOLD_BY_ONE_TENANT;
        let is_outage = tenants.is_outage() && (tenants.silent > 2 || is_one_tenant_enough);
        is_outage.then(|| "hosts of several tenants fell silent together".to_owned())
    }
}

/// Returns whether the managers expect regular contact with a host. A host counts until its heal has worked, so that
/// releasing one host does not end the hold of the others.
fn is_expected(host: &Host) -> bool {
    let is_wanted = |watch: &Watch| watch.should_run || watch.is_healing() || watch.record.needs_install;
    let should_run = host.should_run || host.watches.iter().any(is_wanted);
    let has_reported = host.watches.iter().any(|watch| watch.record.has_reported);
    should_run && (host.heartbeat.is_some() || has_reported)
}

//! The outage history (docs/operations/monitoring.md#availability). It is kept in cluster settings, so every node
//! serves it, also while the database is down.

use std::collections::BTreeMap;

use conclave_cluster_state::settings::{OUTAGES_SINCE, SettingError, SettingFamily, outage_day};
use conclave_cluster_state::{ClusterState, Command};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DrillLock;

const DAYS: SettingFamily<Vec<Outage>> = outage_day();
/// Number of days with outages that are kept. That is at least 13 complete months, whatever the clock shows.
const MAX_DAYS: usize = 430;
/// A shorter part of an outage is only the difference between two measurements of it.
const MIN_SECONDS: f64 = 0.01;
/// Number of entries for one day. Beyond it, the outages that are closest to each other share an entry.
const MAX_ENTRIES_PER_DAY: usize = 50;

/// The reason for an outage. Later releases may add reasons.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutageCause {
    /// The primary was moved on request.
    Switchover,
    /// The primary failed and was replaced.
    Failover,
    /// No majority of the nodes could reach each other.
    NoQuorum,
    /// The manager that ended the outage was started during it.
    NodesDown,
    /// The primary did not commit, and was not replaced.
    DatabaseUnavailable,
    /// The database worked, but the virtual IP did not respond.
    VirtualIp,
    /// A manager or its PostgreSQL was stopped or restarted cleanly, and could not hand over first.
    PlannedStop,
    /// Several causes, or one that a later release recorded.
    #[serde(other)]
    Other,
}

/// A time in which users could not write.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Outage {
    pub start: Timestamp,
    pub end: Timestamp,
    /// The time without writes. It is less than the time from `start` to `end` if `count` is above 1.
    pub seconds: f64,
    /// The number of outages in this entry. It is above 1 only on a day with more than 50 outages.
    pub count: u32,
    pub cause: OutageCause,
    /// Whether the outage was a switchover, was caused by a drill or a clean stop, or happened in maintenance mode.
    pub planned: bool,
    /// Whether a drill's fault caused the outage.
    pub drill: bool,
    /// The node that had the primary before the outage. With an external database, this is the leader.
    pub primary_before: String,
    /// The node that had the primary afterwards.
    pub primary_after: String,
}

impl Outage {
    /// Returns the recorded outages that ended at or after `from`, oldest first.
    ///
    /// # Errors
    /// Fails if the outage history cannot be decoded.
    pub fn ended_since(state: &ClusterState, from: Timestamp) -> Result<Vec<Self>, SettingError> {
        let first_day = utc_date(from);
        let mut outages = Vec::new();
        for day in recorded_days(state).into_iter().filter(|day| *day >= first_day) {
            outages.extend(state.setting(&DAYS.of(day))?.unwrap_or_default());
        }
        outages.retain(|outage| outage.end >= from);
        Ok(outages)
    }

    /// Returns the commands that record this outage and remove the oldest day if the history is full. They omit the
    /// part that is already recorded, so a node may record an outage again after a crash. A command is rejected if
    /// another node has changed its day since `state`, and the caller then starts again.
    ///
    /// # Errors
    /// Fails if the outage history cannot be decoded.
    pub fn record_commands(&self, state: &ClusterState) -> Result<Vec<Command>, SettingError> {
        let mut changed: BTreeMap<Date, Vec<Self>> = BTreeMap::new();
        for part in self
            .clone()
            .labelled(state)
            .unrecorded_parts(&Self::ended_since(state, self.start)?)
        {
            let date = utc_date(part.end);
            let stored = state.setting(&DAYS.of(date))?.unwrap_or_default();
            let entries = changed.entry(date).or_insert(stored);
            entries.push(part);
            entries.sort_by_key(|entry| entry.start);
            if entries.len() > MAX_ENTRIES_PER_DAY {
                merge_closest(entries);
            }
        }
        let mut commands: Vec<_> = changed
            .iter()
            .map(|(date, entries)| DAYS.of(date).put_if_unchanged(state, entries))
            .collect();
        let days = recorded_days(state);
        if days.len() > MAX_DAYS {
            let complete_from = days[0].tomorrow().and_then(|day| day.to_zoned(TimeZone::UTC));
            commands.extend(complete_from.map(|time| OUTAGES_SINCE.put(&time.timestamp())));
            commands.push(DAYS.of(days[0]).clear());
        }
        Ok(commands)
    }

    /// Corrects the labels of a measured outage with the announcements of planned work.
    fn labelled(mut self, state: &ClusterState) -> Self {
        // A drill that only moves the primary does not explain a failover.
        let fault = DrillLock::read(state).and_then(|lock| lock.fault);
        if self.drill && self.cause == OutageCause::Failover && fault.is_some_and(|fault| fault.is_switchover()) {
            self.drill = false;
            self.planned = false;
        }
        if !self.drill && self.cause != OutageCause::Switchover && self.planned_stop(state).is_some() {
            self.planned = true;
            self.cause = OutageCause::PlannedStop;
        }
        self
    }

    /// Describes the cause in a few words.
    pub fn describe(&self) -> String {
        let change = format!("{} → {}", self.primary_before, self.primary_after);
        match self.cause {
            OutageCause::Switchover => format!("switchover, {change}"),
            OutageCause::Failover => format!("failover, {change}"),
            OutageCause::NoQuorum => "no quorum".into(),
            OutageCause::NodesDown => "the managers were not running".into(),
            OutageCause::DatabaseUnavailable => "the database did not commit".into(),
            OutageCause::VirtualIp => "the virtual IP did not respond".into(),
            OutageCause::PlannedStop => "planned stop or restart".into(),
            OutageCause::Other => "other causes".into(),
        }
    }

    fn unrecorded_parts(&self, recorded: &[Self]) -> Vec<Self> {
        let overlapping = recorded.iter().filter(|other| other.start < self.end);
        let mut parts = Vec::new();
        let mut start = self.start;
        for (end, next_start) in overlapping
            .map(|other| (other.start, other.end))
            .chain([(self.end, self.end)])
        {
            let seconds = end.duration_since(start).as_secs_f64();
            if seconds >= MIN_SECONDS {
                parts.push(Self {
                    start,
                    end,
                    seconds,
                    ..self.clone()
                });
            }
            start = start.max(next_start);
        }
        parts
    }

    /// Returns the time without writes between `from` and `to`.
    pub fn seconds_between(&self, from: Timestamp, to: Timestamp) -> f64 {
        let span = self.end.duration_since(self.start).as_secs_f64();
        let overlap = self.end.min(to).duration_since(self.start.max(from)).as_secs_f64();
        if overlap > 0.0 {
            self.seconds * overlap / span
        } else {
            0.0
        }
    }
}

pub(crate) fn utc_date(time: Timestamp) -> Date {
    time.to_zoned(TimeZone::UTC).date()
}

/// Returns the days that have outages, oldest first.
fn recorded_days(state: &ClusterState) -> Vec<Date> {
    let present = state.settings().iter().filter(|(_, value)| !value.is_null());
    let suffixes = present.filter_map(|(key, _)| key.strip_prefix(DAYS.prefix()));
    suffixes.filter_map(|suffix| suffix.parse().ok()).collect()
}

/// Merges two neighbouring entries. It prefers those that are both planned or both unplanned.
fn merge_closest(entries: &mut Vec<Outage>) {
    let distance = |index: &usize| {
        let earlier = &entries[index - 1];
        let later = &entries[*index];
        (
            earlier.planned != later.planned,
            later.end.duration_since(earlier.start),
        )
    };
    let Some(index) = (1..entries.len()).min_by_key(distance) else {
        return;
    };
    let later = entries.remove(index);
    let merged = &mut entries[index - 1];
    merged.end = later.end;
    merged.seconds += later.seconds;
    merged.count += later.count;
    merged.planned &= later.planned;
    merged.drill &= later.drill;
    merged.primary_after = later.primary_after;
    if merged.cause != later.cause {
        merged.cause = OutageCause::Other;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use conclave_cluster_state::{Proposal, RequestId};
    use jiff::SignedDuration;

    use super::*;

    #[derive(Default)]
    pub(crate) struct Record {
        pub(crate) state: ClusterState,
        index: u64,
    }

    impl Record {
        pub(crate) fn apply(&mut self, command: Command) {
            self.index += 1;
            let request = RequestId(uuid::Uuid::from_u128(self.index.into()));
            self.state
                .apply(self.index, Proposal::new(request, Timestamp::UNIX_EPOCH, command));
        }

        pub(crate) fn add(&mut self, start: Timestamp, seconds: i64, cause: OutageCause) {
            for command in self.commands(start, seconds, cause) {
                self.apply(command);
            }
        }

        fn commands(&self, start: Timestamp, seconds: i64, cause: OutageCause) -> Vec<Command> {
            let outage = Outage {
                start,
                end: start + SignedDuration::from_secs(seconds),
                seconds: seconds as f64,
                count: 1,
                cause,
                planned: cause == OutageCause::Switchover,
                drill: false,
                primary_before: "node1".into(),
                primary_after: "node2".into(),
            };
            outage.record_commands(&self.state).unwrap()
        }

        fn all(&self) -> Vec<Outage> {
            Outage::ended_since(&self.state, Timestamp::UNIX_EPOCH).unwrap()
        }
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    #[test]
    fn concurrent_outage_records_do_not_overwrite_each_other() {
        let mut record = Record::default();
        record.apply(Command::Bootstrap {
            cluster_id: "c".into(),
            ca_certificate: String::new(),
            sealed_ca_key: Vec::new(),
            node_name: "node1".into(),
            address: "192.0.2.1".into(),
            ports: Default::default(),
            settings: [conclave_cluster_state::settings::CLUSTER_VERSION.entry(&5)].into(),
        });
        assert_eq!(record.state.cluster_version(), 5);
        // The first race creates the day, and the second one extends it.
        for start in [100, 200] {
            let delayed = record.commands(at(start), 1, OutageCause::Failover);
            record.add(at(start + 50), 1, OutageCause::Failover);
            for command in delayed {
                record.apply(command);
            }
            record.add(at(start), 1, OutageCause::Failover);
        }
        let starts: Vec<Timestamp> = record.all().iter().map(|outage| outage.start).collect();
        assert_eq!(starts, [100, 150, 200, 250].map(at));
    }

    #[test]
    fn an_outage_that_is_recorded_again_counts_once() {
        let mut record = Record::default();
        record.add(at(100), 5, OutageCause::Failover);
        record.add(at(100), 5, OutageCause::Failover);
        record.add(at(100), 9, OutageCause::NodesDown);
        record.add(at(101), 2, OutageCause::Failover);
        record.add(at(90), 25, OutageCause::NodesDown);
        let seconds: Vec<f64> = record.all().iter().map(|outage| outage.seconds).collect();
        assert_eq!(seconds, [10.0, 5.0, 4.0, 6.0]);
    }

    #[test]
    fn a_day_with_many_outages_keeps_their_number_and_duration() {
        let mut record = Record::default();
        for number in 0..300 {
            record.add(at(number * 60), 2, OutageCause::Failover);
        }
        let outages = record.all();
        assert_eq!(outages.len(), MAX_ENTRIES_PER_DAY);
        assert_eq!(outages.iter().map(|outage| outage.count).sum::<u32>(), 300);
        assert_eq!(outages.iter().map(|outage| outage.seconds).sum::<f64>(), 600.0);
    }

    #[test]
    fn thirteen_months_are_kept_even_if_the_clock_jumps() {
        let mut record = Record::default();
        for day in 0..500 {
            record.add(at(day * 86_400 + 10), 1, OutageCause::Failover);
        }
        record.add(at(9000 * 86_400), 1, OutageCause::Failover);
        let outages = record.all();
        assert_eq!(outages.len(), MAX_DAYS + 1);
        assert_eq!(outages[0].start, at(70 * 86_400 + 10));
        assert_eq!(record.state.setting(&OUTAGES_SINCE).unwrap(), Some(at(70 * 86_400)));
    }
}

//! Computes the availability of a period from the recorded outages (docs/operations/monitoring.md#availability).

use conclave_cluster_state::ClusterState;
use conclave_cluster_state::settings::{OUTAGES_SINCE, SettingError};
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::outages::utc_date;
use crate::{ClusterStatus, NodeReport, Outage, OutageCause, Severity};

/// A range of time. It includes its start, but not its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub from: Timestamp,
    pub to: Timestamp,
}

impl Period {
    /// Returns the calendar month in UTC that contains `day`, unless that is outside the range of timestamps.
    pub fn month_of(day: Date) -> Option<Self> {
        let first = day.first_of_month();
        let next = first.checked_add(1.month()).ok()?;
        Some(Self {
            from: first.to_zoned(TimeZone::UTC).ok()?.timestamp(),
            to: next.to_zoned(TimeZone::UTC).ok()?.timestamp(),
        })
    }

    /// Returns the calendar month that is `months` before the current one.
    pub fn months_ago(months: i32, now: Timestamp) -> Option<Self> {
        Self::month_of(utc_date(now).checked_sub(months.months()).ok()?)
    }

    pub fn last_30_days(now: Timestamp) -> Self {
        let from = now.checked_sub(SignedDuration::from_hours(30 * 24));
        Self {
            from: from.unwrap_or(Timestamp::MIN),
            to: now,
        }
    }
}

/// The availability of writes in a period.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Availability {
    /// The start of the part of the period that is recorded.
    pub from: Timestamp,
    /// The end of that part. It is never in the future.
    pub to: Timestamp,
    /// The share of that part in which writes worked, from 0 to 1. It is absent if no part of the period is recorded.
    pub availability: Option<f64>,
    /// The same share if planned outages count as available.
    pub availability_excluding_planned: Option<f64>,
    pub outage_seconds: f64,
    pub unplanned_outage_seconds: f64,
    /// The start of an outage that has not ended, as the responding node sees it. It counts as unplanned.
    pub unavailable_since: Option<Timestamp>,
    pub failovers: FailoverTimes,
    pub switchovers: FailoverTimes,
    /// The outages that overlap the period and have ended, oldest first.
    pub outages: Vec<Outage>,
}

/// The write pauses of the changes of the primary, including the time to detect a failure.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FailoverTimes {
    pub count: u32,
    pub median_seconds: Option<f64>,
    pub max_seconds: Option<f64>,
}

impl FailoverTimes {
    fn of(outages: &[Outage], cause: OutageCause) -> Self {
        let matching = || outages.iter().filter(|outage| outage.cause == cause);
        let mut pauses: Vec<f64> = matching()
            .map(|outage| outage.seconds / f64::from(outage.count))
            .collect();
        pauses.sort_by(f64::total_cmp);
        Self {
            count: matching().map(|outage| outage.count).sum(),
            median_seconds: pauses.get(pauses.len() / 2).copied(),
            max_seconds: pauses.last().copied(),
        }
    }
}

impl ClusterStatus {
    /// Returns the time since which writes have been failing, if they are.
    pub fn unavailable_since(&self) -> Option<Timestamp> {
        self.causes_from(Severity::Critical).next()?;
        // A cause appears some time after the first failed write, and can be replaced by another one.
        let cause_starts = self.causes_from(Severity::Critical).filter_map(|cause| cause.since);
        cause_starts.chain(self.commits_failing_since()).min()
    }

    /// Returns the time since which the probe commits of all responding nodes have been failing, if they are.
    pub fn commits_failing_since(&self) -> Option<Timestamp> {
        let stores = || self.reports().filter_map(NodeReport::store);
        let mut last_to_fail = None;
        for store in stores().filter(|store| store.has_committed) {
            last_to_fail = last_to_fail.max(Some(store.failing_since?));
        }
        // A manager that started during the outage has seen only a part of it.
        last_to_fail.or_else(|| stores().filter_map(|store| store.failing_since).min())
    }
}

impl Availability {
    /// Computes the availability of the recorded part of a period.
    ///
    /// # Errors
    /// Fails if the outage history cannot be decoded.
    pub fn compute(
        state: &ClusterState,
        period: Period,
        unavailable_since: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<Self, SettingError> {
        let recorded_since = state.setting(&OUTAGES_SINCE)?.unwrap_or(now);
        let to = period.to.min(now);
        let from = period.from.max(recorded_since).min(to);
        let mut outages = Outage::ended_since(state, from)?;
        // The status can still show an outage that has just been recorded.
        let last_end = outages.last().map_or(from, |outage| outage.end);
        let unavailable_since = unavailable_since.filter(|since| *since < to);
        let ongoing = unavailable_since.map_or(0.0, |since| {
            to.duration_since(since.max(last_end)).as_secs_f64().max(0.0)
        });
        outages.retain(|outage| outage.start < to);

        let total = |includes_planned: bool| {
            let counted = outages.iter().filter(|outage| includes_planned || !outage.planned);
            let seconds = counted.fold(ongoing, |sum, outage| sum + outage.seconds_between(from, to));
            (seconds * 1000.0).round() / 1000.0
        };
        let length = to.duration_since(from).as_secs_f64();
        let share = |outage_seconds: f64| (length > 0.0).then(|| (1.0 - outage_seconds / length).max(0.0));
        Ok(Self {
            from,
            to,
            availability: share(total(true)),
            availability_excluding_planned: share(total(false)),
            outage_seconds: total(true),
            unplanned_outage_seconds: total(false),
            unavailable_since,
            failovers: FailoverTimes::of(&outages, OutageCause::Failover),
            switchovers: FailoverTimes::of(&outages, OutageCause::Switchover),
            outages,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outages::tests::Record;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn record() -> Record {
        let mut record = Record::default();
        record.apply(OUTAGES_SINCE.put(&at("2026-10-20T00:00:00Z")));
        record.add(at("2026-10-31T23:59:00Z"), 180, OutageCause::NodesDown);
        record.add(at("2026-11-10T10:00:00Z"), 2, OutageCause::Failover);
        record.add(at("2026-11-11T10:00:00Z"), 1, OutageCause::Switchover);
        record.add(at("2026-11-30T23:59:50Z"), 3 * 86_400, OutageCause::NoQuorum);
        record
    }

    #[test]
    fn a_month_counts_only_its_own_part_of_each_outage() {
        let now = at("2026-12-31T12:00:00Z");
        let november = Period::months_ago(1, now).unwrap();
        let report = Availability::compute(&record().state, november, None, now).unwrap();
        assert_eq!((report.outage_seconds, report.unplanned_outage_seconds), (133.0, 132.0));
        assert_eq!(report.availability, Some(1.0 - 133.0 / (30.0 * 86_400.0)));
        assert_eq!(report.outages.len(), 4);
        assert_eq!((report.failovers.count, report.failovers.max_seconds), (1, Some(2.0)));
    }

    #[test]
    fn time_without_a_record_is_not_counted_as_available() {
        let now = at("2026-12-31T12:00:00Z");
        let month =
            |months| Availability::compute(&record().state, Period::months_ago(months, now).unwrap(), None, now);
        assert_eq!(month(2).unwrap().from, at("2026-10-20T00:00:00Z"));
        assert_eq!(month(3).unwrap().availability, None);
        assert_eq!(month(-1).unwrap().availability, None);
    }

    #[test]
    fn an_outage_counts_before_it_has_ended() {
        let now = at("2026-12-31T12:00:00Z");
        let period = Period {
            from: at("2026-12-31T10:00:00Z"),
            to: now,
        };
        let report = Availability::compute(&record().state, period, Some(at("2026-12-31T11:00:00Z")), now).unwrap();
        assert_eq!(report.availability_excluding_planned, Some(0.5));
    }
}

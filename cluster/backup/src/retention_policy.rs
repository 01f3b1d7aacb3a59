//! Chooses the long-term backups. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use conclave_config::BackupSection;
use jiff::civil::Date;
use jiff::{Timestamp, ToSpan};

use crate::schedule::is_in_future;

/// Returns the first day of the period that contains a date.
type PeriodStart = fn(Date) -> Date;

/// The numbers of backups that a pruning keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// The newest backups, with all changes since the oldest of them.
    pub newest: usize,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
}

impl RetentionPolicy {
    pub fn of(section: &BackupSection) -> Self {
        Self {
            newest: section.keep,
            daily: section.keep_daily.unwrap_or(0),
            weekly: section.keep_weekly.unwrap_or(0),
            monthly: section.keep_monthly.unwrap_or(0),
        }
    }

    /// Returns a policy without long-term backups.
    pub fn only_newest(newest: usize) -> Self {
        Self {
            newest,
            ..Self::default()
        }
    }

    /// Returns the first backup of each of the latest days, weeks and months that have one. An outage therefore does
    /// not use the numbers up, and a backup stays chosen until its period expires.
    pub(crate) fn long_term<'a>(self, ids: &BTreeSet<&'a String>, now: Timestamp) -> BTreeSet<&'a String> {
        let periods: [(usize, PeriodStart); 3] = [
            (self.daily, |date| date),
            (self.weekly, monday_of),
            (self.monthly, Date::first_of_month),
        ];
        let mut chosen = BTreeSet::new();
        for (count, period_of) in periods {
            let mut first_by_period = BTreeMap::new();
            for id in ids {
                if let Some(date) = past_date(id, now) {
                    first_by_period.entry(period_of(date)).or_insert(*id);
                }
            }
            chosen.extend(first_by_period.into_values().rev().take(count));
        }
        chosen
    }
}

fn monday_of(date: Date) -> Date {
    date.saturating_sub(i64::from(date.weekday().to_monday_zero_offset()).days())
}

/// Returns the date in a backup's ID, which is known even if its manifest is unreadable. A backup from a clock that was
/// ahead has none, because it would displace a real period.
fn past_date(id: &str, now: Timestamp) -> Option<Date> {
    let date = Date::strptime("%Y%m%d", id.get(..8)?).ok()?;
    let midnight = date.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp();
    (!is_in_future(midnight, now)).then_some(date)
}

#[cfg(test)]
mod tests {
    use jiff::civil::date;

    use super::*;

    const POLICY: RetentionPolicy = RetentionPolicy {
        newest: 2,
        daily: 3,
        weekly: 2,
        monthly: 4,
    };

    /// Creates two backups on each of the days, and prunes after each. Returns the long-term backups at the end.
    fn simulate(days: impl Iterator<Item = Date>, mut ids: BTreeSet<String>) -> Vec<String> {
        let mut long_term = Vec::new();
        for time in days.flat_map(|day| [day.at(2, 0, 0, 0), day.at(14, 0, 0, 0)]) {
            ids.insert(time.strftime("%Y%m%dT%H%M%SZ").to_string());
            let now = time.to_zoned(jiff::tz::TimeZone::UTC).unwrap().timestamp();
            long_term = POLICY
                .long_term(&ids.iter().collect(), now)
                .into_iter()
                .cloned()
                .collect();
            let newest = ids.iter().rev().take(POLICY.newest);
            ids = newest.chain(&long_term).cloned().collect();
        }
        long_term
    }

    fn first_of_days(days: &str) -> Vec<String> {
        days.split(' ').map(|day| format!("{day}T020000Z")).collect()
    }

    #[test]
    fn a_year_of_pruning_leaves_the_first_backup_of_each_period() {
        let days = date(2026, 1, 1)
            .series(1.day())
            .take_while(|day| *day <= date(2027, 1, 9));
        let expected = "20261001 20261101 20261201 20261228 20270101 20270104 20270107 20270108 20270109";
        assert_eq!(simulate(days, BTreeSet::new()), first_of_days(expected));
    }

    #[test]
    fn neither_an_outage_nor_a_wrong_clock_uses_periods_up() {
        let days = [date(2025, 3, 9), date(2025, 4, 20), date(2026, 1, 5), date(2027, 1, 9)];
        let from_future = BTreeSet::from(["20990101T000000Z".to_owned()]);
        assert_eq!(
            simulate(days.into_iter(), from_future),
            first_of_days("20250309 20250420 20260105 20270109")
        );
    }
}

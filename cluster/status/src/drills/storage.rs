//! Stores drill reports as cluster settings. A new report takes the slot of one that is more than 13 months old.

use std::collections::BTreeMap;

use conclave_cluster_state::settings::{LATEST_DRILL, Setting, SettingError, drill_record, drill_report};
use conclave_cluster_state::{ClusterState, Command};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::{DrillLock, DrillOutcome, DrillReport};

/// At least 13 complete months.
const RETENTION: SignedDuration = SignedDuration::from_hours(430 * 24);
/// The maximum number of reports. It is enough for a daily and a weekly drill.
const CAPACITY: u64 = 500;
/// The number of unsigned reports in the ring that version 0.4 stored. The ring is only read.
const LEGACY_CAPACITY: u64 = 20;

/// A report with the signature of the node on which the drill ran.
#[derive(Debug, Clone, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SignedDrillReport {
    /// The report as JSON. The signature covers exactly this string.
    pub report: String,
    /// The ECDSA signature with SHA-256, in DER and Base64.
    pub signature: String,
    /// The node's certificate (PEM), which the cluster's CA has issued.
    pub certificate: String,
}

#[derive(Serialize, Deserialize)]
struct DrillRecord {
    header: DrillHeader,
    signed: SignedDrillReport,
}

/// Decodes a [`DrillRecord`] without copying its report.
#[derive(Deserialize)]
struct DrillRecordHeader {
    header: DrillHeader,
}

#[derive(Serialize, Deserialize)]
struct DrillHeader {
    id: u64,
    started_at: Timestamp,
    /// Whether the schedule started the drill. If all slots are in use, such reports are replaced first.
    #[serde(default)]
    is_scheduled: bool,
}

#[derive(Clone, Copy)]
enum Location {
    Slot(u64),
    LegacyRing(u64),
}

fn record(slot: u64) -> Setting<DrillRecord> {
    drill_record().of(slot)
}

/// Returns the header in each slot that is in use. Slots are filled in order, and never cleared.
fn headers(state: &ClusterState) -> Result<Vec<(u64, DrillHeader)>, SettingError> {
    let mut headers = Vec::new();
    for slot in 0..CAPACITY {
        match state.setting(&drill_record::<DrillRecordHeader>().of(slot))? {
            Some(record) => headers.push((slot, record.header)),
            None => break,
        }
    }
    Ok(headers)
}

/// Returns the location of each report by its ID.
fn locations(state: &ClusterState) -> Result<BTreeMap<u64, Location>, SettingError> {
    let mut found = Vec::new();
    for slot in 0..LEGACY_CAPACITY {
        let header = state.setting(&drill_report::<DrillHeader>().of(slot))?;
        found.extend(header.map(|header| (header, Location::LegacyRing(slot))));
    }
    for (slot, header) in headers(state)? {
        found.push((header, Location::Slot(slot)));
    }
    // The ring can hold a copy of a signed report, or reuse the ID of a drill that was killed. The later entry wins.
    found.sort_by_key(|(header, _)| header.started_at);
    let by_id = found.into_iter().map(|(header, location)| (header.id, location));
    Ok(by_id.collect())
}

fn load(state: &ClusterState, location: Location, now: Timestamp) -> Result<Option<DrillReport>, SettingError> {
    let stored: Option<DrillReport> = match location {
        Location::LegacyRing(slot) => state.setting(&drill_report().of(slot))?,
        Location::Slot(slot) => {
            let setting = record(slot);
            let decoded = state
                .setting(&setting)?
                .map(|record| serde_json::from_str(&record.signed.report));
            decoded.transpose().map_err(|_| setting.format_error())?
        }
    };
    let Some(mut report) = stored else { return Ok(None) };
    if report.passed {
        report.outcome = DrillOutcome::Passed;
    }
    let has_lock = DrillLock::read(state).is_some_and(|lock| lock.drill == Some(report.id) && lock.is_held_at(now));
    if report.outcome == DrillOutcome::Running && !has_lock {
        report.outcome = DrillOutcome::Interrupted;
        report.error = Some("the drill's process was killed, or it lost contact with the cluster".into());
    }
    Ok(Some(report))
}

impl DrillReport {
    /// Returns at most `limit` reports, newest first.
    ///
    /// # Errors
    /// Fails if a report cannot be decoded.
    pub fn newest(state: &ClusterState, limit: usize, now: Timestamp) -> Result<Vec<Self>, SettingError> {
        let mut reports = Vec::new();
        for location in locations(state)?.into_values().rev().take(limit) {
            reports.extend(load(state, location, now)?);
        }
        Ok(reports)
    }

    /// Returns the report of a drill, if it is still retained.
    ///
    /// # Errors
    /// Fails if the report cannot be decoded.
    pub fn find(state: &ClusterState, id: u64, now: Timestamp) -> Result<Option<Self>, SettingError> {
        match locations(state)?.get(&id) {
            Some(location) => load(state, *location, now),
            None => Ok(None),
        }
    }

    /// Returns a report with its signature. The reports of release 0.4 have none.
    ///
    /// # Errors
    /// Fails if the report cannot be decoded.
    pub fn find_signed(state: &ClusterState, id: u64) -> Result<Option<SignedDrillReport>, SettingError> {
        match locations(state)?.get(&id) {
            Some(Location::Slot(slot)) => Ok(state.setting(&record(*slot))?.map(|record| record.signed)),
            _ => Ok(None),
        }
    }

    /// Returns the ID of the latest drill that has ended, and whether it passed. A drill whose lock has expired without
    /// a result was killed.
    pub fn latest_result(state: &ClusterState, now: Timestamp) -> Option<(u64, bool)> {
        let (id, has_passed) = state.setting_or_default(&LATEST_DRILL);
        let expired = DrillLock::read(state).filter(|lock| !lock.is_held_at(now));
        match expired.and_then(|lock| lock.drill) {
            Some(killed) if killed > id => Some((killed, false)),
            _ => (id > 0).then_some((id, has_passed)),
        }
    }

    /// Returns the start of the oldest drill that has a signed report.
    ///
    /// # Errors
    /// Fails if a report cannot be decoded.
    pub fn oldest_start(state: &ClusterState) -> Result<Option<Timestamp>, SettingError> {
        Ok(headers(state)?.iter().map(|(_, header)| header.started_at).min())
    }

    /// Returns the slot for the next report.
    ///
    /// # Errors
    /// Fails if a report cannot be decoded.
    pub fn next_slot(state: &ClusterState, now: Timestamp) -> Result<u64, SettingError> {
        let headers = headers(state)?;
        let unused = headers.len() as u64;
        let is_retained = |header: &DrillHeader| now.duration_since(header.started_at) <= RETENTION;
        let replaceable = headers
            .iter()
            .filter(|(_, header)| unused == CAPACITY || !is_retained(header));
        let replaced = replaceable.min_by_key(|(_, header)| (is_retained(header), !header.is_scheduled, header.id));
        Ok(replaced.map_or(unused, |(slot, _)| *slot))
    }

    /// Returns the command that stores this report, whose signed form is `signed`.
    pub fn store_command(&self, slot: u64, signed: SignedDrillReport) -> Command {
        let header = DrillHeader {
            id: self.id,
            started_at: self.started_at,
            is_scheduled: self.operator.is_none(),
        };
        record(slot).put(&DrillRecord { header, signed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StepReport;
    use crate::outages::tests::Record;

    fn day(number: u64) -> Timestamp {
        Timestamp::from_second(number.cast_signed() * 86_400).unwrap()
    }

    fn report(id: u64, started_at: Timestamp) -> DrillReport {
        DrillReport {
            id,
            started_at,
            ..DrillReport::default()
        }
    }

    fn store(log: &mut Record, report: &DrillReport) {
        let signed = SignedDrillReport {
            report: serde_json::to_string(report).unwrap(),
            signature: String::new(),
            certificate: String::new(),
        };
        let slot = DrillReport::next_slot(&log.state, report.started_at).unwrap();
        log.apply(report.store_command(slot, signed));
    }

    fn ids(log: &Record) -> Vec<u64> {
        locations(&log.state).unwrap().into_keys().collect()
    }

    #[test]
    fn weekly_drill_reports_are_kept_for_13_months() {
        let mut log = Record::default();
        for week in 1..=100 {
            store(&mut log, &report(week, day(7 * week)));
        }
        assert_eq!(ids(&log), Vec::from_iter(39..=100));
        store(&mut log, &report(101, day(9000)));
        assert_eq!(ids(&log), Vec::from_iter(40..=101), "a clock jump removes one report");
    }

    #[test]
    fn frequent_scheduled_drills_do_not_replace_an_operators_report() {
        let mut log = Record::default();
        for id in 1..=CAPACITY + 2 {
            let mut report = report(id, day(1));
            report.operator = (id == 1).then(|| "alice".into());
            store(&mut log, &report);
        }
        assert_eq!(ids(&log)[..3], [1, 4, 5]);
    }

    #[test]
    fn unsigned_reports_are_read_unless_a_signed_one_has_their_id() {
        let mut log = Record::default();
        let mut unsigned = report(1, day(1));
        unsigned.steps.push(StepReport {
            step: "packet-loss:primary".into(),
            ..StepReport::default()
        });
        let mut signed = report(2, day(2));
        log.apply(drill_report().of(1).put(&unsigned));
        log.apply(drill_report().of(2).put(&signed));
        signed.steps.push(StepReport::default());
        store(&mut log, &signed);

        assert_eq!(DrillReport::newest(&log.state, 5, day(3)).unwrap(), [signed, unsigned]);
        assert!(DrillReport::find_signed(&log.state, 1).unwrap().is_none());
        assert!(DrillReport::find_signed(&log.state, 2).unwrap().is_some());
    }

    #[test]
    fn a_killed_drill_has_not_passed() {
        let mut log = Record::default();
        log.apply(LATEST_DRILL.put(&(1, true)));
        let lock = DrillLock {
            run: uuid::Uuid::nil(),
            until: day(1) + SignedDuration::from_secs(20),
            drill: Some(2),
            fault: None,
            requested_by: None,
        };
        log.apply(lock.store_command());
        let mut running = report(2, day(1));
        running.outcome = DrillOutcome::Running;
        store(&mut log, &running);

        assert_eq!(DrillReport::newest(&log.state, 5, day(1)).unwrap(), [running]);
        assert_eq!(DrillReport::latest_result(&log.state, day(1)), Some((1, true)));
        let killed = DrillReport::find(&log.state, 2, day(2)).unwrap().unwrap();
        assert_eq!(killed.outcome, DrillOutcome::Interrupted);
        assert_eq!(DrillReport::latest_result(&log.state, day(2)), Some((2, false)));
    }
}

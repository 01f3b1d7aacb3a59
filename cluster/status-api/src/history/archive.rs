//! The long-term history: one compressed cluster setting for each day that has events. This module does no I/O.
//!
//! The archive has a fixed size. When it is full, the busiest day gives up its most repeated events, so a node that
//! flaps for a week cannot push the rest of the year out.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_cluster_state::settings::{HISTORY_ARCHIVED, SettingError, SettingFamily, history_day};
use conclave_cluster_state::{ClusterState, Command};
use conclave_status::Administrator;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::{CAPACITY, Head, HistoryEvent, HistoryPage, stored_events_after};

const DAYS: SettingFamily<ArchivedDay> = history_day();
/// Number of days with events that are kept. That is at least 13 complete months, whatever the clock shows.
const MAX_DAYS: usize = 430;
const MAX_TOTAL_BYTES: usize = 2 << 20;
/// Each batch rewrites its day, so this limits the size of a Raft entry.
const MAX_DAY_BYTES: usize = 128 << 10;
/// Events are archived in batches, long before the ring overwrites them.
const BATCH_SIZE: u64 = CAPACITY / 4;
const PAGE_SIZE: usize = 1000;

/// The events of one day in UTC.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct ArchivedDay {
    /// The range of the IDs that were added, including omitted events.
    first_id: u64,
    last_id: u64,
    /// The number of events that were removed to make room.
    omitted: usize,
    /// The events as JSON, compressed with gzip and encoded as Base64.
    events: String,
}

impl ArchivedDay {
    fn read_events(&self) -> io::Result<Vec<HistoryEvent>> {
        if self.events.is_empty() {
            return Ok(Vec::new());
        }
        let compressed = STANDARD.decode(&self.events).map_err(io::Error::other)?;
        let mut json = Vec::new();
        GzDecoder::new(&compressed[..]).read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }

    fn write_events(&mut self, events: &[HistoryEvent]) -> io::Result<()> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&serde_json::to_vec(events)?)?;
        self.events = STANDARD.encode(encoder.finish()?);
        Ok(())
    }

    /// Adds the events that the day lacks. An earlier leader may have added some of them.
    fn extend(&mut self, mut added: Vec<HistoryEvent>) -> io::Result<()> {
        added.retain(|event| event.id > self.last_id);
        let Some((first, last)) = added.first().zip(added.last()) else {
            return Ok(());
        };
        if self.last_id == 0 {
            self.first_id = first.id;
        }
        self.last_id = last.id;
        let mut events = self.read_events()?;
        events.extend(added);
        self.write_events(&events)?;
        while self.events.len() > MAX_DAY_BYTES {
            self.shrink()?;
        }
        Ok(())
    }

    fn shrink(&mut self) -> io::Result<()> {
        let events = self.read_events()?;
        let count = events.len();
        let kept = without_most_repeated(events);
        self.omitted += count - kept.len();
        self.write_events(&kept)
    }
}

/// Halves the longest series of similar events, and cuts all others to the same length. A series keeps its beginning
/// and its end. If no event repeats, the later half of the day is removed.
fn without_most_repeated(events: Vec<HistoryEvent>) -> Vec<HistoryEvent> {
    let count = events.len();
    let mut series: BTreeMap<_, Vec<HistoryEvent>> = BTreeMap::new();
    for event in events {
        let code = event.code.map(|code| code.as_str().to_owned());
        let key = (event.kind, event.subject.clone(), code, event.planned);
        series.entry(key).or_default().push(event);
    }
    let limit = series.values().map(Vec::len).max().unwrap_or(0).div_ceil(2);
    let mut kept = Vec::new();
    for mut similar in series.into_values() {
        let excess = similar.len().saturating_sub(limit);
        let beginning = limit.div_ceil(2).min(similar.len());
        similar.drain(beginning..beginning + excess);
        kept.extend(similar);
    }
    kept.sort_by_key(|event| event.id);
    if kept.len() == count {
        kept.truncate(count / 2);
    }
    kept
}

fn utc_date(time: Timestamp) -> Date {
    time.to_zoned(TimeZone::UTC).date()
}

fn read_days(state: &ClusterState) -> Result<BTreeMap<Date, ArchivedDay>, SettingError> {
    let mut days = BTreeMap::new();
    for (key, _) in state.settings().range(DAYS.prefix().to_owned()..) {
        let Some(suffix) = key.strip_prefix(DAYS.prefix()) else {
            break;
        };
        let setting = DAYS.of(suffix);
        if let Some(day) = state.setting(&setting)? {
            days.insert(suffix.parse().map_err(|_| setting.format_error())?, day);
        }
    }
    Ok(days)
}

fn damaged(date: Date) -> impl Fn(io::Error) -> SettingError {
    move |_| DAYS.of(date).format_error()
}

pub(super) fn is_batch_due(state: &ClusterState) -> Result<bool, SettingError> {
    let archived = state.setting(&HISTORY_ARCHIVED)?.unwrap_or(0);
    Ok(Head::read(state)?.last_id >= archived + BATCH_SIZE)
}

/// Returns the commands that archive the ring's new events and keep the archive within its limits. If only the first
/// of them are committed, the next call continues. This function is CPU-heavy.
pub(super) fn batch_commands(state: &ClusterState) -> Result<Vec<Command>, SettingError> {
    let archived = state.setting(&HISTORY_ARCHIVED)?.unwrap_or(0);
    let mut batch: BTreeMap<Date, Vec<HistoryEvent>> = BTreeMap::new();
    for event in stored_events_after(state, archived) {
        let event = event?;
        batch.entry(utc_date(event.at)).or_default().push(event);
    }
    let mut days = read_days(state)?;
    let mut changed = Vec::from_iter(batch.keys().copied());
    for (date, events) in batch {
        days.entry(date).or_default().extend(events).map_err(damaged(date))?;
    }
    while days.len() > MAX_DAYS {
        changed.extend(days.pop_first().map(|(date, _)| date));
    }
    while days.values().map(|day| day.events.len()).sum::<usize>() > MAX_TOTAL_BYTES
        && let Some((date, busiest)) = days.iter_mut().max_by_key(|(_, day)| day.events.len())
    {
        busiest.shrink().map_err(damaged(*date))?;
        changed.push(*date);
    }
    changed.sort();
    changed.dedup();
    let store = |date: Date| match days.get(&date) {
        Some(day) => DAYS.of(date).put(day),
        None => DAYS.of(date).clear(),
    };
    let mut commands: Vec<Command> = changed.into_iter().map(store).collect();
    commands.push(HISTORY_ARCHIVED.put(&Head::read(state)?.last_id));
    Ok(commands)
}

/// Returns the first events with an ID above `after` that happened at or after `since` and before `until`. This
/// function is CPU-heavy.
pub(crate) fn search(
    state: &ClusterState,
    since: Timestamp,
    until: Timestamp,
    after: u64,
    reader: Option<Administrator>,
) -> Result<HistoryPage, SettingError> {
    let is_wanted = |event: &HistoryEvent| event.id > after && (since..until).contains(&event.at);
    let mut days = Vec::from_iter(read_days(state)?);
    let last_moment = until.checked_sub(jiff::SignedDuration::from_nanos(1)).unwrap_or(until);
    days.retain(|(date, _)| (utc_date(since)..=utc_date(last_moment)).contains(date));
    days.sort_by_key(|(_, day)| day.first_id);

    let mut found = BTreeMap::new();
    for event in stored_events_after(state, after) {
        let event = event?;
        if is_wanted(&event) {
            found.insert(event.id, event);
        }
    }
    for (date, day) in days.iter().filter(|(_, day)| day.last_id > after) {
        let is_page_full = found.range(..day.first_id).count() > PAGE_SIZE;
        if is_page_full {
            break;
        }
        let events = day.read_events().map_err(damaged(*date))?;
        found.extend(events.into_iter().filter(is_wanted).map(|event| (event.id, event)));
    }
    Ok(HistoryPage {
        has_more: found.len() > PAGE_SIZE,
        items: found
            .into_values()
            .take(PAGE_SIZE)
            .map(|event| event.published(reader))
            .collect(),
        last_id: Head::read(state)?.last_id,
        omitted: days.iter().map(|(_, day)| day.omitted).sum(),
    })
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::history::EventKind;
    use crate::history::tests::Log;

    fn time(day: i64, second: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_secs(day * 86_400 + second)
    }

    /// Records events as the leader does.
    fn record(log: &mut Log, events: impl IntoIterator<Item = (EventKind, Timestamp, String)>) {
        for (kind, at, text) in events {
            log.append(HistoryEvent::new(kind, at, "node1", text, Default::default()));
            if is_batch_due(&log.state).unwrap() {
                for command in batch_commands(&log.state).unwrap() {
                    log.apply(command);
                }
            }
        }
    }

    fn all_pages(log: &Log, since: Timestamp, until: Timestamp) -> Vec<HistoryEvent> {
        let mut events: Vec<HistoryEvent> = Vec::new();
        loop {
            let page = search(
                &log.state,
                since,
                until,
                events.last().map_or(0, |event| event.id),
                None,
            )
            .unwrap();
            events.extend(page.items);
            if !page.has_more {
                return events;
            }
        }
    }

    #[test]
    fn events_of_13_months_are_found_by_their_time() {
        let mut log = Log::default();
        for day in 0..500 {
            let event = |hour: i64| (EventKind::NodeUp, time(day, hour * 3600), format!("{day}/{hour}"));
            record(&mut log, (0..10).map(event));
        }
        let texts: Vec<String> = all_pages(&log, time(100, 3 * 3600), time(100, 5 * 3600))
            .into_iter()
            .map(|event| event.text)
            .collect();
        assert_eq!(texts, ["100/3", "100/4"]);
        let ids = all_pages(&log, Timestamp::MIN, Timestamp::MAX).into_iter();
        assert!(ids.map(|event| event.id).eq(701..=5000), "430 days are kept");
    }

    #[test]
    fn weeks_of_flapping_keep_the_size_limit_and_all_rare_events() {
        let mut log = Log::default();
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        // Random text does not compress, so few events fill the archive.
        let mut noise = || STANDARD.encode([(); 1000].map(|()| random.random::<u8>()));
        record(&mut log, [(EventKind::NodeDown, time(0, 0), "quiet day".into())]);
        for day in 1..=28 {
            for second in 0..150 {
                record(&mut log, [(EventKind::NodeDown, time(day, second), noise())]);
                if second == 70 {
                    record(&mut log, [(EventKind::PrimaryChanged, time(day, 70), "rare".into())]);
                }
            }
        }
        let days = read_days(&log.state).unwrap();
        assert!(days.values().map(|day| day.events.len()).sum::<usize>() <= MAX_TOTAL_BYTES);
        assert!(days.values().all(|day| day.events.len() <= MAX_DAY_BYTES));
        let events = all_pages(&log, Timestamp::MIN, Timestamp::MAX);
        assert_eq!(events[0].text, "quiet day");
        assert_eq!(events.iter().filter(|event| event.text == "rare").count(), 28);

        let busy = search(&log.state, time(1, 0), time(2, 0), 0, None).unwrap();
        assert!(busy.omitted > 0);
        assert_eq!(busy.omitted + busy.items.len(), 151);
        let span = (busy.items[0].at, busy.items.last().unwrap().at);
        assert_eq!(span, (time(1, 0), time(1, 149)));
        assert_eq!(search(&log.state, time(0, 0), time(1, 0), 0, None).unwrap().omitted, 0);
    }

    #[test]
    fn batch_that_a_dead_leader_began_is_archived_once() {
        let mut log = Log::default();
        for day in [0, 0, 1] {
            let text = String::new();
            log.append(HistoryEvent::new(
                EventKind::NodeUp,
                time(day, 0),
                "node1",
                text,
                Default::default(),
            ));
        }
        log.apply(batch_commands(&log.state).unwrap().remove(0));
        for command in batch_commands(&log.state).unwrap() {
            log.apply(command);
        }
        let days = read_days(&log.state).unwrap();
        let counts: Vec<usize> = days.values().map(|day| day.read_events().unwrap().len()).collect();
        assert_eq!(counts, [2, 1]);
    }
}

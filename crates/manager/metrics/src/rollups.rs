//! Which series have a rollup: all while there is room, then those that dashboards ask for. Pure; times are milliseconds.

use std::collections::{BTreeMap, HashMap};

use crate::panel::Panel;
use crate::rollup::{MINUTE, MINUTES, Rollup};

/// Of all tenants together: 72 MB.
const SERIES_MAX: usize = 4000;
/// So long a series that was asked for keeps its room: dashboards that want more than there is must not take it from each other.
const KEPT: i64 = 15 * MINUTE;

enum State {
    /// To be read from InfluxDB.
    Wanted,
    Held(Rollup),
    /// Read again when it is asked for, not before: its points may never come in order.
    Lapsed,
}

struct Series {
    state: State,
    asked: i64,
    written: i64,
}

impl Series {
    const NEW: Self = Self {
        state: State::Wanted,
        asked: 0,
        written: 0,
    };

    fn is_wanted(&self) -> bool {
        matches!(self.state, State::Wanted)
    }

    /// A panel waits for it.
    fn is_awaited(&self) -> bool {
        self.is_wanted() && self.asked > 0
    }
}

/// Why there are no means.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lack {
    /// There are, once what is awaited has been read.
    Unread,
    /// No room, or not that far back.
    Lasting,
}

/// By the marks of tenants and the names of series.
#[derive(Default)]
pub(crate) struct Rollups(BTreeMap<String, HashMap<String, Series>>);

impl Rollups {
    fn all(&self) -> impl Iterator<Item = &Series> {
        self.0.values().flat_map(HashMap::values)
    }

    fn room(&self) -> usize {
        SERIES_MAX - self.0.values().map(HashMap::len).sum::<usize>()
    }

    fn retain(&mut self, mut stays: impl FnMut(&Series) -> bool) {
        self.0.retain(|_, tenant| {
            tenant.retain(|_, series| stays(series));
            !tenant.is_empty()
        });
    }

    pub(crate) fn held(&self) -> usize {
        self.all()
            .filter(|series| matches!(series.state, State::Held(_)))
            .count()
    }

    /// Follows points that InfluxDB has stored: names, values and times.
    pub(crate) fn follow<'a>(&mut self, mark: &str, points: impl Iterator<Item = (&'a str, f64, i64)>, now: i64) {
        self.retain(|series| series.asked.max(series.written) > now - MINUTES * MINUTE);
        let mut room = self.room();
        let tenant = self.0.entry(mark.to_owned()).or_default();
        for (name, value, time) in points {
            if let Some(series) = tenant.get_mut(name) {
                series.written = now;
                if let State::Held(rollup) = &mut series.state
                    && !rollup.add(time, value, 1)
                {
                    series.state = State::Lapsed;
                }
            } else if room > 0 {
                room -= 1;
                tenant.insert(
                    name.to_owned(),
                    Series {
                        written: now,
                        ..Series::NEW
                    },
                );
            }
        }
    }

    /// For when nobody knows what InfluxDB has stored.
    pub(crate) fn forget(&mut self, mark: &str) {
        self.0.remove(mark);
    }

    pub(crate) fn is_any_awaited(&self) -> bool {
        self.all().any(Series::is_awaited)
    }

    /// Some series of one tenant that are to be read, the awaited ones first. Each is named once.
    pub(crate) fn take_wanted(&mut self, most: usize) -> Option<(String, Vec<String>)> {
        let is_next = if self.is_any_awaited() {
            Series::is_awaited
        } else {
            Series::is_wanted
        };
        self.0.iter_mut().find_map(|(mark, tenant)| {
            let wanted = tenant.iter_mut().filter(|(_, series)| is_next(series));
            let taken = wanted.take(most).map(|(name, series)| {
                series.state = State::Lapsed;
                name.clone()
            });
            let names: Vec<_> = taken.collect();
            (!names.is_empty()).then(|| (mark.clone(), names))
        })
    }

    /// Takes what was read. Nothing may have been written since.
    pub(crate) fn hold(&mut self, mark: &str, name: &str, rollup: Rollup) {
        if let Some(series) = self.0.get_mut(mark).and_then(|tenant| tenant.get_mut(name)) {
            series.state = State::Held(rollup);
        }
    }

    /// The means of each series for the rows of a panel, if all are held. Those that are not are wanted from now on.
    pub(crate) fn means(
        &mut self,
        mark: &str,
        names: &[String],
        panel: &Panel,
        now: i64,
    ) -> Result<Vec<Vec<Option<f64>>>, Lack> {
        self.ask_for(mark, names, now);
        let mut rollups = Vec::new();
        for name in names {
            match self
                .0
                .get(mark)
                .and_then(|tenant| tenant.get(name))
                .map(|series| &series.state)
            {
                Some(State::Held(rollup)) if rollup.covers(&panel.minutes) => rollups.push(rollup),
                Some(State::Wanted) => {}
                _ => return Err(Lack::Lasting),
            }
        }
        if rollups.len() < names.len() {
            return Err(Lack::Unread);
        }
        let rows: Vec<_> = panel.rows().collect();
        let means = |rollup: &Rollup| rows.iter().map(|(_, minutes)| rollup.mean(minutes)).collect();
        Ok(rollups.into_iter().map(means).collect())
    }

    fn ask_for(&mut self, mark: &str, names: &[String], now: i64) {
        if names.len() > SERIES_MAX {
            return;
        }
        let mut missing = Vec::new();
        for name in names {
            match self.0.get_mut(mark).and_then(|tenant| tenant.get_mut(name)) {
                Some(series) => {
                    series.asked = now;
                    if matches!(series.state, State::Lapsed) {
                        series.state = State::Wanted;
                    }
                }
                None => missing.push(name),
            }
        }
        let is_spare = |series: &Series| series.asked < now - KEPT;
        let mut lacking = missing.len().saturating_sub(self.room());
        if missing.is_empty() || self.all().filter(|series| is_spare(series)).count() < lacking {
            return;
        }
        self.retain(|series| {
            let goes = lacking > 0 && is_spare(series);
            lacking -= usize::from(goes);
            !goes
        });
        let new = missing.into_iter().map(|name| {
            (
                name.clone(),
                Series {
                    asked: now,
                    ..Series::NEW
                },
            )
        });
        self.0.entry(mark.to_owned()).or_default().extend(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::panel::tests::{NOW, panel};

    fn read_all(rollups: &mut Rollups) {
        while let Some((mark, names)) = rollups.take_wanted(100) {
            for name in names {
                rollups.hold(&mark, &name, Rollup::since(NOW / MINUTE - 200));
            }
        }
    }

    fn ask(rollups: &mut Rollups, mark: &str, names: &[String], now: i64) -> Result<Vec<Vec<Option<f64>>>, Lack> {
        let panel = panel("SELECT mean(value) FROM /./ WHERE time > now() - 1h GROUP BY time(1h)").unwrap();
        rollups.means(mark, names, &panel, now)
    }

    #[test]
    fn a_point_out_of_order_has_its_series_read_again_when_it_is_asked_for() {
        let (mut rollups, names) = (Rollups::default(), ["a".to_owned()]);
        rollups.follow("ours", [("a", 9.0, 0)].into_iter(), NOW);
        read_all(&mut rollups);
        rollups.follow("ours", [("a", 1.0, NOW - 1), ("a", 2.0, NOW)].into_iter(), NOW);
        assert_eq!(ask(&mut rollups, "ours", &names, NOW).unwrap(), [[None, Some(1.5)]]);
        rollups.follow("ours", [("a", 3.0, NOW)].into_iter(), NOW);
        assert_eq!(rollups.take_wanted(9), None);
        assert_eq!(ask(&mut rollups, "ours", &names, NOW), Err(Lack::Unread));
        assert_eq!(rollups.take_wanted(9), Some(("ours".into(), names.to_vec())));
    }

    #[test]
    fn what_a_panel_waits_for_is_read_first() {
        let (mut rollups, names) = (Rollups::default(), ["b".to_owned()]);
        for mark in ["ours", "theirs"] {
            rollups.follow(mark, [("a", 1.0, NOW), ("b", 1.0, NOW)].into_iter(), NOW);
        }
        assert!(!rollups.is_any_awaited());
        assert_eq!(ask(&mut rollups, "theirs", &names, NOW), Err(Lack::Unread));
        assert_eq!(rollups.take_wanted(9), Some(("theirs".into(), names.to_vec())));
        assert!(!rollups.is_any_awaited());
        assert_eq!(rollups.take_wanted(9).unwrap().1.len(), 2);
    }

    #[test]
    fn room_goes_to_what_is_asked_for_and_stays_with_it() {
        let mut rollups = Rollups::default();
        let names: Vec<String> = (0..SERIES_MAX + 9).map(|number| number.to_string()).collect();
        rollups.follow("ours", names.iter().map(|name| (name.as_str(), 1.0, NOW)), NOW);
        let mut is_answered = |mark, names, now| {
            let is_promised = ask(&mut rollups, mark, names, now) != Err(Lack::Lasting);
            read_all(&mut rollups);
            assert_eq!(rollups.held(), SERIES_MAX);
            assert_eq!(ask(&mut rollups, mark, names, now).is_ok(), is_promised);
            is_promised
        };
        assert!(!is_answered("ours", &names, NOW));
        assert!(is_answered("ours", &names[9..], NOW));
        assert!(!is_answered("theirs", &names[9..10], NOW));
        assert!(is_answered("theirs", &names[9..10], NOW + 2 * KEPT));
        rollups.follow("ours", [].into_iter(), NOW + 2 * MINUTES * MINUTE);
        assert_eq!(rollups.held(), 0);
    }
}

//! The query of a dashboard's panel, means over time of the series that a pattern names, and InfluxDB's answer to it. Pure.

use std::ops::RangeInclusive;
use std::sync::LazyLock;

use regex::Regex;

use crate::rollup::{MINUTE, MINUTES};

/// A shorter range is quickly read, and a minute more of it would show.
const MINUTES_MIN: i64 = 60;

/// As people write it, and as Grafana's editor does.
static QUERY: LazyLock<Regex> = LazyLock::new(|| {
    let duration = r"[0-9]{1,15}(?-i:ms|s|m|h|d)";
    let time = format!(r"now\(\)(?: *- *{duration})?|{duration}");
    let parts = [
        r#"(?i-u)^\s*SELECT +mean\((?-i:value|"value")\) +FROM +(?-i:"autogen"\.)?"#,
        r"(?u:(?<pattern>/(?:\\/|[^/\n])*[^/\\\n]/))",
        &format!(r" +WHERE +time *(?<after>>=?) *(?<from>{time})(?: +AND +time *(?<before><=?) *(?<to>{time}))?"),
        &format!(r" +GROUP +BY +time\((?<step>{duration})\)(?: +fill\((?<fill>null|none)\))?"),
        r"(?: +ORDER +BY +(?-i:time) +ASC)?\s*;?\s*$",
    ];
    Regex::new(&parts.concat()).expect("the tests use it")
});

/// A query that rollups can answer.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Panel {
    /// In InfluxQL, with its slashes.
    pub(crate) pattern: String,
    /// Since 1970; those that the range touches.
    pub(crate) minutes: RangeInclusive<i64>,
    /// Minutes of a row.
    step: i64,
    /// Whether rows without a point are shown.
    fills: bool,
    /// Milliseconds of the unit of the answer's times; without one they are text.
    epoch: Option<i64>,
}

fn milliseconds(duration: &str) -> Option<i64> {
    let (number, unit) = duration.split_at(duration.find(char::is_alphabetic)?);
    let units = [
        ("ms", 1),
        ("s", 1000),
        ("m", MINUTE),
        ("h", 60 * MINUTE),
        ("d", 1440 * MINUTE),
    ];
    let (_, unit) = units.into_iter().find(|(name, _)| *name == unit)?;
    number.trim().parse::<i64>().ok()?.checked_mul(unit)
}

fn moment(text: &str, now: i64) -> Option<i64> {
    match text.split_once('-') {
        Some((_now, ago)) => now.checked_sub(milliseconds(ago)?),
        None if text.ends_with(')') => Some(now),
        None => milliseconds(text),
    }
}

impl Panel {
    /// From the parameters of `/query`, at `now` in milliseconds. `None` for all that is InfluxDB's to answer.
    pub(crate) fn parse(parameters: &[(String, String)], now: i64) -> Option<Self> {
        let (mut query, mut epoch) = (None, None);
        for (name, value) in parameters {
            match (name.as_str(), value.as_str()) {
                ("q", text) if query.is_none() => query = Some(QUERY.captures(text)?),
                ("epoch", "ms") if epoch.is_none() => epoch = Some(1),
                ("epoch", "s") if epoch.is_none() => epoch = Some(1000),
                ("db", _) | ("rp", "autogen") => {}
                _ => return None,
            }
        }
        let query = query?;
        let part = |name| query.name(name).map(|found| found.as_str());
        let from = moment(part("from")?, now)?.checked_add((part("after") == Some(">")).into())?;
        let to = part("to").map_or(Some(now), |to| moment(to, now))?;
        let to = to.checked_sub((part("before") == Some("<")).into())?;
        let [first, last, present] = [from, to, now].map(|time| time.div_euclid(MINUTE));
        let step = milliseconds(part("step")?)?;
        let is_whole = step % MINUTE == 0 && (1..=MINUTES).contains(&(step / MINUTE));
        let is_held = first > present - MINUTES + 10 && last < present + MINUTES;
        (is_whole && is_held && last - first >= MINUTES_MIN).then(|| Self {
            pattern: query["pattern"].to_owned(),
            minutes: first..=last,
            step: step / MINUTE,
            fills: !part("fill").is_some_and(|fill| fill.eq_ignore_ascii_case("none")),
            epoch,
        })
    }

    /// The minute by which each row is named, and those that it is the mean of.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (i64, RangeInclusive<i64>)> {
        let (first, last) = (*self.minutes.start(), *self.minutes.end());
        (first.div_euclid(self.step)..=last.div_euclid(self.step))
            .map(|row| row * self.step)
            .map(move |start| (start, start.max(first)..=(start + self.step - 1).min(last)))
    }

    /// What InfluxDB would write for these series, each with a mean or none for every row.
    pub(crate) fn answer(&self, series: &[(String, Vec<Option<f64>>)]) -> Result<String, Unwritten> {
        let opening = |(minute, _): (i64, _)| match self.epoch {
            Some(unit) => Ok(format!("[{},", minute * MINUTE / unit)),
            None => jiff::Timestamp::from_second(minute * 60).map(|time| format!("[\"{time}\",")),
        };
        let openings: Vec<String> = self.rows().map(opening).collect::<Result<_, _>>()?;
        let mut shown = series
            .iter()
            .filter(|(_, means)| means.iter().any(Option::is_some))
            .peekable();
        if shown.peek().is_none() {
            return Ok(r#"{"results":[{"statement_id":0}]}"#.to_owned());
        }
        let mut text = Vec::with_capacity(series.len() * openings.len() * 36);
        text.extend(br#"{"results":[{"statement_id":0,"series":["#);
        for (name, means) in shown {
            text.extend(br#"{"name":"#);
            serde_json::to_writer(&mut text, name)?;
            text.extend(br#","columns":["time","mean"],"values":["#);
            for (opening, mean) in openings
                .iter()
                .zip(means)
                .filter(|(_, mean)| self.fills || mean.is_some())
            {
                text.extend(opening.as_bytes());
                serde_json::to_writer(&mut text, mean)?;
                text.truncate(text.strip_suffix(b".0").unwrap_or(&text).len());
                text.extend(b"],");
            }
            text.pop();
            text.extend(b"]},");
        }
        text.pop();
        text.extend(b"]}]}");
        Ok(String::from_utf8(text)?)
    }
}

/// Why an answer was not written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unwritten {
    #[error(transparent)]
    Time(#[from] jiff::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Text(#[from] std::string::FromUtf8Error),
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Half a minute after midnight.
    pub(crate) const NOW: i64 = 20_000 * 1440 * MINUTE + 30_000;
    const PRESENT: i64 = NOW / MINUTE;

    pub(crate) fn panel(query: &str) -> Option<Panel> {
        Panel::parse(&[("q".into(), query.into())], NOW)
    }

    #[test]
    fn the_range_is_that_of_the_minutes_it_touches() {
        let by_hand = panel(r"select mean(value) from /^a\.b\/ü$/ where time > now() - 1d group by time(5m)").unwrap();
        assert_eq!(by_hand.pattern, r"/^a\.b\/ü$/");
        assert_eq!(by_hand.minutes, PRESENT - 1440..=PRESENT);
        let (from, to) = ((PRESENT - 123) * MINUTE, (PRESENT - 3) * MINUTE);
        let edited = panel(&format!(
            r#"SELECT mean("value") FROM "autogen"./a/ WHERE time >= {from}ms and time < {to}ms GROUP BY time(1h) fill(null) ORDER BY time ASC"#
        ));
        let rows = edited
            .unwrap()
            .rows()
            .map(|(_, minutes)| minutes.count())
            .collect::<Vec<_>>();
        assert_eq!(rows, [3, 60, 57]);
    }

    #[test]
    fn all_else_is_left_to_influxdb() {
        let query = "SELECT mean(value) FROM /a/ WHERE time > now() - 1d GROUP BY time(5m)";
        assert!(panel(query).is_some());
        for (part, other) in [
            ("mean", "max"),
            ("value", "VALUE"),
            ("/a/", "/a/, /b/"),
            ("/a/", r"/a\/"),
            ("1d", "2d"),
            ("1d", "10m"),
            ("1d", "999999999999999d"),
            ("1d", "1d AND value > 0"),
            ("5m", "90s"),
            ("5m", "0m"),
            ("5m", "5m, 1m"),
            ("(5m)", "(5m) fill(0)"),
            ("(5m)", "(5m); SHOW USERS"),
        ] {
            assert_eq!(panel(&query.replace(part, other)), None, "{other}");
        }
        for (name, value) in [("epoch", "ns"), ("rp", "other"), ("chunked", "true"), ("q", query)] {
            let parameters = [("q".into(), query.into()), (name.into(), value.into())];
            assert_eq!(Panel::parse(&parameters, NOW), None, "{name}");
        }
    }

    #[test]
    fn series_without_a_point_are_not_shown() {
        let query = "SELECT mean(value) FROM /./ WHERE time > now() - 2h GROUP BY time(1h)";
        let series = [
            ("a".into(), vec![Some(2.0), None, Some(0.5)]),
            ("b".into(), vec![None; 3]),
        ];
        let answer = |query: &str, series| panel(query).unwrap().answer(series).unwrap();
        let filled = r#"{"results":[{"statement_id":0,"series":[{"name":"a","columns":["time","mean"],"values":[["2024-10-03T22:00:00Z",2],["2024-10-03T23:00:00Z",null],["2024-10-04T00:00:00Z",0.5]]}]}]}"#;
        assert_eq!(answer(query, &series), filled);
        assert_eq!(
            answer(&format!("{query} fill(none)"), &series),
            filled.replace(r#"["2024-10-03T23:00:00Z",null],"#, "")
        );
        assert_eq!(answer(query, &series[1..]), r#"{"results":[{"statement_id":0}]}"#);
    }
}

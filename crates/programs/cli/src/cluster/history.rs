//! `conclave cluster history`: prints the recorded events of a period.

use anyhow::{Result, ensure};
use conclave_config::NodeConfig;
use conclave_runtime::clock;
use conclave_status_api::{HistoryEvent, HistoryPage};
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Timestamp, Zoned};
use serde_json::json;

use super::{NodeArgs, fetch_from_status_api};

const DEFAULT_PERIOD: SignedDuration = SignedDuration::from_hours(24);

#[derive(clap::Args)]
pub(crate) struct HistoryCommand {
    #[command(flatten)]
    node: NodeArgs,
    /// Start of the period: an age such as `2h` or `30d`, a time such as `03:00` or `2026-11-10 03:00`, or a date. A
    /// time without an offset is in this machine's time zone [default: 24 hours before the end].
    #[arg(long, value_name = "TIME", value_parser = parse_argument)]
    since: Option<Timestamp>,
    /// End of the period, in the same forms [default: now].
    #[arg(long, value_name = "TIME", value_parser = parse_argument)]
    until: Option<Timestamp>,
}

fn parse_argument(text: &str) -> Result<Timestamp, String> {
    let now = clock::now().to_zoned(TimeZone::system());
    parse_time(text.trim(), &now).ok_or_else(|| {
        "expected an age such as 2h, a time such as 03:00 or 2026-11-10T03:00:00Z, or a date such as 2026-11-10".into()
    })
}

/// Parses a time that an operator has typed. A time of day is its latest occurrence.
fn parse_time(text: &str, now: &Zoned) -> Option<Timestamp> {
    if let Ok(exact) = text.parse::<Timestamp>() {
        return Some(exact);
    }
    let in_local_zone = |time: DateTime| Some(time.to_zoned(now.time_zone().clone()).ok()?.timestamp());
    if text.contains('-') {
        return in_local_zone(text.parse().ok()?);
    }
    // As an age, `03:12:00` would mean three hours ago.
    if text.contains(':') {
        let time: Time = format!("{text:0>5}").parse().ok()?;
        let today = in_local_zone(now.date().to_datetime(time))?;
        if today <= now.timestamp() {
            return Some(today);
        }
        return in_local_zone(now.date().yesterday().ok()?.to_datetime(time));
    }
    let age: Span = text.parse().ok()?;
    Some(now.checked_sub(age.abs()).ok()?.timestamp())
}

pub(super) async fn run(command: HistoryCommand) -> Result<()> {
    let HistoryCommand { node, since, until } = command;
    let end = until.unwrap_or_else(clock::now);
    let since = since.unwrap_or(end.checked_sub(DEFAULT_PERIOD).unwrap_or(Timestamp::MIN));
    ensure!(
        since <= end,
        "--since ({since:.0}) must not be later than the end of the period ({end:.0})"
    );
    let mut history = fetch_period(&node.load()?, since, until).await?;
    // The leader records some events, such as causes, a few seconds after they began.
    history.items.sort_by_key(|event| event.at);

    let zone = TimeZone::system();
    let mut lines: Vec<String> = history.items.iter().map(|event| format_event(event, &zone)).collect();
    if lines.is_empty() {
        lines.push(format!("no events from {since:.0} to {end:.0}"));
    }
    if history.omitted > 0 {
        let count = history.omitted;
        lines.push(format!(
            "note: {count} repeated events of these days were discarded to limit the history's size"
        ));
    }
    let result = json!({"since": since, "until": end, "items": history.items, "omitted": history.omitted});
    node.print_result(&result, &lines.join("\n"));
    Ok(())
}

/// Fetches all pages of a period.
async fn fetch_period(config: &NodeConfig, since: Timestamp, until: Option<Timestamp>) -> Result<HistoryPage> {
    let end = until.map(|until| format!("&until={until}")).unwrap_or_default();
    let mut items: Vec<HistoryEvent> = Vec::new();
    loop {
        let after = items.last().map_or(0, |event| event.id);
        let path = format!("/v1/cluster/history?since={since}{end}&after={after}");
        let mut page: HistoryPage = fetch_from_status_api(config, &path).await?;
        items.append(&mut page.items);
        if !page.has_more {
            return Ok(HistoryPage { items, ..page });
        }
    }
}

fn format_event(event: &HistoryEvent, zone: &TimeZone) -> String {
    let time = event.at.to_zoned(zone.clone());
    let kind = json!(event.kind);
    let kind = kind.as_str().unwrap_or_default();
    let text = match event.code {
        Some(code) => format!("{} [{}]: {}", event.subject, code.as_str(), event.text),
        None => event.text.clone(),
    };
    format!("{}  {kind:<17}  {text}", time.strftime("%Y-%m-%d %H:%M:%S %Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_ages_local_times_or_exact() {
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        let now = "2026-11-10T07:00:00Z".parse::<Timestamp>().unwrap().to_zoned(zone);
        for (text, expected) in [
            ("2h", "2026-11-10T05:00:00Z"),
            ("30 days ago", "2026-10-11T07:00:00Z"),
            ("1y", "2025-11-10T07:00:00Z"),
            ("03:12", "2026-11-10T01:12:00Z"),
            ("3:12", "2026-11-10T01:12:00Z"),
            ("03:12:30", "2026-11-10T01:12:30Z"),
            ("23:00", "2026-11-09T21:00:00Z"),
            ("2026-11-01", "2026-10-31T22:00:00Z"),
            ("2026-11-01 03:12", "2026-11-01T01:12:00Z"),
            ("2026-11-01T03:12:00-05:00", "2026-11-01T08:12:00Z"),
        ] {
            assert_eq!(parse_time(text, &now), expected.parse().ok(), "{text}");
        }
        for invalid in ["", "12", "25:00", "2026-13-01", "soon", "99999y"] {
            assert_eq!(parse_time(invalid, &now), None, "{invalid}");
        }
    }
}

//! The availability of each month, the chart of the primary, and the list of outages.

use std::collections::BTreeMap;

use conclave_runtime::clock;
use conclave_status::{Availability, ClusterStatus, Outage, Period};
use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};

use crate::api::ApiError;
use crate::formatting::{capitalize, format_duration, pluralize, render_time};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// The number of complete months before the current one.
const MONTHS: i32 = 13;
const LISTED_OUTAGES: usize = 20;
/// The height of a node's row in the chart, in pixels.
const ROW_HEIGHT: usize = 28;
const MAX_CHART_CHANGES: usize = 200;

/// Returns the outages of all months that the page shows.
pub(super) async fn load(visitor: &Visitor) -> Result<Availability, ApiError> {
    let from = Period::months_ago(MONTHS, clock::now()).map_or(Timestamp::UNIX_EPOCH, |month| month.from);
    visitor.console.cluster.get(&format!("/availability?from={from}")).await
}

pub(super) fn format_seconds(seconds: f64) -> String {
    match seconds {
        ..10.0 => format!("{seconds:.1} s"),
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

/// Rounds down, so that a period with an outage never shows 100 %.
fn format_availability(outage_seconds: f64, period: Period) -> String {
    let share = 1.0 - outage_seconds / period.to.duration_since(period.from).as_secs_f64();
    format!("{:.3} %", (share.max(0.0) * 100_000.0).floor() / 1000.0)
}

pub(super) fn render_availability(record: &Availability) -> Markup {
    let months = (0..=MONTHS).filter_map(|months| Period::months_ago(months, record.to));
    let recorded = months.map(|month| Period {
        from: month.from.max(record.from),
        to: month.to.min(record.to),
    });
    let recorded: Vec<Period> = recorded.filter(|month| month.from < month.to).collect();
    html! { section #availability aria-labelledby="availability-title" {
        div.title {
            h2 #availability-title { "Availability" }
            @if !recorded.is_empty() { span.dim { "Recorded since " (render_time(record.from)) } }
        }
        @if recorded.is_empty() { p.dim { "Nothing has been recorded yet." } } @else {
            div.scroll tabindex="0" role="region" aria-label="Availability by month" { table {
                thead { tr {
                    th { "Month (UTC)" } th.num { "Availability" } th.num { "Excluding planned" }
                    th.num { "Without writes" } th.num { "Outages" } th.wideonly { "Outages by day" }
                } }
                tbody { @for month in recorded { (render_month(record, month)) } }
            } }
        }
        @if !record.outages.is_empty() { (render_outages(&record.outages)) }
    } }
}

fn render_month(record: &Availability, month: Period) -> Markup {
    let overlaps = |outage: &&Outage| outage.start < month.to && outage.end > month.from;
    let outages = || record.outages.iter().filter(overlaps);
    let ongoing = record.unavailable_since.map_or(0.0, |since| {
        month.to.duration_since(since.max(month.from)).as_secs_f64()
    });
    let add = |sum: f64, outage: &Outage| sum + outage.seconds_between(month.from, month.to);
    let total = outages().fold(ongoing.max(0.0), add);
    let unplanned = outages().filter(|outage| !outage.planned).fold(ongoing.max(0.0), add);
    let listed: Vec<&Outage> = outages().collect();
    html! { tr {
        td.nowrap { (month.from.strftime("%B %Y")) }
        td.num { (format_availability(total, month)) }
        td.num { (format_availability(unplanned, month)) }
        td.num { (format_seconds(total)) }
        td.num { @if ongoing > 0.0 { span.ill { "1 ongoing" } ", " } (describe_counts(&listed)) }
        td.wideonly.outages { (render_days(&listed, month)) }
    } }
}

fn count<'a>(outages: impl IntoIterator<Item = &'a &'a Outage>) -> usize {
    outages.into_iter().map(|outage| outage.count as usize).sum()
}

fn describe_counts(outages: &[&Outage]) -> String {
    let planned = count(outages.iter().filter(|outage| outage.planned));
    format!("{} unplanned, {planned} planned", count(outages) - planned)
}

/// Renders the number of outages on each day of a calendar month. `recorded` is the part of it that was recorded.
fn render_days(outages: &[&Outage], recorded: Period) -> Markup {
    let month = Period::months_ago(0, recorded.from).unwrap_or(recorded);
    let mut by_day = BTreeMap::<i64, Vec<&Outage>>::new();
    for outage in outages {
        let day = outage.start.duration_since(month.from).as_hours().max(0) / 24;
        by_day.entry(day).or_default().push(outage);
    }
    let noon = |day: i64| month.from + SignedDuration::from_hours(24 * day + 12);
    let x = |time| position(time, month);
    html! { svg height="42" role="img" aria-label=(pluralize(count(outages), "outage")) {
        line.axis x1="0" x2="100%" y1="21" y2="21" {}
        line.path x1=(x(recorded.from)) x2=(x(recorded.to)) y1="21" y2="21" {}
        @for time in (0..31).step_by(7).map(noon).filter(|time| *time < month.to) {
            line.axis x1=(x(time)) x2=(x(time)) y1="21" y2="27" {}
            text.t x=(x(time)) y="38" text-anchor="middle" { (time.strftime("%-d %b")) }
        }
        @for (day, outages) in &by_day {
            @let time = noon(*day);
            g.day.ill[outages.iter().any(|outage| !outage.planned)] {
                title { (time.strftime("%-d %b: ")) (describe_counts(outages)) }
                circle cx=(x(time)) cy="21" r="3.5" {}
                text x=(x(time)) y="13" text-anchor="middle" { (count(outages)) }
            }
        }
    } }
}

/// Returns the horizontal position of a time in a chart of `period`.
fn position(time: Timestamp, period: Period) -> String {
    let length = period.to.duration_since(period.from).as_secs_f64().max(1.0);
    let share = time.duration_since(period.from).as_secs_f64() / length;
    format!("{:.1}%", 100.0 * share.clamp(0.0, 1.0))
}

fn describe(outage: &Outage) -> String {
    capitalize(&outage.describe())
}

fn render_outages(outages: &[Outage]) -> Markup {
    html! { details.fold #outages {
        summary { "Latest outages" }
        div.scroll tabindex="0" role="region" aria-label="Latest outages" { table {
            thead { tr { th { "Start" } th { "Cause" } th { "Kind" } th.num { "Without writes" } } }
            tbody { @for outage in outages.iter().rev().take(LISTED_OUTAGES) { tr {
                td { (render_time(outage.start)) }
                td { (describe(outage)) @if outage.count > 1 { " (" (outage.count) " outages)" } }
                td {
                    @if outage.drill { "Drill" } @else if outage.planned { "Planned" }
                    @else { (StatusIcon::Failed.with_label("Unplanned")) }
                }
                td.num { (format_seconds(outage.seconds)) }
            } } }
        } }
    } }
}

/// Renders which node had the primary over time. It is empty if the primary has never moved.
pub(super) fn render_primary_chart(record: &Availability, status: &ClusterStatus) -> Markup {
    let changes = record
        .outages
        .iter()
        .filter(|outage| outage.primary_before != outage.primary_after);
    let changes: Vec<&Outage> = changes.collect();
    let (omitted, changes) = changes.split_at(changes.len().saturating_sub(MAX_CHART_CHANGES));
    let Some(last) = changes.last().filter(|_| status.database.is_some()) else {
        return html! {};
    };
    let period = Period {
        from: omitted.last().map_or(record.from, |change| change.end),
        to: record.to,
    };
    let former = changes
        .iter()
        .flat_map(|change| [&change.primary_before, &change.primary_after]);
    let mut nodes: Vec<&String> = former.chain(status.nodes.iter().map(|node| &node.name)).collect();
    nodes.sort();
    nodes.dedup();
    let y =
        |name: &String| nodes.iter().position(|node| *node == name).unwrap_or_default() * ROW_HEIGHT + ROW_HEIGHT / 2;
    let x = |time| position(time, period);
    let starts = std::iter::once(period.from).chain(changes.iter().map(|change| change.end));
    let label_y = nodes.len() * ROW_HEIGHT + 14;
    let label = format!("The primary over the last {}", format_duration(period.from, period.to));
    html! { figure.picture.strip {
        ol.dim { @for node in &nodes { li { (node) } } }
        svg height=(label_y + 6) role="img" aria-label=(label) {
            @for node in &nodes { line.axis x1="0" x2="100%" y1=(y(node)) y2=(y(node)) {} }
            @for (change, start) in changes.iter().zip(starts) {
                @let before = y(&change.primary_before);
                line.lead x1=(x(start)) x2=(x(change.end)) y1=(before) y2=(before) {}
                line.path x1=(x(change.end)) x2=(x(change.end)) y1=(before) y2=(y(&change.primary_after)) {}
                @if !change.planned { circle.failure cx=(x(change.end)) cy=(before) r="4" {
                    title { (describe(change)) ": " (format_seconds(change.seconds)) " without writes" }
                } }
            }
            line.lead x1=(x(last.end)) x2="100%" y1=(y(&last.primary_after)) y2=(y(&last.primary_after)) {}
            text x="0" y=(label_y) { (period.from.strftime("%-d %b %Y, %H:%M UTC")) }
            text x="100%" y=(label_y) text-anchor="end" { "now" }
        }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_outage_is_not_rounded_away() {
        let month = Period::months_ago(0, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(
            [0.0, 0.2].map(|seconds| format_availability(seconds, month)),
            ["100.000 %", "99.999 %"]
        );
    }
}

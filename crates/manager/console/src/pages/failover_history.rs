//! The cluster's records: failovers with their timelines, other events, drills and backups.

use std::sync::Arc;

use axum::response::Response;
use conclave_model::{Backup, List, Switch};
use conclave_status::{ClusterStatus, DrillReport, Outage, Severity};
use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use serde::Deserialize;

use super::actions::response_or_error;
use super::availability::{self, format_seconds};
use crate::api::{ApiError, encode, total};
use crate::formatting::{capitalize, format_bytes, pluralize, render_time};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// The events of a failover are those within this time of the change of the primary.
const FAILOVER_WINDOW: SignedDuration = SignedDuration::from_secs(60);
/// A change of the primary and its outage end with the first commits of the same node.
const MAX_END_DIFFERENCE_MS: i64 = 5000;

#[derive(Deserialize)]
struct History {
    items: Vec<HistoryEvent>,
}

#[derive(Deserialize)]
struct HistoryEvent {
    at: Timestamp,
    kind: String,
    text: String,
    severity: Option<Severity>,
}

impl HistoryEvent {
    fn icon(&self) -> (StatusIcon, &'static str) {
        match self.kind.as_str() {
            "cause_started" if self.severity == Some(Severity::Warning) => (StatusIcon::Warning, "warning"),
            "node_down" | "cause_started" => (StatusIcon::Failed, "problem"),
            _ => (StatusIcon::Succeeded, "completed"),
        }
    }
}

/// Returns the write pause of a change of the primary. A failover from before the outage history has only a
/// lower bound.
pub(super) fn format_pause(switch: &Switch, outages: &[Outage]) -> String {
    let is_same_change = |outage: &&Outage| outage.primary_after == switch.node && outage.count == 1;
    let distance =
        |outage: &Outage| (outage.end.as_millisecond() - switch.at.0.as_millisecond() - switch.pause_ms).abs();
    let nearest = outages
        .iter()
        .filter(is_same_change)
        .min_by_key(|outage| distance(outage));
    match nearest.filter(|outage| distance(outage) < MAX_END_DIFFERENCE_MS) {
        Some(outage) => format_seconds(outage.seconds),
        None if switch.is_planned => format_seconds(switch.pause_ms as f64 / 1000.0),
        None => format!("at least {}", format_seconds(switch.pause_ms as f64 / 1000.0)),
    }
}

fn render_events<'e>(events: impl Iterator<Item = &'e HistoryEvent>) -> Markup {
    html! { ol.log { @for event in events {
        @let (icon, caption) = event.icon();
        li { (render_time(event.at)) (icon.with_aria_label(caption)) span { (event.text) } }
    } } }
}

/// Renders the newest events of the cluster.
pub(super) async fn render_cluster_events(visitor: &Visitor) -> Result<Markup, ApiError> {
    let history: History = visitor.console.cluster.get("/history").await?;
    Ok(html! { section #log aria-label="Cluster events" {
        @if history.items.is_empty() {
            p.dim { "No cluster events." }
        } @else {
            (render_events(history.items.iter().rev().take(200)))
        }
    } })
}

pub(super) async fn render_records(
    visitor: &Visitor,
    status: &ClusterStatus,
    record: &conclave_status::Availability,
    switches: Option<&List<Switch>>,
    shows_backups: bool,
) -> Result<Markup, ApiError> {
    let history: History = visitor.console.cluster.get("/history").await?;
    let drills: Vec<DrillReport> = visitor.console.cluster.get("/drills").await?;
    let backups = if shows_backups {
        Some(visitor.api.list::<Backup>("/backups", &[("_size", "5")]).await)
    } else {
        None
    };
    Ok(html! {
        (availability::render_availability(record))
        section #history {
            div.title {
                h2 #active { "Failover history" }
                span.dim {
                    @if let Some(switches) = switches {
                        (capitalize(&pluralize(total(switches), "primary change"))) " · "
                    }
                    a href=(visitor.page_url("/events?level=cluster")) { "All cluster events" }
                }
            }
            (availability::render_primary_chart(record, status))
            @match switches.map(|list| &list.items[..]) {
                Some([]) => p.dim { "No failovers yet." },
                Some(switches) => (render_switches(switches, &history.items, &record.outages)),
                None => (render_events(history.items.iter().rev().take(20))),
            }
        }
        div.two {
            section #drills aria-labelledby="drills-title" {
                h2 #drills-title { "Failover drills" }
                @if drills.is_empty() { p.dim { "No drills yet. Run " code { "conclave drill" } " on any node." } }
                @else { table { tbody { @for drill in drills.iter().take(5) { tr {
                    td { a href=(visitor.page_url(&format!("/cluster/drills/{}", drill.id))) { "Drill " (drill.id) } }
                    td {
                        @if drill.passed {
                            (StatusIcon::Succeeded.with_label("Passed"))
                        } @else {
                            (StatusIcon::Failed.with_label("Failed"))
                        }
                    }
                    td.dim.num { (render_time(drill.started_at)) }
                } } } } }
            }
            @if let Some(backups) = backups { section #backups aria-labelledby="backups-title" {
                h2 #backups-title { "Backups" }
                @if let Some(point) = status.recovery_point { p { "Recovery point: " (render_time(point)) } }
                @match backups.as_ref().map(|list| &list.items[..]) {
                    Err(error) => p.dim { "Failed to list the backups: " (error.message) },
                    Ok([]) => p.dim { "No backups yet. Set " code { "backup.target" } " on each node." },
                    Ok(backups) => table { tbody { @for backup in backups { tr {
                        td { (render_time(backup.created_at)) }
                        td {
                            @if backup.verified_at.is_some() {
                                (StatusIcon::Succeeded.with_label("Verified"))
                            } @else {
                                span.dim { "Not verified" }
                            }
                        }
                        td.num { (format_bytes(backup.bytes)) }
                    } } } },
                }
            } }
        }
    })
}

/// Renders the changes of the primary, newest first. Each one has the events that are closer to it than to any other.
fn render_switches(switches: &[Switch], events: &[HistoryEvent], outages: &[Outage]) -> Markup {
    let nearest = |event: &HistoryEvent| {
        let distances = switches
            .iter()
            .map(|switch| (switch.at.0.duration_since(event.at).abs(), switch.epoch));
        distances
            .min()
            .filter(|(distance, _)| *distance <= FAILOVER_WINDOW)
            .map(|(_, epoch)| epoch)
    };
    html! { ul.todo { @for switch in switches { li {
        div.title {
            span.row {
                @if switch.is_planned {
                    (StatusIcon::Succeeded.with_label("Switchover"))
                } @else {
                    (StatusIcon::Failed.with_label("Failover"))
                }
                strong { (switch.former) " → " (switch.node) }
                @if !switch.is_planned { span { (switch.former) " was unreachable or could not commit" } }
            }
            span.dim { "Write pause: " (format_pause(switch, outages)) " · " (render_time(switch.at.0)) }
        }
        details.fold {
            summary { "Timeline" }
            (render_events(events.iter().filter(|event| nearest(event) == Some(switch.epoch))))
        }
    } } } }
}

/// Sends the self-contained report of a drill.
pub(super) async fn drill_report(visitor: Arc<Visitor>) -> Response {
    let report = async {
        visitor.permissions().await?;
        visitor
            .console
            .cluster
            .fetch(&format!("/drills/{}/report.html", encode(&visitor.id)))
            .await
    };
    response_or_error(&visitor, report.await).await
}

//! The cluster's records: failovers with their timelines, other events, drills and backups.

use std::sync::Arc;

use axum::response::Response;
use conclave_auth::Permission;
use conclave_model::{Backup, List, Switch, Time};
use conclave_status::{ClusterStatus, DrillOutcome, DrillReport, Origin, Outage, PrimaryChangeRecord, Severity};
use conclave_types::format_size;
use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::actions::response_or_error;
use super::availability::{self, format_seconds};
use crate::api::{ApiError, encode, total};
use crate::components::status_line;
use crate::formatting::{capitalize, pluralize, render_time};
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// The events of a failover are those within this time of the change of the primary.
const FAILOVER_WINDOW: SignedDuration = SignedDuration::from_secs(60);
/// A change of the primary and its outage end with the first commits of the same node.
const MAX_END_DIFFERENCE_MS: i64 = 5000;
const LISTED_CHANGES: usize = 20;
const LISTED_DRILLS: usize = 5;

#[derive(Deserialize)]
struct History {
    items: Vec<HistoryEvent>,
}

#[derive(Deserialize)]
struct HistoryEvent {
    at: Timestamp,
    kind: String,
    #[serde(default)]
    subject: String,
    text: String,
    severity: Option<Severity>,
    #[serde(default)]
    planned: bool,
}

impl HistoryEvent {
    fn icon(&self) -> (StatusIcon, &'static str) {
        match self.kind.as_str() {
            "cause_started" | "drill_finished" | "restart_finished" if self.severity == Some(Severity::Warning) => {
                (StatusIcon::Warning, "warning")
            }
            "node_down" | "node_stopped" | "cause_started" | "writes_paused" | "drill_fault" if self.planned => {
                (StatusIcon::Stopped, "planned")
            }
            "node_down" | "cause_started" | "writes_paused" => (StatusIcon::Failed, "problem"),
            _ => (StatusIcon::Succeeded, "completed"),
        }
    }
}

/// Returns the events, oldest first. The history records a cause some seconds after its start.
async fn load_record<T: DeserializeOwned>(visitor: &Visitor, path: &str) -> Result<T, ApiError> {
    let cluster = &visitor.console.cluster;
    let permissions = cluster.unless_database_is_down(visitor.permissions()).await;
    match permissions {
        Some(Ok(permissions)) if permissions.allows(Permission::ClusterConfigUpdate) => {
            cluster.get_detailed(path).await
        }
        _ => cluster.get(path).await,
    }
}

async fn load_events(visitor: &Visitor) -> Result<Vec<HistoryEvent>, ApiError> {
    let mut history: History = load_record(visitor, "/history").await?;
    history.items.sort_by_key(|event| event.at);
    Ok(history.items)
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
        None if switch.pause_ms == 0 => "unknown".to_owned(),
        None if switch.is_planned => format_seconds(switch.pause_ms as f64 / 1000.0),
        None => format!("at least {}", format_seconds(switch.pause_ms as f64 / 1000.0)),
    }
}

fn render_events<'e>(events: impl Iterator<Item = &'e HistoryEvent>) -> Markup {
    html! { ol.log { @for event in events {
        @let (icon, caption) = event.icon();
        @let needs_subject = event.kind.starts_with("cause_") || !event.text.contains(&event.subject);
        li {
            (render_time(event.at)) (icon.with_aria_label(caption))
            span { @if needs_subject { (event.subject) ": " } (event.text) }
        }
    } } }
}

/// Renders the newest events of the cluster.
pub(super) async fn render_cluster_events(visitor: &Visitor) -> Result<Markup, ApiError> {
    let events = load_events(visitor).await?;
    Ok(html! { section #log aria-label="Cluster events" {
        @if events.is_empty() {
            p.dim { "No cluster events." }
        } @else {
            (render_events(events.iter().rev().take(200)))
        }
    } })
}

pub(super) async fn render_records(
    visitor: &Visitor,
    status: &ClusterStatus,
    record: &conclave_status::Availability,
    switches: Option<&List<Switch>>,
    backups: Option<Result<List<Backup>, ApiError>>,
) -> Result<Markup, ApiError> {
    let events = load_events(visitor).await?;
    let changes: Vec<PrimaryChangeRecord> = load_record(visitor, "/primary-changes").await?;
    let listed: Vec<Switch> = match switches {
        Some(switches) => switches.items.clone(),
        None => changes.iter().take(LISTED_CHANGES).map(switch_without_pause).collect(),
    };
    let drills = render_drills(visitor, status).await?;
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
            @if !listed.is_empty() { (render_switches(visitor, &listed, &changes, &events, &record.outages)) }
            @else if switches.is_some() { p.dim { "No failovers yet." } }
            @if switches.is_none() { details.fold {
                summary { "Latest cluster events" }
                (render_events(events.iter().rev().take(20)))
            } }
        }
        div.two {
            (drills)
            @if let Some(backups) = backups { section #backups aria-labelledby="backups-title" {
                h2 #backups-title { "Backups" }
                @if let Some(point) = status.recovery_point { p { "Recovery point: " (render_time(point)) } }
                @match backups.as_ref().map(|list| &list.items[..]) {
                    Err(error) => p.dim { "Failed to list the backups: " (error.message) },
                    Ok([]) => p.dim { "No backups yet. Run " code { "conclave backup configure" } "." },
                    Ok(backups) => table { tbody { @for backup in backups { tr {
                        td { (render_time(backup.created_at)) }
                        td {
                            @if backup.verified_at.is_some() {
                                (StatusIcon::Succeeded.with_label("Verified"))
                            } @else {
                                span.dim { "Not verified" }
                            }
                        }
                        td.num { (format_size(backup.bytes)) }
                    } } } },
                }
            } }
        }
    })
}

/// Stands in for a row of the database while that is unavailable.
fn switch_without_pause(change: &PrimaryChangeRecord) -> Switch {
    Switch {
        at: Time(change.at),
        former: change.former.clone(),
        node: change.node.clone(),
        is_planned: change.is_planned,
        pause_ms: 0,
        epoch: change.epoch.cast_signed(),
    }
}

fn drill_link(visitor: &Visitor, id: u64) -> Markup {
    html! { a.nowrap href=(visitor.page_url(&format!("/cluster/drills/{id}"))) { "Drill " (id) } }
}

async fn render_drills(visitor: &Visitor, status: &ClusterStatus) -> Result<Markup, ApiError> {
    let limit = if visitor.param("drills") == "all" {
        usize::MAX
    } else {
        LISTED_DRILLS
    };
    let path = format!("/drills?limit={}", limit.saturating_add(1));
    let drills: Vec<DrillReport> = visitor.console.cluster.get(&path).await?;
    let icon = |outcome| match outcome {
        DrillOutcome::Running => StatusIcon::InProgress,
        DrillOutcome::Passed => StatusIcon::Succeeded,
        DrillOutcome::Interrupted => StatusIcon::Warning,
        DrillOutcome::Failed => StatusIcon::Failed,
    };
    Ok(html! { section #drills aria-labelledby="drills-title" {
        div.title {
            h2 #drills-title { "Failover drills" }
            @if drills.len() > limit { a.dim href={ (visitor.with_param("drills", "all")) "#drills" } { "View all" } }
        }
        @if drills.is_empty() { p.dim { "No drills yet. Run " code { "conclave drill" } " on any node." } }
        @else { table { tbody { @for drill in drills.iter().take(limit) { tr {
            td { (drill_link(visitor, drill.id)) }
            td { (icon(drill.outcome).with_label(drill.outcome.label())) }
            td.dim.wideonly { (drill.operator.as_ref().unwrap_or(&drill.started_by)) }
            td.dim.num { (render_time(drill.started_at)) }
        } } } } }
        @if !status.last_drills.is_empty() { details.fold {
            summary { "Last result of each kind" }
            table { tbody { @for result in &status.last_drills { tr {
                @let outcome = if result.passed { DrillOutcome::Passed } else { DrillOutcome::Failed };
                td.nowrap { (result.kind) }
                td { (icon(outcome).with_label(outcome.label())) }
                td.wideonly { (drill_link(visitor, result.drill)) }
                td.dim.num { (render_time(result.at)) }
            } } } }
        } }
    } })
}

/// Announces a running drill, so that an operator does not take its fault for an incident.
pub(super) async fn render_running_drill(visitor: &Visitor) -> Result<Markup, ApiError> {
    let newest: Vec<DrillReport> = visitor.console.cluster.get("/drills?limit=1").await?;
    let Some(drill) = newest.first().filter(|drill| drill.outcome == DrillOutcome::Running) else {
        return Ok(html! {});
    };
    let details = html! {
        "Started by " (drill.operator.as_ref().unwrap_or(&drill.started_by)) ". "
        @if let Some(step) = drill.steps.last().filter(|step| step.pause_seconds.is_none()) { (step.description) }
    };
    let headline = html! { (drill_link(visitor, drill.id)) " is running." };
    Ok(status_line(StatusIcon::InProgress, headline, details))
}

/// Renders the kind of a change and its reason. Only a failover that no drill has caused looks like an incident.
fn render_reason(visitor: &Visitor, switch: &Switch, record: Option<&PrimaryChangeRecord>) -> Markup {
    let drill = record.and_then(|record| record.drill);
    let trigger = record.and_then(|record| record.trigger);
    let origin = record.and_then(|record| record.origin.as_ref());
    let request = origin.filter(|_| drill.is_none()).and_then(Origin::describe);
    let is_failover = !switch.is_planned || trigger.is_some();
    let is_incident = is_failover && drill.is_none();
    let icon = if is_incident {
        StatusIcon::Failed
    } else {
        StatusIcon::Succeeded
    };
    html! {
        (icon.with_label(if is_failover { "Failover" } else { "Switchover" }))
        strong { (switch.former) " → " (switch.node) }
        @if let Some(id) = drill { span.tag { (drill_link(visitor, id)) } }
        @if let Some(trigger) = trigger { span { (trigger.describe(&switch.former)) } }
        @else if is_failover { span.dim { "The trigger was not recorded" } }
        @else if let Some(request) = request { span { (capitalize(&request)) } }
    }
}

/// Renders the changes of the primary, newest first. Each one has the events that are closer to it than to any other.
fn render_switches(
    visitor: &Visitor,
    switches: &[Switch],
    changes: &[PrimaryChangeRecord],
    events: &[HistoryEvent],
    outages: &[Outage],
) -> Markup {
    let nearest = |event: &HistoryEvent| {
        let distances = switches
            .iter()
            .map(|switch| (switch.at.0.duration_since(event.at).abs(), switch.epoch));
        distances
            .min()
            .filter(|(distance, _)| *distance <= FAILOVER_WINDOW)
            .map(|(_, epoch)| epoch)
    };
    // A restored database can contain another cluster's changes with the same epochs.
    let record_of = |switch: &Switch| {
        let is_simultaneous = |change: &&PrimaryChangeRecord| change.at.duration_since(switch.at.0).as_secs() == 0;
        let mut candidates = changes.iter().filter(is_simultaneous);
        candidates.find(|change| change.epoch.cast_signed() == switch.epoch)
    };
    html! { ul.todo { @for switch in switches { li data-key=(switch.at.0) {
        div.title {
            span.row { (render_reason(visitor, switch, record_of(switch))) }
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
        // The status API serves the same report without a login, so an outage need not hide it.
        let permissions = visitor
            .console
            .cluster
            .unless_database_is_down(visitor.permissions())
            .await;
        permissions.transpose()?;
        visitor
            .console
            .cluster
            .fetch(&format!("/drills/{}/report.html", encode(&visitor.id)))
            .await
    };
    response_or_error(&visitor, report.await).await
}

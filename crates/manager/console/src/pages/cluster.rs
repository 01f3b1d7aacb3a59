//! The cluster page: health, failure tolerance, nodes, and the history of failovers, drills and backups.

use std::sync::Arc;

use conclave_auth::Permission;
use conclave_model::{Backup, List, Maintenance, MaintenanceStatus, RestartStatus, RollingRestart, Switch};
use conclave_runtime::clock;
use conclave_status::details::Optional;
use conclave_status::{
    Cause, CauseCode, ClusterStatus, ComponentHealth, Health, NodeReport, NodeStatus, Origin, RootCause,
};
use conclave_types::format_size;
use maud::{Markup, html};

use super::cluster_actions::ClusterActions;
use super::{availability, charts, cluster_actions, failover_history};
use crate::api::ApiError;
use crate::components::{render_with_code, status_line};
use crate::formatting::{capitalize, format_duration, pluralize, render_time, truncate};
use crate::layout::{Page, Tab};
use crate::permissions::Permissions;
use crate::runbook;
use crate::status_icons::{StatusIcon, node_status};
use crate::visitor::Visitor;

/// The components of a node and their labels, in order of importance.
const COMPONENTS: [(&str, &str); 13] = [
    ("postgres", "PostgreSQL"),
    ("raft", "Raft"),
    ("files", "Files"),
    ("executor", "Executions"),
    ("broker", "Broker"),
    ("store", "Database"),
    ("metrics", "Metrics"),
    ("disk", "Disk"),
    ("links", "Network"),
    ("archive", "Backups"),
    ("second_archive", "Second backup target"),
    ("secrets", "Secrets"),
    ("certificate", "Certificate"),
];

pub(super) fn is_drained(node: &NodeStatus) -> bool {
    let executor = node.report.as_ref().and_then(NodeReport::executor);
    executor.is_some_and(|executor| executor.drained)
}

/// The parts of the page that need the database. The page must work without them, and then offers no actions.
#[derive(Default)]
struct DatabaseParts<'a> {
    permissions: Option<&'a Permissions>,
    switches: Option<List<Switch>>,
    maintenance: Option<Maintenance>,
    restart: Option<RollingRestart>,
    backups: Option<Result<List<Backup>, ApiError>>,
    charts: Markup,
}

async fn load_database_parts(visitor: &Visitor) -> DatabaseParts<'_> {
    let api = &visitor.api;
    let (permissions, switches, maintenance, restart, charts) = tokio::join!(
        visitor.permissions(),
        api.list::<Switch>("/cluster/switches", &[("_sort", "-at"), ("_size", "20")]),
        api.get::<Maintenance>("/maintenance", &[]),
        api.get::<RollingRestart>("/cluster/restart", &[]),
        charts::render_for_managers(visitor)
    );
    let permissions = permissions.ok();
    let mut backups = None;
    if permissions.is_some_and(|permissions| permissions.allows(Permission::SnapshotList)) {
        backups = Some(api.list::<Backup>("/backups", &[("_size", "5")]).await);
    }
    DatabaseParts {
        permissions,
        switches: switches.ok(),
        maintenance: maintenance.ok(),
        restart: restart.ok(),
        backups,
        charts,
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let statuses = &visitor.console.cluster;
    let loading = statuses.unless_database_is_down(load_database_parts(&visitor));
    let (record, parts) = tokio::join!(availability::load(&visitor), loading);
    visitor.check_session()?;
    let record = record?;
    let DatabaseParts {
        permissions,
        switches,
        maintenance,
        restart,
        backups,
        charts,
    } = parts.unwrap_or_default();
    let may = |permission| permissions.is_some_and(|permissions| permissions.allows(permission));
    // The status is read last, so that it includes an outage that began while the page was loading.
    let status = match may(Permission::ClusterConfigUpdate) {
        true => Arc::new(statuses.get_detailed("/status").await?),
        false => statuses.status().await?,
    };
    let maintenance = maintenance.filter(|maintenance| maintenance.status != MaintenanceStatus::Deactivated);
    let is_restarting = restart
        .as_ref()
        .is_some_and(|restart| restart.status == RestartStatus::Running);
    let last_switchover = switches
        .iter()
        .flat_map(|list| &list.items)
        .find(|switch| switch.is_planned);
    let last_pause = last_switchover.map(|switch| failover_history::format_pause(switch, &record.outages));
    let mut actions = ClusterActions::default();
    if permissions.is_some() {
        let state = cluster_actions::PageState {
            status: &status,
            is_in_maintenance: maintenance.is_some(),
            last_pause: last_pause.as_deref(),
        };
        actions = statuses
            .unless_database_is_down(state.check_actions(&visitor))
            .await
            .unwrap_or_default();
    }
    let records = failover_history::render_records(&visitor, &status, &record, switches.as_ref(), backups).await?;
    let running_drill = failover_history::render_running_drill(&visitor).await?;
    let main = html! {
        div.head data-without-database[permissions.is_none()] {
            div {
                h1 { "Cluster" }
                (render_status(&status))
                (running_drill)
                @if let Some(virtual_ip) = &status.virtual_ip { p #virtual-ip .dim {
                    "Virtual IP " (virtual_ip.address.to_string())
                    @if let Some(name) = &virtual_ip.name { " (" (name) ")" }
                    " is held by " (virtual_ip.holder.as_deref().unwrap_or("none of the responding nodes")) "."
                } }
                @if let Some(maintenance) = &maintenance { (render_maintenance(maintenance)) }
                @if let Some(restart) = &restart { (render_restart(restart)) }
                @if let Some(upgrade) = status.upgrade.as_ref().filter(|upgrade| upgrade.is_pending()) {
                    p #upgrade .dim { (capitalize(&upgrade.describe())) "." }
                }
            }
            div.row {
                @if may(Permission::ClusterNodeValidate) {
                    a.button href=(visitor.page_url("/cluster/invite")) { "Add node" }
                }
                (actions.of(""))
            }
        }
        div.stack {
            (render_causes(&status))
            ul.nodes { @for node in &status.nodes {
                @let is_active = status.leader.as_ref().is_some_and(|leader| leader.id == node.id);
                (render_node_card(&status, node, is_active, &actions.of(&node.name)))
            } }
            (records)
            (super::disk_space::render(&status))
            (charts)
        }
    };
    Ok(Page::new("Cluster", Tab::Cluster, main).with_activity(!status.causes.is_empty() || is_restarting))
}

fn down_nodes(status: &ClusterStatus) -> Vec<&str> {
    let down = status
        .nodes
        .iter()
        .filter(|node| node.report.is_none() && !node.is_starting);
    down.map(|node| node.name.as_str()).collect()
}

/// Renders the cluster's status, and how many node failures it tolerates.
pub(crate) fn render_status(status: &ClusterStatus) -> Markup {
    let down = down_nodes(status);
    let is_stopped = |name: &&str| status.stopped_nodes.contains_key(*name);
    let (stopped, failed): (Vec<&str>, Vec<&str>) = down.iter().copied().partition(is_stopped);
    let mut running = status.nodes.iter().filter(|node| node.report.is_some()).peekable();
    let takes_no_work = running.peek().is_some() && running.all(is_drained);
    let (icon, headline) = match status.status {
        Health::Healthy if takes_no_work => (StatusIcon::Warning, "Drained"),
        Health::Healthy => (StatusIcon::Active, "Healthy"),
        Health::Degraded if failed.is_empty() => (StatusIcon::Warning, "Degraded"),
        Health::Degraded => (StatusIcon::Failed, "Degraded"),
        Health::Unavailable => (StatusIcon::Failed, "Unavailable"),
    };
    let tolerance = match status.failure_tolerance {
        _ if status.minority => format!(
            "No quorum: {} of {} nodes respond.",
            status.nodes.len() - down.len(),
            status.nodes.len()
        ),
        _ if status.status == Health::Unavailable => "Writes are failing.".to_owned(),
        _ if takes_no_work => "Every running node is drained, so no execution starts until you undrain one.".to_owned(),
        _ if status.nodes.len() == 1 => "Single node: failover is not available.".to_owned(),
        0 => "Another node failure will stop writes.".to_owned(),
        spare => format!("Tolerates {}.", pluralize(spare, "node failure")),
    };
    let root_cause = status.root_causes().first().map(|root| root.cause);
    let absent: Vec<String> = [(failed, "down"), (stopped, "stopped as planned")]
        .into_iter()
        .filter(|(names, _)| !names.is_empty())
        .map(|(names, state)| {
            let verb = if names.len() == 1 { "is" } else { "are" };
            format!("{} {verb} {state}", names.join(", "))
        })
        .collect();
    status_line(
        icon,
        html! {
            (headline)
            @if !down.is_empty() { ": " (absent.join(", and ")) }
            @else if let Some(cause) = root_cause {
                ": " (cause.what) ", " (truncate(&short_cause(&cause.why).replace('`', ""), 80))
            }
            "."
            @if status.drill.is_some() { " A drill is running." }
        },
        tolerance,
    )
}

/// Returns the first message of a chain of errors.
fn short_cause(cause: &str) -> &str {
    let is_outside_code = |(index, _): &(usize, &str)| cause[..*index].matches('`').count().is_multiple_of(2);
    let end = cause.match_indices(": ").find(is_outside_code);
    end.map_or(cause, |(index, _)| &cause[..index])
}

/// Renders each root cause with its remedy, and folds its consequences under it.
pub(crate) fn render_causes(status: &ClusterStatus) -> Markup {
    html! { @if !status.causes.is_empty() { section #causes aria-labelledby="recommended" {
        h2 #recommended { "Recommended actions" }
        ul.todo { @for root in status.root_causes() { (render_root_cause(status, &root)) } }
    } } }
}

fn render_root_cause(status: &ClusterStatus, root: &RootCause<'_>) -> Markup {
    let cause = root.cause;
    let down = down_nodes(status);
    let stop = status.stopped_nodes.get(&cause.what).and_then(Origin::describe);
    let title = match cause.code {
        CauseCode::NoQuorum if !down.is_empty() => {
            format!("No quorum: {} cannot reach {}", status.answered_by, down.join(", "))
        }
        _ if stop.is_some() => format!("{} was stopped ({})", cause.what, stop.as_deref().unwrap_or_default()),
        _ if down.contains(&cause.what.as_str()) => format!("{} is down", cause.what),
        _ => format!("{}: {}", cause.what, short_cause(&cause.why)),
    };
    let is_starting = status.node(&cause.what).is_some_and(|node| node.is_starting);
    let remedy = if is_starting {
        CauseCode::NodeStarting.remedy()
    } else if stop.is_some() {
        "Wait for its restart, or run `systemctl start conclave` on it when the maintenance has ended."
    } else {
        &cause.remedy
    };
    html! { li data-key={(cause.code.as_str()) " " (cause.what)} {
        h3 { (render_with_code(&title)) }
        p { (render_with_code(remedy)) }
        @if !title.ends_with(&cause.why) {
            details.fold { summary { "Details" } p { (render_with_code(&cause.why)) } }
        }
        @if !root.consequences.is_empty() { details.fold.consequences {
            summary { (pluralize(root.consequences.len(), "related problem")) }
            ul { @for other in &root.consequences { li {
                strong { (other.what) } ": " (render_with_code(&other.why)) " · " (runbook_link(other))
            } } }
        } }
        p.dim.small {
            (runbook_link(cause))
            @if let Some(since) = cause.since { " · Since " (render_time(since)) }
        }
    } }
}

fn runbook_link(cause: &Cause) -> Markup {
    html! { a href=(runbook::url(cause.code)) { "Runbook: " (cause.code.as_str()) } }
}

fn render_maintenance(maintenance: &Maintenance) -> Markup {
    let remaining = maintenance.remaining_executions.as_ref().map_or(0, Vec::len);
    match maintenance.status {
        MaintenanceStatus::Activated => status_line(
            StatusIcon::Warning,
            "Maintenance mode is active.",
            format!("Requested by {}.", maintenance.requested_by),
        ),
        _ => status_line(
            StatusIcon::Waiting,
            "Entering maintenance mode.",
            format!("Waiting for {}.", pluralize(remaining, "execution")),
        ),
    }
}

fn render_restart(restart: &RollingRestart) -> Markup {
    let (icon, caption) = match restart.status {
        RestartStatus::Running => (StatusIcon::InProgress, "Rolling restart in progress:"),
        RestartStatus::Finished => (StatusIcon::Succeeded, "Rolling restart finished:"),
        RestartStatus::Failed => (StatusIcon::Failed, "Rolling restart failed:"),
    };
    let is_recent = clock::now().duration_since(restart.updated_at).as_hours() < 1;
    html! {
        @if is_recent {
            (status_line(icon, caption, html! { (restart.message) " (" (render_time(restart.updated_at)) ")" }))
        }
    }
}

fn render_node_card(status: &ClusterStatus, node: &NodeStatus, is_active: bool, buttons: &Markup) -> Markup {
    let (icon, caption) = node_status(status, node);
    let is_stopped = node.report.is_none() && status.stopped_nodes.contains_key(&node.name);
    let now = clock::now();
    let is_down = node.report.is_none() && !node.is_starting;
    let last_seen = status.last_seen(&node.name);
    // A leader recorded this time, so it is also known after every observer has restarted.
    let marked_down_at = node.causes.iter().find_map(|cause| cause.since).filter(|_| !node.alive);
    let down_since = last_seen.or(marked_down_at);
    let holder = status
        .virtual_ip
        .as_ref()
        .and_then(|virtual_ip| virtual_ip.holder.as_ref());
    html! {
        li.area data-key=(node.name) {
            div {
                div.title {
                    h2 { span.state { (icon.with_aria_label(caption)) (node.name) } }
                    @if node.is_starting { span.tag { "Starting" } }
                    @else if is_stopped { span.tag { "Stopped" } }
                    @else if is_down {
                        span.ill { "Down" @if let Some(since) = down_since { " for " (format_duration(since, now)) } }
                    }
                    @else if is_active { span.tag.on { "Active" } }
                    @else if is_drained(node) { span.tag { "Drained" } }
                }
                p.dim {
                    (node.address)
                    @if holder == Some(&node.name) { " · " span.tag { "Virtual IP" } }
                    @if is_down { @match (last_seen, marked_down_at) {
                        (Some(time), _) => { " · Last seen " (render_time(time)) },
                        (None, Some(time)) => { " · Marked as down " (render_time(time)) },
                        (None, None) => { " · Not seen since " (status.answered_by) " started" },
                    } }
                    @if let Some(started) = node.report.as_ref().and_then(|report| report.started_at) {
                        " · Uptime: " (format_duration(started, now))
                    }
                    @if status.answered_by == node.name { " · Current connection" }
                }
            }
            @if let Some(report) = &node.report {
                dl.pairs { @for (name, caption) in COMPONENTS {
                    @if let Some((_, health)) = report.parts.health().find(|(other, _)| *other == name) {
                        dt { (caption) } dd { (render_component(status, report, name, health)) }
                    }
                } }
                p.dim.small { "Version " (report.version) }
            } @else if node.is_starting {
                p { "The manager is starting, and rejoins automatically." }
                div {}
            } @else if is_stopped {
                p { "The manager was stopped cleanly, and rejoins when it starts again." }
                div {}
            } @else {
                p {
                    "The node does not respond. If its disk is intact, it rejoins when it restarts. "
                    "Otherwise, remove it and add a new node."
                }
                div {}
            }
            div.row { (buttons) }
        }
    }
}

/// Renders a component's status: the cause if it is unhealthy, and otherwise its most important details.
fn render_component(status: &ClusterStatus, report: &NodeReport, name: &str, component: &ComponentHealth) -> Markup {
    let summary = match name {
        "executor" if component.code != Some(CauseCode::TaskStalled) => report
            .executor()
            .map(|work| format!("{} running, {}", work.running, pluralize(work.operations, "operation"))),
        _ if !component.healthy => None,
        "postgres" => report.postgres().map(|details| {
            let role = capitalize(details.role_name());
            match status.lag_of(&report.name) {
                Some(lag) => format!(
                    "{role}, lag {} ({:.1} s)",
                    format_size(lag.bytes.max(0).unsigned_abs()),
                    lag.seconds
                ),
                None => role,
            }
        }),
        "raft" => report
            .raft()
            .map(|raft| format!("{}, term {}", capitalize(raft.role.as_str()), raft.term)),
        "archive" => report.archive().is_none().then(|| "Not configured".to_owned()),
        "broker" if matches!(report.broker(), Some(Optional::Disabled { .. })) => Some("Turned off".to_owned()),
        "metrics" if matches!(report.metrics(), Some(Optional::Disabled { .. })) => Some("Turned off".to_owned()),
        "disk" => report
            .disk()
            .map(|disk| format!("{} free", format_size(disk.free_bytes))),
        "certificate" => report
            .certificate()
            .map(|certificate| format!("Expires {}", certificate.until.strftime("%F"))),
        _ => None,
    };
    match summary {
        Some(summary) => html! { (summary) },
        None if component.healthy => html! { "OK" },
        None => {
            html! { span.retry { (render_with_code(short_cause(component.cause.as_deref().unwrap_or_default()))) } }
        }
    }
}

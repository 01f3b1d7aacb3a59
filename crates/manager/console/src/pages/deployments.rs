//! The list of deployments, with filters, sorting and selection.

use std::collections::BTreeMap;
use std::sync::Arc;

use conclave_auth::Permission;
use conclave_model::{DeploymentHealth, HealthReport, HealthStatus, InstanceCounts};
use maud::{Markup, html};

use super::bulk::SELECTION_PREFIX;
use super::lists::{ListPage, fetch_page};
use crate::api::{ApiError, encode};
use crate::components::status_line;
use crate::formatting::{capitalize, format_number, pluralize, render_time, truncate};
use crate::layout::{Page, Tab};
use crate::status_icons::{StatusIcon, execution_status, health_status};
use crate::visitor::Visitor;

/// The URL parameters that filter the list, with their captions.
const FILTERS: [(&str, &str); 4] = [
    ("status", "Status"),
    ("label", "Label"),
    ("site_name", "Site"),
    ("blueprint_id", "Blueprint"),
];
const COLUMNS: [(&str, &str); 6] = [
    ("display_name", "Name"),
    ("status", "Status"),
    ("instances", "Instances"),
    ("execution", "Last execution"),
    ("site_name", "Site"),
    ("blueprint_id", "Blueprint"),
];

const LABELS_COLUMN: (&str, &str) = ("labels", "Labels");

/// Returns the columns that the URL hides.
fn hidden_columns(visitor: &Visitor) -> impl Iterator<Item = &str> {
    visitor.param("hide").split(',').filter(|field| !field.is_empty())
}

fn is_shown(visitor: &Visitor, field: &str) -> bool {
    field == COLUMNS[0].0 || hidden_columns(visitor).all(|hidden| hidden != field)
}

/// Renders a menu whose links show or hide each column, except the name.
fn render_column_menu(visitor: &Visitor) -> Markup {
    html! { details.drop.end.wideonly name="menu" {
        summary.dim { "Columns" }
        div.menu.end { @for (field, caption) in COLUMNS[1..].iter().chain([&LABELS_COLUMN]) {
            @let is_checked = is_shown(visitor, field);
            @let other_hidden = hidden_columns(visitor).filter(|hidden| hidden != field);
            @let toggled = Vec::from_iter(other_hidden.chain(is_checked.then_some(*field)));
            a href=(visitor.with_param("hide", &toggled.join(","))) {
                @if is_checked { "Hide " } @else { "Show " }
                (caption.to_lowercase())
            }
        } }
    } }
}

/// Renders a column header whose link sorts by the column, or reverses the order if `sort` already names it.
fn render_column_header(visitor: &Visitor, field: &str, caption: &str, sort: &str) -> Markup {
    let is_sorted = sort.trim_start_matches('-') == field;
    let is_ascending = sort == field;
    let (direction, arrow) = if is_ascending {
        ("ascending", " ↑")
    } else {
        ("descending", " ↓")
    };
    let next_sort = if is_ascending {
        format!("-{field}")
    } else {
        field.to_owned()
    };
    html! {
        th.wideonly[!["display_name", "status"].contains(&field)] aria-sort=[is_sorted.then_some(direction)] {
            a href=(visitor.with_param("sort", &next_sort)) { (caption) @if is_sorted { (arrow) } }
        }
    }
}

/// Returns the API parameters for the filters in the URL. A search term matches IDs and names.
pub(super) fn list_query(visitor: &Visitor) -> Vec<(&str, &str)> {
    let filters = FILTERS.iter().map(|(name, _)| (*name, visitor.param(name)));
    filters
        .chain([
            ("_search_name", visitor.param("search")),
            ("_sort", visitor.param("sort")),
            ("_count", "false"),
        ])
        .collect()
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let report: HealthReport = fetch_page(&visitor, "/deployment-health", &list_query(&visitor)).await?;
    let has_counts = !report.counts.is_empty() || report.page.items.is_empty();
    let list = if has_counts {
        ListPage::new("/deployments", report.page)
    } else {
        ListPage::uncounted("/deployments", report.page)
    };
    let permissions = visitor.permissions().await?;
    let is_filtered = FILTERS
        .iter()
        .chain(&[("search", "")])
        .any(|(name, _)| !visitor.param(name).is_empty());
    let may_run = permissions.allows(Permission::ExecutionGroupCreate);
    let sort = Some(visitor.param("sort"))
        .filter(|sort| !sort.is_empty())
        .unwrap_or("status");
    let details = list.describe_total("deployment") + if is_filtered { " found." } else { "." };
    let main = html! {
        div.head {
            div {
                h1 { "Deployments" }
                @if has_counts { (render_summary(&report.counts, &details)) } @else { p.dim { (details) } }
            }
            @if permissions.allows(Permission::DeploymentCreate) {
                a.button href=(visitor.page_url("/blueprints")) { "Create deployment" }
            }
        }
        (render_filters(&visitor, &report.counts, is_filtered))
        @if list.items.is_empty() {
            (list.empty_state(&visitor, &html! {
                h2 { "No deployments yet" }
                p.dim { "Create a deployment from a blueprint." }
            }))
        } @else {
            form #selection method="get" action=(visitor.page_url("/bulk")) {
                @if may_run { div.pick {
                    h2 #selected data-own { "0 selected" }
                    button { "Run workflow on selection" }
                    a href={(visitor.page_url("/bulk")) (visitor.with_param("all", "true"))} {
                        "Select all" @if has_counts { " " (format_number(list.total)) }
                    }
                    button.quiet type="button" data-clear-selection { "Clear" }
                } }
                div.scroll { table {
                    thead { tr {
                        @if may_run { th.tickcol { span.sr { "Selection" } } }
                        @for (field, caption) in COLUMNS.into_iter().filter(|(field, _)| is_shown(&visitor, field)) {
                            (render_column_header(&visitor, field, caption, sort))
                        }
                        @if is_shown(&visitor, LABELS_COLUMN.0) { th.wideonly { (LABELS_COLUMN.1) } }
                    } }
                    tbody { @for health in &list.items { (render_row(&visitor, health, may_run)) } }
                } }
            }
            (list.pagination(&visitor))
        }
    };
    Ok(Page::new("Deployments", Tab::Deployments, main))
}

/// Renders how many deployments need attention.
pub(super) fn render_summary(counts: &BTreeMap<HealthStatus, usize>, details: &str) -> Markup {
    let mut urgent = counts.iter().filter(|(status, _)| status.needs_attention()).peekable();
    let icon = urgent
        .peek()
        .map_or(StatusIcon::Active, |(status, _)| health_status(**status).0);
    let count = urgent.map(|(_, count)| count).sum();
    status_line(
        icon,
        format!(
            "{} {} attention.",
            capitalize(&pluralize(count, "deployment")),
            if count == 1 { "needs" } else { "need" }
        ),
        details,
    )
}

fn render_filters(visitor: &Visitor, counts: &BTreeMap<HealthStatus, usize>, is_filtered: bool) -> Markup {
    let statuses = HealthStatus::ALL
        .iter()
        .filter(|status| counts.is_empty() || counts.contains_key(*status));
    html! {
        form.find method="get" {
            input type="search" name="search" value=(visitor.param("search")) placeholder="Search by name or ID"
                aria-label="Search by name or ID" aria-keyshortcuts="/";
            @for name in ["sort", "hide"] { input type="hidden" name=(name) value=(visitor.param(name)); }
            details.drop name="menu" {
                summary.button { "Filter" }
                div.menu.form.filters {
                    label.field { "Status" select name="status" {
                        option value="" { "Any" }
                        @for status in statuses {
                            option value=(status) selected[status.as_str() == visitor.param("status")] {
                                (health_status(*status).1)
                                @if let Some(count) = counts.get(status) { " (" (count) ")" }
                            }
                        }
                    } }
                    @for (name, caption) in &FILTERS[1..] {
                        label.field {
                            (caption)
                            input name=(name) value=(visitor.param(name))
                                placeholder=[(*name == "label").then_some("key or key=value")];
                        }
                    }
                }
            }
            button { "Search" }
            @for (name, caption) in FILTERS {
                @if !visitor.param(name).is_empty() {
                    a.button.chip href=(visitor.with_param(name, "")) {
                        (caption) ": "
                        strong { (truncate(visitor.param(name), 24)) }
                        span role="img" aria-label="remove" { "×" }
                    }
                }
            }
            @if is_filtered { a href=(visitor.page_url("/deployments")) { "Clear filters" } }
            (render_column_menu(visitor))
        }
    }
}

fn render_row(visitor: &Visitor, health: &DeploymentHealth, is_selectable: bool) -> Markup {
    let (icon, caption) = health_status(health.status);
    let deployment = &health.deployment;
    html! { tr id={"row-" (encode(&deployment.tenant_name)) "/" (encode(&deployment.id))} {
        @if is_selectable {
            td.tickcol {
                input type="checkbox" name={(SELECTION_PREFIX) (deployment.id)}
                    aria-label={"Select " (deployment.display_name)};
            }
        }
        td.name { a href=(visitor.resource_url("deployments", &deployment.id)) { (deployment.display_name) } }
        @if is_shown(visitor, "status") {
            td.why {
                span.state {
                    (icon.decorative())
                    span {
                        (caption)
                        @if !health.reason.is_empty() { span.dim.wideonly { ": " (truncate(&health.reason, 90)) } }
                    }
                }
            }
        }
        @if is_shown(visitor, "instances") { td.wideonly { (render_instances(health)) } }
        @if is_shown(visitor, "execution") { td.wideonly { @if let Some(execution) = &deployment.execution {
            @let (icon, caption) = execution_status(execution);
            (icon.with_aria_label(caption)) " "
            a.plain href=(visitor.resource_url("executions", &execution.id.to_string())) {
                (truncate(&execution.workflow_id.replace("_deployment_environment", ""), 18))
            }
            " "
            span.dim { (render_time(execution.created_at.0)) }
        } } }
        @if is_shown(visitor, "site_name") { td.wideonly { (deployment.site_name.as_deref().unwrap_or_default()) } }
        @if is_shown(visitor, "blueprint_id") { td.wideonly.dim.nowrap { (deployment.blueprint_id) } }
        @if is_shown(visitor, "labels") { td.wideonly { (render_labels(visitor, &deployment.labels)) } }
    } }
}

/// Renders labels as links that filter the list. Those that the manager maintains are omitted.
pub(super) fn render_labels(visitor: &Visitor, labels: &[conclave_model::Label]) -> Markup {
    html! { @for label in labels.iter().filter(|label| !label.key.starts_with("csys-")) {
        @let text = format!("{}={}", label.key, label.value);
        a.tag.plain href={(visitor.page_url("/deployments")) "?label=" (encode(&text))} { (truncate(&text, 32)) } " "
    } }
}

/// Renders a bar of the instances by state, and how many of them are started.
fn render_instances(health: &DeploymentHealth) -> Markup {
    let InstanceCounts {
        total,
        started,
        absent,
        stopped,
        interrupted,
        unavailable,
        drifted,
        not_rolled_back,
        ..
    } = health.deployment.instances;
    let running = started - stopped - interrupted;
    let unavailable = unavailable.max(health.deployment.nonresponsive_hosts.len());
    let unavailable = unavailable.max(not_rolled_back).min(running);
    let parts = [
        ("bad", unavailable + interrupted),
        (
            match health.status {
                HealthStatus::Failed => "bad",
                HealthStatus::Retrying => "late",
                _ => "busy",
            },
            total - started - absent,
        ),
        ("late", drifted.min(running - unavailable)),
        ("good", (running - unavailable).saturating_sub(drifted)),
    ];
    let percent = |count: usize| format!("{:.1}%", count as f64 * 100.0 / total.max(1) as f64);
    html! { span.instances {
        svg.meter aria-hidden="true" {
            rect.bg width="100%" height="6" {}
            @for (at, (class, count)) in parts.iter().enumerate().filter(|(_, part)| part.1 > 0) {
                rect class=(class) x=(percent(parts[..at].iter().map(|part| part.1).sum())) width=(percent(*count))
                    height="6" {}
            }
        }
        @if running < total { (format_number(running)) " of " } (format_number(total))
    } }
}

/// Renders deployments as a compact list of links.
pub(super) fn render_links(visitor: &Visitor, deployments: &[DeploymentHealth]) -> Markup {
    html! { ul.many { @for health in deployments {
        @let (icon, caption) = health_status(health.status);
        li data-key=(health.deployment.id) {
            a href=(visitor.resource_url("deployments", &health.deployment.id)) {
                (icon.with_aria_label(caption)) (health.deployment.display_name)
            }
        }
    } } }
}

//! The overview page: problems that need attention, and recent activity.

use std::sync::Arc;

use conclave_model::{DeploymentHealth, Execution, ExecutionStatus, HealthReport, Time};
use conclave_runtime::clock;
use conclave_status::{ClusterStatus, Health};
use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};

use super::resume::{resume_button, resume_offer};
use super::{cluster, deployments, executions, failover_history, get_started};
use crate::api::{ApiError, encode, total};
use crate::formatting::{ago, capitalize, format_number};
use crate::layout::{Page, Tab};
use crate::status_icons::{StatusIcon, health_status};
use crate::visitor::Visitor;

/// Maximum number of deployments to list. Any others are only counted.
const MAX_DEPLOYMENTS: &str = "300";
/// Maximum number of deployments whose problem is shown in detail.
const MAX_PROBLEMS_SHOWN: usize = 10;
/// Maximum number of executions to load for the 24-hour chart.
const MAX_CHART_EXECUTIONS: &str = "5000";
const HOURS: usize = 24;

#[derive(serde::Deserialize)]
struct Outcome {
    status: ExecutionStatus,
    created_at: Time,
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let statuses = &visitor.console.cluster;
    let page = statuses
        .unless_database_is_down(complete_page(Arc::clone(&visitor)))
        .await;
    let status = statuses.status().await?;
    match page {
        Some(Err(error)) if error.status.is_server_error() && status.status == Health::Unavailable => {}
        Some(page) => return page,
        None => {}
    }
    let main = html! {
        div.head data-without-database {
            div { h1 { "Overview" } (cluster::render_status(&status)) }
            a.button href=(visitor.page_url("/cluster")) { "View cluster" }
        }
        div.stack {
            (cluster::render_causes(&status))
            p.dim { "Deployments and executions appear again when the database is available." }
        }
    };
    Ok(Page::new("Overview", Tab::Overview, main).with_activity(true))
}

async fn complete_page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let now = clock::now();
    let since = format!("created_at,{},", now - SignedDuration::from_hours(24));
    let running = [
        executions::RUNNING,
        &[("status", "queued"), ("_size", "20"), ("_sort", "-created_at")],
    ]
    .concat();
    let ended = [
        ("_size", MAX_CHART_EXECUTIONS),
        ("_sort", "-created_at"),
        ("_count", "false"),
        ("_range", since.as_str()),
        ("_include", "status,created_at"),
    ];
    let (report, running, ended, cluster) = tokio::join!(
        visitor
            .api
            .get::<HealthReport>("/deployment-health", &[("_size", MAX_DEPLOYMENTS)]),
        visitor.api.list::<Execution>("/executions", &running),
        visitor.api.list::<Outcome>("/executions", &ended),
        visitor.console.cluster.status(),
    );
    let report = report?;
    let running = running?.items;
    let ended = ended?.items;
    let cluster = cluster?;
    let all = &report.page.items;
    let is_healthy = cluster.status == Health::Healthy;
    if all.is_empty() && is_healthy {
        return get_started::page(&visitor).await;
    }
    let others = report.counts.iter().filter(|(status, _)| !status.needs_attention());
    let others: Vec<_> = others
        .map(|(status, count)| format!("{} {}", format_number(*count), health_status(*status).1.to_lowercase()))
        .collect();
    let problems: Vec<_> = all
        .iter()
        .filter(|health| health.status.needs_attention())
        .take(MAX_PROBLEMS_SHOWN)
        .collect();
    let rendered_problems = problems.iter().enumerate().map(|(at, health)| {
        let is_first_resumable = problems[..at].iter().all(|earlier| !earlier.can_resume);
        render_problem(&visitor, health, is_first_resumable, now)
    });
    let rendered_problems = futures::future::join_all(Vec::from_iter(rendered_problems)).await;
    let running_drill = failover_history::render_running_drill(&visitor).await?;
    let main = html! {
        div.head { div {
            h1 { "Overview" }
            @if !is_healthy { (cluster::render_status(&cluster)) }
            (running_drill)
            @let details = others.join(", ") + if others.is_empty() { "" } else { "." };
            (deployments::render_summary(&report.counts, &details))
        } }
        div.split {
            div.stack {
                @if !problems.is_empty() {
                    section aria-labelledby="needs" {
                        h2.sr #needs { "Needs attention" }
                        ul.needs { @for problem in rendered_problems { (problem) } }
                    }
                }
                section aria-labelledby="runs" {
                    div.title {
                        h2 #runs { "Active executions" }
                        a.dim href=(visitor.page_url("/executions")) { "View all" }
                    }
                    @if running.is_empty() {
                        p.dim { "No active executions." }
                    } @else {
                        (executions::table(&visitor, &running, now))
                    }
                }
                section aria-labelledby="all" {
                    div.title {
                        h2 #all { "Deployments (" (format_number(total(&report.page))) ")" }
                        a.dim href=(visitor.page_url("/deployments")) { "List view" }
                    }
                    (deployments::render_links(&visitor, all))
                    @if total(&report.page) > all.len() { p.dim { "Showing the " (all.len()) " most urgent." } }
                }
            }
            aside.stack aria-label="Activity" {
                (render_execution_chart(&ended, now))
                (render_cluster(&visitor, &cluster))
            }
        }
    };
    Ok(Page::new("Overview", Tab::Overview, main))
}

/// `is_main` is whether its Resume button is the page's main one.
async fn render_problem(visitor: &Visitor, health: &DeploymentHealth, is_main: bool, now: Timestamp) -> Markup {
    let (icon, caption) = health_status(health.status);
    let deployment = &health.deployment;
    let url = visitor.resource_url("deployments", &deployment.id);
    let execution = deployment
        .execution
        .iter()
        .chain(&deployment.last_change)
        .find(|execution| Some(execution.id) == health.execution_id);
    let resume = match execution.filter(|_| health.can_resume) {
        Some(failed) => resume_button(visitor, failed, &resume_offer(visitor, failed).await, is_main),
        None => html! {},
    };
    html! { li id={"problem-" (encode(&deployment.tenant_name)) "/" (encode(&deployment.id))} {
        (icon.with_aria_label(caption))
        div {
            h3 { a.plain href=(url) { (deployment.display_name) } }
            p { (capitalize(&health.reason)) }
            @if let Some(execution) = execution { p.dim.small {
                (execution.workflow_id) " "
                @match (&execution.retry, execution.ended_at) {
                    (Some(retry), _) => { "is retrying (attempt " (retry.attempt) ")" },
                    (_, ended) => { "ended " (ago(ended.map_or(now, |at| at.0), now)) },
                }
                " · Started by " (execution.owner.created_by.as_deref().unwrap_or_default())
            } }
        }
        div.row {
            (resume)
            @let view_url = match execution {
                Some(execution) => visitor.resource_url("executions", &execution.id.to_string()),
                None => url.clone(),
            };
            a.button href=(view_url) { "View" }
        }
    } }
}

fn render_cluster(visitor: &Visitor, status: &ClusterStatus) -> Markup {
    let primary = status.nodes.iter().find(|node| {
        status
            .database
            .as_ref()
            .is_some_and(|database| database.primary == node.id)
    });
    html! { section aria-labelledby="cluster" {
        div.title { h2 #cluster { "Cluster" } a.dim href=(visitor.page_url("/cluster")) { "View" } }
        (cluster::render_status(status))
        dl.pairs {
            @if let Some(primary) = primary { dt { "Primary" } dd { (primary.name) } }
            dt { "Connected to" } dd { (status.answered_by) }
        }
    } }
}

/// Renders a chart of succeeded and failed executions per hour for the last 24 hours.
fn render_execution_chart(executions: &[Outcome], now: Timestamp) -> Markup {
    let mut hours = [(0_u32, 0_u32); HOURS];
    for execution in executions {
        let at = execution.created_at.0;
        let age = usize::try_from(now.duration_since(at).as_hours())
            .unwrap_or(0)
            .min(HOURS - 1);
        match execution.status {
            ExecutionStatus::Terminated => hours[HOURS - 1 - age].0 += 1,
            ExecutionStatus::Failed => hours[HOURS - 1 - age].1 += 1,
            _ => {}
        }
    }
    let max_count = hours.iter().map(|(good, bad)| *good.max(bad)).max().unwrap_or(0).max(1);
    let height = |number: u32, full_height: u32| (number * full_height).div_ceil(max_count);
    let (good, bad) = hours.iter().fold((0, 0), |sum, hour| (sum.0 + hour.0, sum.1 + hour.1));
    let left = |hour: usize| format!("{:.2}%", hour as f64 * 100.0 / HOURS as f64 + 0.5);
    html! {
        section aria-labelledby="day" {
            div.title {
                h2 #day { "Executions, last 24 h" }
                span.legend {
                    span { (StatusIcon::Succeeded.decorative()) (good) " succeeded" }
                    @if bad > 0 { span.ill { (StatusIcon::Failed.decorative()) (bad) " failed" } }
                }
            }
            figure.picture {
                svg height="110" role="img" aria-label={"Executions per hour: " (good) " succeeded, " (bad) " failed"} {
                    @for (hour, (good, bad)) in hours.iter().enumerate() {
                        @let up = height(*good, 62);
                        @let down = height(*bad, 20);
                        @if *good > 0 { rect.good x=(left(hour)) y=(72 - up) width="3.1%" height=(up) rx="1.5" {} }
                        @if *bad > 0 { rect.bad x=(left(hour)) y="75" width="3.1%" height=(down) rx="1.5" {} }
                    }
                    line.axis x1="0" x2="100%" y1="73.5" y2="73.5" {}
                    text.t x="0.5%" y="108" { "24 h ago" }
                    text.t x="100%" y="108" text-anchor="end" { "now" }
                }
            }
        }
    }
}

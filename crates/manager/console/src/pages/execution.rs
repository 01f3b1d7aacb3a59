//! The execution page: status, operation timeline, logs and parameters.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::response::Response;
use conclave_auth::Permission;
use conclave_model::{
    DeploymentUpdate, Execution, ExecutionDetails, ExecutionStatus, Operation, OperationState, Retry, Setting,
    WAITING_FOR_APPROVAL, summarize_error,
};
use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::de::IgnoredAny;

use super::commands::render_commands;
use super::executions::{progress, render_progress_bar, target_name};
use super::resume::{self, RESUME, control_request, resume_button};
use super::timeline::{MAX_ROWS, attempts, load_critical_path, render_timeline};
use super::{approval, log};
use crate::api::{ApiError, encode, query_string, resource_path};
use crate::components::{copy_button, render_pairs, render_terminal_text, status_line};
use crate::form_data::FormData;
use crate::formatting::{ago, format_duration, format_number, render_time};
use crate::layout::{Page, Tab};
use crate::offer::Offer;
use crate::permissions::Permissions;
use crate::status_icons::execution_status;
use crate::visitor::Visitor;

/// Returns the actions that the execution's status allows, each with its button label.
fn actions(details: &ExecutionDetails) -> &'static [(&'static str, &'static str)] {
    use ExecutionStatus::*;
    match details.execution.status {
        Pending | Started | Queued | Scheduled => &[("cancel", "Cancel execution")],
        Cancelling => &[("force-cancel", "Force cancel"), ("kill", "Kill")],
        ForceCancelling => &[("kill", "Kill")],
        Failed | Cancelled if details.can_resume => &[(RESUME, "Resume")],
        Failed | Cancelled | KillCancelling | Terminated => &[],
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    let instance = visitor.param("instance");
    let log_filters = [("execution_id", visitor.id.as_str()), ("node_instance_id", instance)];
    let (details, attempts, permissions, approval, log) = tokio::join!(
        visitor.resource::<ExecutionDetails>("executions"),
        attempts(&visitor),
        visitor.permissions(),
        approval::load(&visitor),
        log::section(&visitor, &log_filters)
    );
    let mut details = details?;
    let (attempts, total_attempts) = attempts?;
    let permissions = permissions?;
    let log = log?;
    let approval = approval?;
    let request_for_approval = Box::pin(approval::render_request(&visitor, approval.as_ref())).await?;
    if let Some(retry) = details
        .execution
        .retry
        .as_mut()
        .filter(|retry| retry.max_attempts.is_none())
    {
        let limit = visitor
            .api
            .get::<Setting>("/config/workflow.task_retries", &[])
            .await?
            .value
            .as_i64();
        retry.max_attempts = limit.filter(|limit| *limit >= 0).map(|limit| limit + 1);
    }
    let is_path_shown = visitor.param("path") == "critical";
    let critical = if is_path_shown {
        load_critical_path(&visitor).await?
    } else {
        None
    };
    let execution = &details.execution;
    let now = clock::now();
    let offered = actions(&details);
    let requests = Vec::from_iter(offered.iter().map(|(action, _)| control_request(&visitor.id, action)));
    let offers = Offer::check_all(&visitor, requests).await;
    let available = offers.iter().filter(|offer| offer.is_available());
    let commands = Vec::from_iter(available.map(|offer| offer.request.clone()));
    let revert_url = revert_url(&visitor, execution, permissions).await?;
    let started = execution.started_at.map_or(now, |at| at.0);
    let ended = execution.ended_at.map_or(now, |at| at.0);
    let managers = Vec::from_iter(
        attempts
            .iter()
            .filter_map(|attempt| attempt.manager_name.as_deref())
            .collect::<BTreeSet<_>>(),
    );
    let main = html! {
        (visitor.breadcrumbs("executions", None))
        div.head {
            div {
                h1 {
                    (execution.workflow_id) " "
                    @if let Some(deployment) = &execution.deployment_id {
                        a.plain.dim href=(visitor.resource_url("deployments", deployment)) { (target_name(execution)) }
                    }
                    @if execution.is_dry_run { span.dim { " (dry run)" } }
                }
                (render_status(&details, now))
            }
            @if matches!(offered, [(RESUME, _)]) {
                div.row { (resume_button(&visitor, execution, &offers[0], true)) }
            } @else if let Some(url) = revert_url {
                div.row { a.button href=(url) { "Return to the previous version" } }
            } @else if !offered.is_empty() {
                form.row method="post" {
                    @for ((action, caption), offer) in offered.iter().zip(&offers) {
                        (offer.render(caption, || html! { button name="action" value=(action) { (caption) } }))
                    }
                }
            }
        }
        (request_for_approval)
        div.split.halves {
            div.stack {
                section aria-labelledby="operations" {
                    div.title {
                        h2 #operations { (describe_operations(execution, &attempts)) }
                        @if execution.started_at.is_some() { span.dim { (format_duration(started, ended)) } }
                    }
                    @if execution.ended_at.is_none() { (render_progress_bar(execution)) }
                    @if !attempts.is_empty() {
                        (render_timeline(&attempts, critical.as_ref().unwrap_or(&Default::default()), started, ended))
                        p.legend.foot {
                            @if critical.is_some() {
                                span {
                                    svg.m aria-hidden="true" { line.path x1="0" x2="12" y1="6" y2="6" {} }
                                    "Critical path"
                                }
                            }
                            @else if is_path_shown {
                                span { "This execution has too many tasks to show its critical path." }
                            }
                            @if is_path_shown { a href=(visitor.with_param("path", "")) { "Hide critical path" } }
                            @else { a href=(visitor.with_param("path", "critical")) { "Show critical path" } }
                        }
                    }
                    @if total_attempts > MAX_ROWS {
                        p.dim {
                            "Showing up to " (MAX_ROWS) " operations, failures first (" (format_number(total_attempts))
                            " attempts in total)."
                        }
                    }
                }
                section #details aria-label="Details" { dl.pairs {
                    dt { "ID" } dd { code { (execution.id) } " " (copy_button()) }
                    dt { "Created" }
                    dd {
                        (render_time(execution.created_at.0))
                        " by " (execution.owner.created_by.as_deref().unwrap_or_default())
                    }
                    (approval::render_decision(approval.as_ref()))
                    @if let Some(group) = execution.execution_group_id {
                        dt { "Bulk run" }
                        dd { a href={(visitor.page_url("/executions?group=")) (group)} { (group) } }
                    }
                    @if let (Some(id), Some(deployment)) = (&details.schedule_id, &execution.deployment_id) {
                        @let query = query_string(&[("deployment_id", deployment), ("search", id)]);
                        dt { "Schedule" }
                        dd { a href={(visitor.page_url("/execution-schedules?")) (query)} { (id) } }
                    }
                    @if let Some(at) = execution.started_at { dt { "Started" } dd { (render_time(at.0)) } }
                    @if !managers.is_empty() { dt { "Manager" } dd { (managers.join(", ")) } }
                } }
                section #parameters aria-labelledby="given" {
                    h2 #given { "Parameters" }
                    (render_pairs(&execution.parameters, "No parameters."))
                }
            }
            div {
                @if !instance.is_empty() {
                    p.dim { "Filtered by instance " (instance) ". " a href="?#log" { "Clear filter" } }
                }
                (log)
                (render_commands(&visitor, &commands))
            }
        }
    };
    Ok(Page::new(
        format!("{} {}", execution.workflow_id, target_name(execution)),
        Tab::Executions,
        main,
    )
    .with_activity(execution.ended_at.is_none()))
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let mut decisions = approval::DECISIONS.iter();
    match decisions.find(|(decision, ..)| *decision == fields.get("action")) {
        Some((decision, ..)) => approval::decide(visitor, decision, &fields).await,
        None => resume::submit(visitor, fields).await,
    }
}

/// Returns the page that previews an update to the blueprint and inputs from before this update.
async fn revert_url(
    visitor: &Visitor,
    execution: &Execution,
    permissions: &Permissions,
) -> Result<Option<String>, ApiError> {
    let is_finished_update = execution.workflow_id == "update" && execution.status == ExecutionStatus::Terminated;
    let is_offered = is_finished_update && permissions.allows(Permission::DeploymentUpdateCreate);
    let Some(id) = execution.parameters["update_id"].as_str().filter(|_| is_offered) else {
        return Ok(None);
    };
    let update: DeploymentUpdate = visitor.api.get(&resource_path("deployment-updates", id), &[]).await?;
    let query = [("id", update.old_blueprint_id.as_str()), ("_include", "id")];
    let blueprints = visitor.api.list::<IgnoredAny>("/blueprints", &query).await?;
    let deployment = visitor.resource_url("deployments", &update.deployment_id);
    Ok((!blueprints.items.is_empty()).then(|| format!("{deployment}/update?revert={}", encode(id))))
}

/// The API counts a failed operation as finished.
fn describe_operations(execution: &Execution, attempts: &[Operation]) -> String {
    let failed = attempts
        .iter()
        .filter(|attempt| attempt.state == OperationState::Failed)
        .count();
    if failed == 0 {
        return format!("{} operations completed", progress(execution));
    }
    let succeeded = format_number((execution.finished_operations as usize).saturating_sub(failed));
    let total = format_number(execution.total_operations as usize);
    format!(
        "{succeeded} of {total} operations succeeded, {} failed",
        format_number(failed)
    )
}

fn describe_retry(retry: &Retry, now: Timestamp) -> String {
    let attempt = format!(
        "attempt {}{}",
        retry.attempt,
        retry
            .max_attempts
            .map(|limit| format!(" of {limit}"))
            .unwrap_or_default()
    );
    match retry.next_attempt_at {
        Some(at) => format!("Next retry in {} ({attempt}).", format_duration(now, at.0)),
        None => format!("Running {attempt}."),
    }
}

fn render_status(details: &ExecutionDetails, now: Timestamp) -> Markup {
    let ExecutionDetails {
        execution, waits_for, ..
    } = details;
    let (icon, caption) = execution_status(execution);
    let cause = execution
        .retry
        .as_ref()
        .map_or_else(|| summarize_error(&execution.error), Retry::summary);
    let details = html! {
        @if let Some(retry) = &execution.retry { (describe_retry(retry, now)) }
        @else if execution.status_display == WAITING_FOR_APPROVAL {}
        @else if let Some(wait) = waits_for.first() {
            "Waiting for " (wait.what)
            @if let Some(until) = wait.until { ", " (render_time(until.0)) }
            @if waits_for.len() > 1 { ", and " (waits_for.len() - 1) " more" } "."
        }
        @else if let Some(ended) = execution.ended_at { "Ended " (ago(ended.0, now)) "." }
    };
    let status = html! { (caption) @if !cause.is_empty() { ": " (cause.trim_end_matches('.')) } "." };
    html! {
        (status_line(icon, status, details))
        @if !execution.error.is_empty() && execution.error != cause {
            details.fold { summary { "Error details" } pre { (render_terminal_text(&execution.error)) } }
        }
    }
}

//! The policies of a deployment, with their states and the buttons that pause and release them.

use std::sync::Arc;

use axum::response::{Redirect, Response};
use conclave_model::{DeploymentPolicy, PolicyAction, PolicyHost, PolicyState};
use http::Method;
use maud::{Markup, html};
use serde_json::json;

use super::actions::{redirect_or_error, result_message};
use super::commands::render_commands;
use crate::api::{ApiError, ApiRequest, encode, resource_path};
use crate::components::{confirmation_field, render_with_code, status_line};
use crate::form_data::FormData;
use crate::formatting::pluralize;
use crate::offer::Offer;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

const MAX_HOSTS: usize = 100;

fn api_path(visitor: &Visitor) -> String {
    resource_path("deployments", &visitor.id) + "/policies"
}

fn tab_url(visitor: &Visitor) -> String {
    visitor.resource_url("deployments", &visitor.id) + "?show=policies"
}

fn change_request(visitor: &Visitor, action: &str, group: &str, name: &str) -> ApiRequest {
    let body = json!({"action": action, "group": group, "name": name});
    (Method::POST, api_path(visitor), body)
}

pub(super) async fn redirect_to_tab(visitor: Arc<Visitor>) -> Redirect {
    Redirect::to(&tab_url(&visitor))
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let request = change_request(
        &visitor,
        fields.get("action"),
        fields.get("group"),
        fields.get("policy"),
    );
    let result = visitor.api.execute(request).await;
    redirect_or_error(&visitor, result.map(|()| tab_url(&visitor))).await
}

pub(super) async fn view(visitor: &Visitor) -> Result<Markup, ApiError> {
    let policies: Vec<DeploymentPolicy> = visitor.api.list(&api_path(visitor), &[]).await?.items;
    let actions = Vec::from_iter(policies.iter().map(|policy| render_actions(visitor, policy)));
    let actions = futures::future::join_all(actions).await;
    Ok(html! {
        @if policies.is_empty() { p.dim { "This deployment has no policies." } }
        @for (index, policy) in policies.iter().enumerate() {
            @let (icon, caption) = policy_status(policy.state);
            section.after[index > 0] id=(section_id(policy)) {
                div.head {
                    div {
                        h2 { (policy.name) }
                        (status_line(icon, caption, render_with_code(&policy.reason)))
                        p.row.dim.facts {
                            span { "Group: " (policy.group) }
                            span { "Type: " code { (policy.type_name) } }
                        }
                    }
                    (actions[index])
                }
                @if !policy.hosts.is_empty() { (render_hosts(visitor, &policy.hosts)) }
            }
        }
    })
}

fn policy_status(state: PolicyState) -> (StatusIcon, &'static str) {
    match state {
        PolicyState::Paused => (StatusIcon::Stopped, "Paused"),
        PolicyState::Held => (StatusIcon::Failed, "Held"),
        PolicyState::Backoff => (StatusIcon::Retrying, "Waiting to retry"),
        PolicyState::Healing => (StatusIcon::InProgress, "Healing"),
        PolicyState::Waiting => (StatusIcon::Waiting, "Waiting"),
        PolicyState::Misconfigured => (StatusIcon::Failed, "Misconfigured"),
        PolicyState::Silent => (StatusIcon::Warning, "Silent"),
        PolicyState::MetricsMissing => (StatusIcon::Warning, "Metrics missing"),
        PolicyState::Watching => (StatusIcon::Active, "Watching"),
        PolicyState::Inactive => (StatusIcon::NotCreated, "Inactive"),
    }
}

fn is_releasable(state: PolicyState) -> bool {
    matches!(state, PolicyState::Held | PolicyState::Backoff)
}

fn section_id(policy: &DeploymentPolicy) -> String {
    format!("policy-{}-{}", encode(&policy.group), encode(&policy.name))
}

async fn render_actions(visitor: &Visitor, policy: &DeploymentPolicy) -> Markup {
    let url = visitor.resource_url("deployments", &visitor.id) + "/policies";
    let selection = html! {
        input type="hidden" name="group" value=(policy.group);
        input type="hidden" name="policy" value=(policy.name);
    };
    let (action, caption, done) = match policy.state {
        PolicyState::Paused => (PolicyAction::Resume, "Resume", "Resumed"),
        _ => (PolicyAction::Pause, "Pause", "Paused"),
    };
    let check = |action| Offer::check(visitor, change_request(visitor, action, &policy.group, &policy.name));
    let (toggle, release) = tokio::join!(check(action.as_str()), check("release"));
    let dialog = format!("release-{}", section_id(policy));
    let released = policy.hosts.iter().filter(|host| is_releasable(host.state)).count();
    html! { div.row.actions {
        (toggle.render(caption, || html! { form method="post" action=(url) {
            (selection)
            button name="action" value=(action.as_str()) data-result=(result_message(done, &policy.name)) { (caption) }
        } }))
        @if is_releasable(policy.state) { (release.render("Release", || html! {
            button.danger type="button" popovertarget=(dialog) { "Release" }
            form.sure id=(dialog) popover method="post" action=(url) {
                h2 { "Release " (policy.name) "?" }
                p {
                    "The policy will run its workflow for " (pluralize(released, "host"))
                    ". A heal can delete a machine that is only unreachable, so check the network first."
                }
                (selection)
                (confirmation_field(&policy.name, &dialog))
                div.row {
                    button.main.danger name="action" value="release"
                        data-result=(result_message("Released", &policy.name))
                    {
                        "Release"
                    }
                    button type="button" popovertarget=(dialog) popovertargetaction="hide" { "Cancel" }
                }
                (render_commands(visitor, std::slice::from_ref(&release.request)))
            }
        })) }
    } }
}

fn render_hosts(visitor: &Visitor, hosts: &[PolicyHost]) -> Markup {
    let mut by_urgency: Vec<&PolicyHost> = hosts.iter().collect();
    by_urgency.sort_by_key(|host| host.state);
    html! {
        div.scroll { table {
            thead { tr { th { "Host" } th { "State" } th { "Reason" } th.num { "Attempts" } th { "Last heal" } } }
            tbody { @for host in by_urgency.iter().take(MAX_HOSTS) {
                @let (icon, caption) = policy_status(host.state);
                tr data-key=(host.id) {
                    td.name { (host.id) }
                    td { (icon.with_label(caption)) }
                    td { (render_with_code(&host.reason)) }
                    td.num { (host.attempts) }
                    td { @if let Some(id) = host.execution_id {
                        a href=(visitor.resource_url("executions", &id.to_string())) { "Execution" }
                    } @else { span.dim { "None" } } }
                }
            } }
        } }
        @if hosts.len() > MAX_HOSTS { p.dim { "Showing the " (MAX_HOSTS) " most urgent of " (hosts.len()) " hosts." } }
    }
}

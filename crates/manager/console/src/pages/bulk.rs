//! One workflow on all deployments that a list has found.

use std::sync::Arc;

use axum::response::Response;
use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::actions::then;
use super::commands::{Request, commands};
use super::overview::name;
use super::{deployments, run};
use crate::api::{Refused, items, text, total};
use crate::frame::{Page, Tab};
use crate::marks::of_deployment;
use crate::sent::Sent;
use crate::visitor::Visitor;
use crate::words::{count, grouped};

/// Before the id, in the name of a field: an open page gets new names, and keeps the values of its fields.
const ON: &str = "on.";

fn request(workflow: &str, deployments: &[&str]) -> Request {
    (
        Method::POST,
        "/execution-groups".into(),
        json!({"workflow_id": workflow, "deployment_ids": deployments}),
    )
}

/// The workflows of a deployment that ask for nothing.
fn plain_workflows(deployment: &Value) -> impl Iterator<Item = &str> {
    let is_plain = |workflow: &&Value| {
        let mut parameters = workflow["parameters"].as_object().into_iter().flatten();
        parameters.all(|(_, declared)| declared.get("default").is_some() || declared["required"] == false)
    };
    run::workflows(deployment)
        .iter()
        .filter(is_plain)
        .map(|workflow| text(workflow, "name"))
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let mut query = deployments::wanted(&visitor);
    query.extend([
        ("_search", visitor.asked("search")),
        ("tenant_name", &visitor.tenant),
        ("_size", "500"),
    ]);
    let answer = visitor.api.get("/deployments", &query).await?;
    let found = items(&answer);
    let mut workflows: Vec<&str> = found.iter().take(1).flat_map(plain_workflows).collect();
    workflows.retain(|name| found.iter().all(|one| plain_workflows(one).any(|own| own == *name)));
    workflows.sort_unstable();
    let main = html! {
        p.crumb { a.plain href=(visitor.at("/deployments")) { "Deployments" } }
        div.head { div {
            h1 { "Run a workflow on " (count(found.len(), "deployment")) }
            p.dim {
                "Five at a time, with its defaults."
                @if total(&answer) > found.len() { " These are the first of " (grouped(total(&answer))) ": narrow the list for the others." }
            }
        } }
        div.stack {
            ul.many { @for one in found {
                @let (mark, words) = of_deployment(one);
                li { a href=(visitor.of("deployments", text(one, "id"))) { (mark.says(words)) (name(one)) } }
            } }
            form.form method="post" {
                div.field {
                    label for="workflow" { "Workflow" }
                    select #workflow name="workflow" required { option value="" { "Choose one" } @for name in workflows { option { (name) } } }
                }
                div.field { label for="many" { "Type their number, " (found.len()) } input #many required autocomplete="off" inputmode="numeric" pattern=(found.len()); }
                div.row { button.main { "Run" } a.button href=(visitor.at("/deployments")) { "Back" } }
                (commands(&visitor, &[request("WORKFLOW", &["DEPLOYMENT"])]))
                @for one in found { input type="hidden" name={(ON) (text(one, "id"))}; }
            }
        }
    };
    Ok(Page::new("Run a workflow", Tab::Deployments, main))
}

/// Starts it on those that were shown, and leads to the executions.
pub(super) async fn take(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let shown: Vec<&str> = sent.0.iter().filter_map(|(name, _)| name.strip_prefix(ON)).collect();
    let (method, path, body) = request(sent.get("workflow"), &shown);
    let done = visitor.api.send(method, &path, &body).await;
    then(&visitor, done, |group| {
        visitor.at("/executions?group=") + text(group, "id")
    })
    .await
}

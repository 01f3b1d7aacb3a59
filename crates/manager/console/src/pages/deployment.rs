//! What is a deployment doing, and what of it is broken?

use std::sync::Arc;

use conclave_runtime::clock;
use jiff::Timestamp;
use maud::{Markup, html};
use serde_json::Value;

use super::actions::deletion;
use super::overview::name;
use super::{executions, instances, log, run};
use crate::api::{Refused, encode, items, text};
use crate::frame::{Page, Tab};
use crate::marks::{Mark, of_deployment};
use crate::visitor::Visitor;
use crate::words::{ago, gist, sentence, time};

const VIEWS: [(&str, &str); 4] = [
    ("", "Topology"),
    ("executions", "Executions"),
    ("log", "Log"),
    ("values", "Inputs and outputs"),
];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let path = format!("/deployments/{}", encode(&visitor.id));
    let (deployment, rights) = tokio::join!(visitor.api.get(&path, &[]), visitor.rights());
    let (deployment, rights) = (deployment?, rights?);
    let latest = text(&deployment, "latest_execution");
    let latest = match latest {
        "" => Value::Null,
        id => visitor.api.get(&format!("/executions/{id}"), &[]).await?,
    };
    let wanted = visitor.asked("show");
    let view = match wanted {
        "executions" => of_executions(&visitor).await?,
        "log" => log::section(&visitor, &[("deployment_id", &visitor.id)]).await?,
        "values" => values(&visitor, &deployment).await?,
        _ => instances::view(&visitor, &deployment).await?,
    };
    let here = visitor.of("deployments", &visitor.id);
    let main = html! {
        p.crumb { a.plain href=(visitor.at("/deployments")) { "Deployments" } }
        div.head {
            div { h1 { (name(&deployment)) } (said(&visitor, &deployment, &latest, clock::now())) }
            div.row {
                @if rights.may("execution_start") { (workflows(&here, &deployment)) }
                @if rights.may("deployment_update_create") {
                    a.button href={(visitor.at("/deployment-updates")) "?new=Update&deployment_id=" (encode(&visitor.id))} { "Update" }
                }
                @if rights.may("deployment_delete") && text(&deployment, "installation_status") == "active" {
                    button disabled { "Delete (uninstall first)" }
                } @else if rights.may("deployment_delete") {
                    (deletion(&visitor, "deployments", "It is gone then, with its executions and their log."))
                }
            }
        }
        nav.tabs aria-label=(name(&deployment)) {
            @for (view, words) in VIEWS {
                a href={(here) "?show=" (view)} aria-current=[(view == wanted).then_some("page")] { (words) }
            }
        }
        (view)
    };
    Ok(Page::new(name(&deployment), Tab::Deployments, main).showing_work(of_deployment(&deployment).0 == Mark::Come))
}

/// How it is, in a sentence.
fn said(visitor: &Visitor, deployment: &Value, latest: &Value, now: Timestamp) -> Markup {
    let (mark, words) = of_deployment(deployment);
    let address = visitor.of("executions", text(latest, "id"));
    let workflow = text(latest, "workflow_id");
    let ended = time(&latest["ended_at"]).map(|at| ago(at, now)).unwrap_or_default();
    html! {
        p.say {
            (mark.silent())
            span {
                @match mark {
                    Mark::Ill => { a href=(address) { (workflow) } " failed " (ended) ": " (gist(text(latest, "error"))) },
                    Mark::Come => { a href=(address) { (workflow) } " is at work." },
                    _ => { (sentence(words)) "." },
                }
            }
        }
    }
}

/// A way to each workflow. What is sensible next starts at once.
fn workflows(here: &str, deployment: &Value) -> Markup {
    let names: Vec<&str> = run::workflows(deployment)
        .iter()
        .map(|workflow| text(workflow, "name"))
        .collect();
    let is_installed = text(deployment, "installation_status") == "active";
    let next = if is_installed { "" } else { "install" };
    html! {
        @if names.contains(&next) {
            form method="post" action={(here) "/run"} data-once { button.main name="workflow" value=(next) { "Install" } }
        }
        details.drop name="menu" {
            summary.button { "Run workflow" }
            div.menu.end { @for name in &names { a href={(here) "/run?workflow=" (encode(name))} { (name) } } }
        }
    }
}

async fn of_executions(visitor: &Visitor) -> Result<Markup, Refused> {
    let query = [
        ("deployment_id", visitor.id.as_str()),
        ("_sort", "-created_at"),
        ("_size", "100"),
    ];
    let answer = visitor.api.get("/executions", &query).await?;
    Ok(executions::table(visitor, items(&answer), clock::now()))
}

async fn values(visitor: &Visitor, deployment: &Value) -> Result<Markup, Refused> {
    let path = format!("/deployments/{}", encode(&visitor.id));
    let (outputs, capabilities) = (format!("{path}/outputs"), format!("{path}/capabilities"));
    let (outputs, capabilities) = tokio::join!(visitor.api.get(&outputs, &[]), visitor.api.get(&capabilities, &[]));
    // What can't be evaluated says why, and the rest is shown.
    let evaluated = |answer: &Result<Value, Refused>, name: &str| match answer {
        Ok(answer) => pairs(&answer[name], "There are none."),
        Err(refused) => html! { p.ill { (refused.message) } },
    };
    Ok(html! {
        div.two {
            section { h2 { "Inputs" } (pairs(&deployment["inputs"], "There are none.")) }
            section { h2 { "Outputs" } (evaluated(&outputs, "outputs")) }
            section { h2 { "Capabilities" } (evaluated(&capabilities, "capabilities")) }
        }
    })
}

/// Names and values, as text.
pub(super) fn pairs(object: &Value, nothing: &str) -> Markup {
    let object = object.as_object().filter(|object| !object.is_empty());
    html! {
        @if let Some(object) = object {
            dl.pairs {
                @for (name, value) in object {
                    dt { (name) }
                    dd { @match value { Value::String(text) => (text), other => code { (other) } } }
                }
            }
        } @else { p.dim { (nothing) } }
    }
}

//! What does a new deployment have to know?

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_runtime::clock;
use http::Method;
use maud::html;
use serde_json::{Value, json};

use super::commands::commands;
use super::inputs::Form;
use crate::api::{Refused, encode, text};
use crate::frame::{Page, Tab};
use crate::live::{refusal, told};
use crate::marks::Mark;
use crate::sent::Sent;
use crate::visitor::Visitor;
use crate::words::{count, sentence, time};

async fn declared(visitor: &Visitor) -> Result<Value, Refused> {
    let path = format!("/blueprints/{}", encode(&visitor.id));
    let mut blueprint = visitor.api.get(&path, &[]).await?;
    Ok(blueprint["plan"]["inputs"].take())
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, Refused> {
    let declared = declared(&visitor).await?;
    let mut form = Form::of_inputs(&declared);
    form.know(&visitor).await?;
    Ok(shown(&visitor, &form, &visitor.id, None))
}

fn shown(visitor: &Visitor, form: &Form<'_>, id: &str, fault: Option<&str>) -> Page {
    let needed = form.needed();
    let main = html! {
        p.crumb {
            a.plain href=(visitor.at("/blueprints")) { "Blueprints" } " / "
            a.plain href=(visitor.of("blueprints", &visitor.id)) { (visitor.id) }
        }
        div.head { div {
            h1 { "Create a deployment" }
            p.dim {
                @match needed {
                    0 => "Everything has a default.",
                    1 => "One answer is needed; the rest has defaults.",
                    _ => { (sentence(&count(needed, "answer"))) " are needed; the rest has defaults." },
                }
            }
        } }
        form.form method="post" data-once {
            @if let Some(fault) = fault { p.say role="alert" { (Mark::Ill.silent()) span { (fault) } } }
            div.field { label for="id" { "Name" } input #id name="id" value=(id) required autocomplete="off"; }
            (form.html())
            div.row { button.main name="then" value="install" { "Create and install" } button name="then" value="" { "Create" } }
            (commands(visitor, &[(Method::PUT, "/deployments/NAME".into(), json!({"blueprint_id": visitor.id, "inputs": {}}))]))
        }
    };
    Page::new("Create a deployment", Tab::Blueprints, main)
}

/// Makes it, and leads to its installation, or to itself.
pub(super) async fn take(visitor: Arc<Visitor>, sent: Sent) -> Response {
    let declared = match declared(&visitor).await {
        Ok(declared) => declared,
        Err(refused) => return refusal(&visitor, &refused).await,
    };
    let mut form = Form::of_inputs(&declared);
    let id = sent.get("id").trim();
    let refused = match form.take(&sent) {
        None => None,
        Some(inputs) => match create(&visitor, id, &inputs, sent.given("again").is_some()).await {
            Ok(_) if sent.get("then") == "install" => return install(&visitor, id, &sent).await,
            Ok(_) => return Redirect::to(&visitor.of("deployments", id)).into_response(),
            Err(refused) => Some(refused),
        },
    };
    let (status, said) = form.again(&visitor, refused).await;
    let page = shown(&visitor, &form, id, said.as_deref());
    told(&visitor, status, page).await
}

/// A form that is sent again may find what it has made the first time.
async fn create(visitor: &Visitor, id: &str, inputs: &Value, is_repeated: bool) -> Result<Value, Refused> {
    let (path, wanted) = (
        format!("/deployments/{}", encode(id)),
        json!({"blueprint_id": visitor.id, "inputs": inputs}),
    );
    match visitor.api.send(Method::PUT, &path, &wanted).await {
        Err(refused) if is_repeated && refused.status == http::StatusCode::CONFLICT => {
            let there = visitor.api.get(&path, &[]).await?;
            let is_new = time(&there["created_at"]).is_some_and(|at| clock::now().duration_since(at).as_secs() < 30);
            let is_own = there["blueprint_id"] == visitor.id && there["created_by"] == visitor.rights().await?.username;
            (is_new && is_own).then_some(there).ok_or(refused)
        }
        made => made,
    }
}

pub(super) async fn install(visitor: &Visitor, id: &str, sent: &Sent) -> Response {
    let wanted = json!({"deployment_id": id, "workflow_id": "install", "id": sent.given("once")});
    match visitor.api.send(Method::POST, "/executions", &wanted).await {
        Ok(execution) => Redirect::to(&visitor.of("executions", text(&execution, "id"))).into_response(),
        // It is there all the same, and can be installed from its page.
        Err(refused) => refusal(visitor, &refused).await,
    }
}

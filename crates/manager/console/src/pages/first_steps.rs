//! What do I do now? The overview of a tenant without deployments.

use std::sync::Arc;

use axum::response::Response;
use http::{Method, StatusCode};
use maud::html;
use serde_json::json;

use super::overview::copy;
use super::{deploy, upload};
use crate::api::Refused;
use crate::frame::{Page, Tab};
use crate::live::refusal;
use crate::sent::Sent;
use crate::visitor::Visitor;

/// The example's blueprint, and its deployment.
const NAME: &str = "conclave-example";

pub(super) async fn page(visitor: &Visitor) -> Result<Page, Refused> {
    let rights = visitor.rights().await?;
    let may_upload = rights.may("blueprint_upload");
    let main = html! {
        div.head { div { h1 { "Nothing is deployed yet." } } }
        ol.ways {
            @if may_upload && rights.may("deployment_create") && rights.may("execution_start") {
                li { div {
                    h2 { "See it work" }
                    p { "The example writes a page into a folder below /tmp of a manager. It takes a second." }
                    form.row method="post" data-once { button.main { "Install the example" } }
                } }
            }
            @if may_upload {
                li { div {
                    h2 { "Bring a blueprint" }
                    p { "It says what to install, and how. Its faults are shown before it is stored." }
                    p.row { a.button href=(visitor.at("/upload")) { "Upload a blueprint" } a.button href=(visitor.at("/blueprints")) { "Those that are here" } }
                } }
            }
            li { div {
                h2 { "Or use the command line" }
                div.cmd.area { code { "pip install cloudify==7.0.5" } (copy()) }
                div.cmd.area { code { "cfy profiles use ADDRESS -u USER -p PASSWORD -t " (visitor.tenant) " --ssl" } (copy()) }
                div.cmd.area { code { "cfy install blueprint.yaml -b hello -d hello" } (copy()) }
            } }
        }
    };
    Ok(Page::new("Overview", Tab::Overview, main))
}

/// Installs the example, and leads to its execution.
pub(super) async fn take(visitor: Arc<Visitor>, sent: Sent) -> Response {
    match create(&visitor).await {
        Ok(()) => deploy::install(&visitor, NAME, &sent).await,
        Err(refused) => refusal(&visitor, &refused).await,
    }
}

async fn create(visitor: &Visitor) -> Result<(), Refused> {
    // What an earlier press has made is used again.
    let is_there = |made: Result<_, Refused>| match made {
        Err(refused) if refused.status != StatusCode::CONFLICT => Err(refused),
        _ => Ok(()),
    };
    let mut packed = tar::Builder::new(Vec::new());
    for (path, text) in conclave_blueprint::EXAMPLE {
        upload::pack(&mut packed, &format!("{NAME}/{path}"), text.as_bytes())?;
    }
    let archive = packed.into_inner().map_err(upload::unfit)?;
    is_there(
        visitor
            .api
            .upload(Method::PUT, &format!("/blueprints/{NAME}"), archive.into())
            .await,
    )?;
    let wanted = json!({"blueprint_id": NAME, "inputs": {"work_dir": format!("/tmp/{NAME}-{}", visitor.tenant)}});
    is_there(
        visitor
            .api
            .send(Method::PUT, &format!("/deployments/{NAME}"), &wanted)
            .await,
    )
}

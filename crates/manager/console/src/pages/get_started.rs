//! The "Get started" page, which replaces the overview in a tenant without deployments.

use conclave_auth::Permission;
use std::sync::Arc;

use axum::response::Response;
use http::{Method, StatusCode};
use maud::html;
use serde_json::json;

use super::actions::redirect_or_error;
use super::{deploy, upload};
use crate::api::{ApiError, atomically};
use crate::components::copy_button;
use crate::form_data::FormData;
use crate::layout::{Page, Tab};
use crate::visitor::Visitor;

/// ID of the example blueprint and its deployment.
const EXAMPLE_ID: &str = "conclave-example";
/// The pip requirements of the `cfy` that the package includes.
const CFY_PACKAGES: &str = include_str!("../../../../../deploy/distribution/cfy-packages.txt");

fn cfy_install_command() -> String {
    let requirements = CFY_PACKAGES.lines().filter(|line| !line.starts_with('#'));
    let quoted: Vec<_> = requirements.map(|requirement| format!("'{requirement}'")).collect();
    format!("pip install {}", quoted.join(" "))
}

pub(super) async fn page(visitor: &Visitor) -> Result<Page, ApiError> {
    let permissions = visitor.permissions().await?;
    let may_upload = permissions.allows(Permission::BlueprintUpload);
    let may_deploy = permissions.allows(Permission::DeploymentCreate) && permissions.allows(Permission::ExecutionStart);
    let main = html! {
        div.head { div { h1 { "Get started" } } }
        ol.ways {
            @if may_upload && may_deploy {
                li { div {
                    h2 { "Install the example" }
                    p {
                        "The example writes a web page to your tenant's own /tmp on a manager. "
                        "It installs in about 1 second."
                    }
                    form.row method="post" data-once { button.main { "Install example" } }
                } }
            }
            @if may_upload {
                li { div {
                    h2 { "Upload a blueprint" }
                    p {
                        "A blueprint describes an application's topology and how to install it. "
                        "It is validated before it is stored."
                    }
                    p.row {
                        a.button href=(visitor.page_url("/upload")) { "Upload blueprint" }
                        a.button href=(visitor.page_url("/blueprints")) { "Browse blueprints" }
                    }
                } }
            }
            li { div {
                h2 { "Use the CLI" }
                p { "Every node has " code { "cfy" } ". On another machine, install it with pip:" }
                div.cmd.area {
                    code { (cfy_install_command()) }
                    (copy_button())
                }
                p.row { a.button href=(visitor.page_url("/cli")) { "Connect the CLI" } }
                div.cmd.area { code { "cfy install blueprint.yaml -b hello -d hello" } (copy_button()) }
            } }
        }
    };
    Ok(Page::new("Get started", Tab::Overview, main))
}

/// Installs the example and redirects to its execution.
pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let create_and_install = async {
        create(&visitor).await?;
        deploy::install(&visitor, EXAMPLE_ID, &fields).await
    };
    redirect_or_error(&visitor, atomically(create_and_install).await).await
}

async fn create(visitor: &Visitor) -> Result<(), ApiError> {
    // A blueprint or deployment from an earlier attempt is reused.
    let ignore_conflict = |result: Result<_, ApiError>| match result {
        Err(error) if error.status != StatusCode::CONFLICT => Err(error),
        _ => Ok(()),
    };
    let mut packed = tar::Builder::new(Vec::new());
    for (path, text) in conclave_blueprint::EXAMPLE {
        upload::pack(&mut packed, &format!("{EXAMPLE_ID}/{path}"), text.as_bytes())?;
    }
    let archive = packed.into_inner().map_err(upload::pack_error)?;
    ignore_conflict(
        visitor
            .api
            .upload(Method::PUT, &format!("/blueprints/{EXAMPLE_ID}"), archive.into())
            .await,
    )?;
    let body =
        json!({"blueprint_id": EXAMPLE_ID, "inputs": {"work_dir": format!("/tmp/{EXAMPLE_ID}-{}", visitor.tenant)}});
    ignore_conflict(
        visitor
            .api
            .execute((Method::PUT, format!("/deployments/{EXAMPLE_ID}"), body))
            .await,
    )
}

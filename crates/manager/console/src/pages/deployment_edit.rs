//! The form that changes a deployment's display name, site, labels, visibility and deletion protection.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::{Deployment, UpdateDeployment};
use http::Method;
use maud::html;
use serde_json::json;

use super::actions::response_or_error;
use super::deployment::{PROTECTION_LABEL, is_protected};
use super::placement::{labels_field, parse_labels, site_field};
use crate::api::{ApiError, atomically, resource_path};
use crate::components::{alert, checkbox};
use crate::form_data::FormData;
use crate::formatting::capitalize;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::visitor::Visitor;

/// The labels that the manager or the checkbox maintains.
const HIDDEN_LABELS: [&str; 3] = ["csys-consumer-id", "csys-protection-marker", PROTECTION_LABEL];
const VISIBILITIES: [&str; 3] = ["private", "tenant", "global"];

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    render(&visitor, &FormData::default(), None).await
}

async fn render(visitor: &Visitor, fields: &FormData, error: Option<String>) -> Result<Page, ApiError> {
    let deployment = visitor.resource::<Deployment>("deployments").await?;
    let sites = visitor.api.names("/sites", "name").await?;
    let labels = deployment
        .labels
        .iter()
        .filter(|label| !HIDDEN_LABELS.contains(&label.key.as_str()));
    let has_protection = match fields.get_optional("display_name") {
        Some(_) => fields.is_checked("protection"),
        None => is_protected(&deployment),
    };
    let labels = labels
        .map(|label| format!("{}={}", label.key, label.value))
        .collect::<Vec<_>>()
        .join("\n");
    let value = |name, current| fields.get_optional(name).unwrap_or(current);
    let site = value("site", deployment.site_name.as_deref().unwrap_or_default());
    let visibility = deployment.owner.visibility.as_str();
    let main = html! {
        (visitor.breadcrumbs("deployments", Some(&deployment.display_name)))
        div.head { div { h1 { "Edit deployment" } } }
        form.form method="post" {
            (alert(error))
            label.field {
                "Display name"
                input name="display_name" value=(value("display_name", &deployment.display_name)) required
                    autocomplete="off";
            }
            (labels_field(value("labels", &labels)))
            (site_field(&sites, site))
            label.field {
                "Visibility"
                select name="visibility" {
                    @for level in VISIBILITIES.into_iter().skip_while(|level| *level != visibility) {
                        option value=(level) selected[level == value("visibility", visibility)] { (capitalize(level)) }
                    }
                }
                small { "Visibility can be widened, but not narrowed." }
            }
            div.field {
                (checkbox("protection", "Deletion protection", has_protection))
                input type="hidden" name="was_protected" value=(is_protected(&deployment));
                small { "Rejects every uninstall and deletion of this deployment and its components." }
            }
            div.row {
                button.main { "Save" }
                a.button href=(visitor.resource_url("deployments", &visitor.id)) { "Cancel" }
            }
        }
    };
    Ok(Page::new("Edit deployment", Tab::Deployments, main))
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let Err(error) = atomically(save(&visitor, &fields)).await else {
        return Redirect::to(&visitor.resource_url("deployments", &visitor.id)).into_response();
    };
    match render(&visitor, &fields, Some(error.to_string())).await {
        Ok(page) => page_response(&visitor, error.status, page).await,
        Err(error) => response_or_error(&visitor, Err(error)).await,
    }
}

async fn save(visitor: &Visitor, fields: &FormData) -> Result<(), ApiError> {
    let labels = parse_labels(fields.get("labels"))?;
    let path = resource_path("deployments", &visitor.id);
    let site = fields.get("site");
    let visibility = fields.get("visibility");
    let mut body = UpdateDeployment {
        display_name: Some(fields.get("display_name").to_owned()),
        labels: Some(labels),
        ..UpdateDeployment::default()
    };
    // A form that was opened before another user set the protection must not remove it.
    if fields.is_checked("protection") || fields.is_checked("was_protected") {
        body.deletion_protection = Some(fields.is_checked("protection"));
    }
    let current: Deployment = visitor.api.send((Method::PATCH, path.clone(), json!(body))).await?;
    let site_body = if site.is_empty() {
        json!({"detach_site": true})
    } else {
        json!({"site_name": site})
    };
    for (name, is_changed, request) in [
        (
            "site",
            current.site_name.as_deref().unwrap_or_default() != site,
            (Method::POST, format!("{path}/set-site"), site_body),
        ),
        (
            "visibility",
            current.owner.visibility.as_str() != visibility,
            (
                Method::PATCH,
                format!("{path}/set-visibility"),
                json!({"visibility": visibility}),
            ),
        ),
    ] {
        if is_changed {
            let result = visitor.api.execute(request).await;
            result.map_err(|error| {
                ApiError::new(
                    error.status,
                    format!("Failed to change the {name}, so nothing was saved: {error}"),
                )
            })?;
        }
    }
    Ok(())
}

//! The form that changes a deployment's display name, site, labels, visibility and deletion protection.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use conclave_model::Deployment;
use http::{Method, StatusCode};
use maud::html;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::actions::response_or_error;
use super::commands::{is_derivation, render_form_commands};
use super::deployment::{PROTECTION_LABEL, is_protected};
use super::placement::{labels_field, parse_labels, site_field};
use crate::api::{ApiError, ApiRequest, atomically, resource_path};
use crate::components::{alert, checkbox};
use crate::form_data::FormData;
use crate::formatting::capitalize;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::visitor::Visitor;

/// The labels that the manager or the checkbox maintains.
const HIDDEN_LABELS: [&str; 3] = ["csys-consumer-id", "csys-protection-marker", PROTECTION_LABEL];
const VISIBILITIES: [&str; 3] = ["private", "tenant", "global"];

/// The values of the form's fields.
#[derive(Clone, Serialize, Deserialize)]
struct Settings {
    display_name: String,
    labels: String,
    site: String,
    visibility: String,
    is_protected: bool,
}

impl Settings {
    fn of(deployment: &Deployment) -> Self {
        let labels = deployment
            .labels
            .iter()
            .filter(|label| !HIDDEN_LABELS.contains(&label.key.as_str()));
        Self {
            display_name: deployment.display_name.clone(),
            labels: Vec::from_iter(labels.map(|label| format!("{}={}", label.key, label.value))).join("\n"),
            site: deployment.site_name.as_deref().unwrap_or_default().to_owned(),
            visibility: deployment.owner.visibility.as_str().to_owned(),
            is_protected: is_protected(deployment),
        }
    }
}

/// What the user saw, what the user has made of it, and what is stored now.
struct Edit {
    shown: Settings,
    entered: Settings,
    current: Settings,
}

impl Edit {
    async fn load(visitor: &Visitor, fields: &FormData) -> Result<Self, ApiError> {
        let current = Settings::of(&visitor.resource::<Deployment>("deployments").await?);
        let shown: Settings = serde_json::from_str(fields.get("shown")).unwrap_or_else(|_| current.clone());
        let text = |name, shown: &str| fields.get_optional(name).unwrap_or(shown).to_owned();
        let entered = Settings {
            display_name: text("display_name", &shown.display_name),
            labels: text("labels", &shown.labels),
            site: text("site", &shown.site),
            visibility: text("visibility", &shown.visibility),
            is_protected: if visitor.is_submission {
                fields.is_checked("protection")
            } else {
                shown.is_protected
            },
        };
        Ok(Self {
            shown,
            entered,
            current,
        })
    }

    /// Returns the current labels with the user's additions and removals, or `None` if there are none.
    fn labels(&self) -> Result<Option<Value>, ApiError> {
        let shown = parse_labels(&self.shown.labels)?;
        let entered = parse_labels(&self.entered.labels)?;
        let current = parse_labels(&self.current.labels)?;
        let mut labels = current.clone();
        labels.retain(|label| entered.contains(label) || !shown.contains(label));
        labels.extend(
            entered
                .into_iter()
                .filter(|label| !shown.contains(label) && !current.contains(label)),
        );
        Ok((labels != current).then(|| json!(labels)))
    }

    /// Returns the requests for the fields that the user has changed.
    fn requests(&self, visitor: &Visitor) -> Result<Vec<ApiRequest>, ApiError> {
        let Self {
            shown,
            entered,
            current,
        } = self;
        let path = resource_path("deployments", &visitor.id);
        let mut body = Map::new();
        if entered.display_name != shown.display_name {
            body.insert("display_name".into(), json!(entered.display_name));
        }
        body.extend(self.labels()?.map(|labels| ("labels".to_owned(), labels)));
        if entered.is_protected != shown.is_protected {
            body.insert("deletion_protection".into(), entered.is_protected.into());
        }
        let mut requests = Vec::from_iter((!body.is_empty()).then(|| (Method::PATCH, path.clone(), body.into())));
        if entered.site != shown.site {
            let body = match entered.site.as_str() {
                "" => json!({"detach_site": true}),
                site => json!({"site_name": site}),
            };
            requests.push((Method::POST, format!("{path}/set-site"), body));
        }
        if entered.visibility != shown.visibility && entered.visibility != current.visibility {
            let body = json!({"visibility": entered.visibility});
            requests.push((Method::PATCH, format!("{path}/set-visibility"), body));
        }
        Ok(requests)
    }

    async fn save(&self, visitor: &Visitor) -> Result<(), ApiError> {
        for request in self.requests(visitor)? {
            visitor.api.execute(request).await?;
        }
        Ok(())
    }

    async fn render(&self, visitor: &Visitor, error: Option<String>) -> Result<Page, ApiError> {
        let Self {
            shown,
            entered,
            current,
        } = self;
        let sites = visitor.api.names("/sites", "name").await?;
        let main = html! {
            (visitor.breadcrumbs("deployments", Some(&current.display_name)))
            div.head { div { h1 { "Edit deployment" } } }
            form.form method="post" data-derives="derive" {
                (alert(error))
                input type="hidden" name="shown" value=(json!(shown));
                label.field {
                    "Display name"
                    input name="display_name" value=(entered.display_name) required autocomplete="off";
                }
                (labels_field(&entered.labels))
                (site_field(&sites, &entered.site))
                label.field {
                    "Visibility"
                    select name="visibility" {
                        @for level in VISIBILITIES.into_iter().skip_while(|level| *level != shown.visibility) {
                            option value=(level) selected[level == entered.visibility] { (capitalize(level)) }
                        }
                    }
                    small { "Visibility can be widened, but not narrowed." }
                }
                div.field {
                    (checkbox("protection", "Deletion protection", entered.is_protected))
                    small { "Rejects every uninstall and deletion of this deployment and its components." }
                }
                div.row {
                    button.main data-result="Your changes were saved." { "Save" }
                    a.button href=(visitor.resource_url("deployments", &visitor.id)) { "Cancel" }
                }
                (render_form_commands(visitor, &self.requests(visitor).unwrap_or_default()))
            }
        };
        Ok(Page::new("Edit deployment", Tab::Deployments, main))
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    Edit::load(&visitor, &FormData::default())
        .await?
        .render(&visitor, None)
        .await
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    response_or_error(&visitor, save_or_redisplay(&visitor, &fields).await).await
}

async fn save_or_redisplay(visitor: &Visitor, fields: &FormData) -> Result<Response, ApiError> {
    let edit = Edit::load(visitor, fields).await?;
    if is_derivation(fields) {
        return Ok(page_response(visitor, StatusCode::OK, edit.render(visitor, None).await?).await);
    }
    let Err(error) = atomically(edit.save(visitor)).await else {
        return Ok(Redirect::to(&visitor.resource_url("deployments", &visitor.id)).into_response());
    };
    let page = edit
        .render(visitor, Some(format!("Nothing was saved: {error}")))
        .await?;
    Ok(page_response(visitor, error.status, page).await)
}

//! Routes for existing blueprints.

use std::sync::Arc;

use conclave_blueprint::{MemoryBudget, Plan};
use conclave_model::{Blueprint, BlueprintId, ErrorCode};
use conclave_runtime::compute;
use conclave_services::{Error, Result, Session};
use serde::Serialize;

use super::blueprint_upload::UnreadUploadLog;
use crate::list::{Listed, Selection, list};
use crate::object;
use crate::reply::{Download, GetOptions, Include, Rendered};
use crate::route_table::Route;

const PLANS_MAX: usize = 100;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Lists blueprints. A page can have at most 100 plans.
        GET "/blueprints", BlueprintList => blueprints(selection: Raw);
        /// Returns a blueprint with its plan.
        GET "/blueprints/{id}", BlueprintGet =>
            get(id: Path, options: Query, unread_log: Raw).errors(&[ErrorCode::NoSuchIncludeField]);
        /// Changes the labels, description, owner or visibility of a blueprint.
        PATCH "/blueprints/{id}", BlueprintUpload => Session::blueprint_update(id: Path, request: Body)
            .audited("update blueprint", "description creator labels visibility private_resource");
        /// Sets the icon of a blueprint to a PNG file. An empty body removes it.
        PATCH "/blueprints/{id}/icon", BlueprintUpload => Session::blueprint_icon_set(id: Path, icon: Raw)
            .audited("set icon", "");
        /// Deletes a blueprint that has no deployments. With `force`, other blueprints may still import it.
        DELETE "/blueprints/{id}", BlueprintDelete =>
            Session::blueprint_delete(id: Path, options: Query)
                .errors(&[ErrorCode::DependentExists, ErrorCode::BlueprintInUse]).audited("delete blueprint", "force")
                .checkable();
        /// Downloads the archive that was uploaded.
        GET "/blueprints/{id}/archive", BlueprintDownload => archive(id: Path);
        /// Widens the visibility of a blueprint.
        PATCH "/blueprints/{id}/set-visibility", ResourceSetVisibility =>
            Session::visibility_set<Blueprint>(id: Path, request: Body)
                .audited("set visibility", "visibility private_resource");
    }
}

async fn blueprints(session: &Session, selection: Selection<Blueprint>) -> Listed<Blueprint> {
    if selection.include::<Blueprint>()?.names("plan") != Some(true) {
        return list(session, selection).await;
    }
    let mut page = selection.fetch(session).await?;
    if page.items.len() > PLANS_MAX {
        return Err(Error::bad_request(format!(
            "_include: a page can contain at most {PLANS_MAX} plans; lower _size"
        )));
    }
    let budget = conclave_services::request_budget(MemoryBudget::for_response("the plans of the page"));
    for blueprint in &mut page.items {
        let plan = session.blueprint_plan(blueprint).await?;
        let budget = Arc::clone(&budget);
        let to_json = move || match budget.charge_value(&plan) {
            Ok(()) => Ok(plan.as_ref().map(Plan::to_json)),
            Err(error) => {
                let message = format!("_include: {}; request each blueprint by its ID", error.message);
                Err(Error::bad_request(message))
            }
        };
        blueprint.plan = compute(to_json).await??;
    }
    selection.respond(page).await
}

async fn get(
    session: &Session,
    id: BlueprintId,
    options: GetOptions,
    unread_log: UnreadUploadLog,
) -> Result<Rendered<Blueprint>> {
    let include = Include::of::<Blueprint>(options._include.as_deref())?;
    if include.omits(&["plan"]) {
        let json = object::stored_fields::<Blueprint>(session, id, &include).await?;
        return Ok(Rendered::object(json, include));
    }
    let blueprint = session.get(id).await?;
    if unread_log.belongs_to(&blueprint) {
        return UnreadUploadLog::render_as_unfinished(blueprint, &include);
    }
    render_with_plan(session, blueprint, include)
        .await
        .map(Rendered::from_json)
}

/// Renders a blueprint with its plan, unless `include` omits the plan.
pub(super) async fn render_with_plan(session: &Session, blueprint: Blueprint, include: Include) -> Result<String> {
    /// The plan is serialized directly, without building a JSON tree.
    #[derive(Serialize)]
    struct WithPlan {
        #[serde(flatten)]
        blueprint: Blueprint,
        plan: Option<Plan>,
    }
    if include.names("plan") == Some(false) {
        return include.render(&blueprint);
    }
    let plan = session.blueprint_plan(&blueprint).await?;
    compute(move || include.render(&WithPlan { blueprint, plan })).await?
}

async fn archive(session: &Session, id: BlueprintId) -> Result<Download> {
    let (name, reader) = session.blueprint_archive(id).await?;
    Ok(Download::stored(&name, reader))
}

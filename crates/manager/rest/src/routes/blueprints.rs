//! Blueprints that are there: lists, archive, changes.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use conclave_archive::ArchiveKind;
use conclave_blueprint::Plan;
use conclave_filesync::Expected;
use conclave_intake::labels::Labels;
use conclave_runtime::{clock, compute};
use conclave_store::{BlueprintChange, Resource, StoreError};
use serde::Serialize;
use serde_json::Value;

use super::secrets::owner;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{Asked, flag, listed, pairs, shown};
use crate::shape::Content;
use crate::shape::Kind::{List, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/blueprints", "blueprint_list", list)
        .lists(Resource::BLUEPRINTS)
        .get("/blueprints/{id}", "blueprint_get", get)
        .patch("/blueprints/{id}", "blueprint_upload", change)
        .takes(Text, &["description", "creator", "visibility"])
        .takes(List, &["labels"])
        .patch("/blueprints/{id}/icon", "blueprint_upload", set_icon)
        .content(Content::File)
        .delete("/blueprints/{id}", "blueprint_delete", delete)
        .query(&["force"])
        .get("/blueprints/{id}/archive", "blueprint_download", archive)
        .patch(
            "/blueprints/{id}/set-visibility",
            "resource_set_visibility",
            set_visibility,
        )
        .takes(Text, &["visibility"])
}

const PLANS_MAX: usize = 100;
const KINDS: [ArchiveKind; 4] = [
    ArchiveKind::TarGz,
    ArchiveKind::Zip,
    ArchiveKind::Tar,
    ArchiveKind::TarBz2,
];

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let query = query.as_deref();
    // Plans are large: a list has them when it names them.
    if !pairs(query)
        .iter()
        .any(|(name, fields)| name == "_include" && fields.split(',').any(|field| field == "plan"))
    {
        return listed(&state, &caller, Resource::BLUEPRINTS, query).await;
    }
    let asked = Asked::read(Resource::BLUEPRINTS, caller.scope(), query)?;
    let page = state
        .store
        .list(Resource::BLUEPRINTS, &asked.narrowed(&state.store).await?)
        .await?;
    if page.items.len() > PLANS_MAX {
        return Err(ApiError::bad(format!(
            "_include: a page can contain at most {PLANS_MAX} plans; lower _size"
        )));
    }
    let mut items = Vec::new();
    for mut object in page.items {
        let plan = state
            .intake
            .plan(tenant_of(&object), object["id"].as_str().unwrap_or_default())
            .await?;
        object["plan"] = compute(move || plan.to_json()).await?;
        items.push(asked.shape(object)?);
    }
    Ok(asked.enveloped(items, page.total, page.filtered).into_response())
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    #[derive(Serialize)]
    struct WithPlan {
        #[serde(flatten)]
        object: Object,
        plan: Plan,
    }

    let asked = Asked::read(Resource::BLUEPRINTS, caller.scope(), query.as_deref())?;
    let Json(mut object) = shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    if !asked.includes("plan") {
        return Ok(Json(asked.shape(object)?).into_response());
    }
    let plan = state.intake.plan(tenant_of(&object), &id).await?;
    // It is a field that may be asked for, and is written without becoming a tree of JSON.
    object["plan"] = Value::Null;
    let mut object = asked.shape(object)?;
    if let Some(fields) = object.as_object_mut() {
        fields.shift_remove("plan");
    }
    Ok(compute(move || Json(WithPlan { object, plan }).into_response()).await?)
}

/// The tenant of something that is shown: a global one may be another's than the caller's.
pub(super) fn tenant_of(object: &Object) -> &str {
    object["tenant_name"].as_str().unwrap_or_default()
}

async fn archive(State(state): State<RestState>, caller: Caller, Path(id): Path<String>) -> Result<Response, ApiError> {
    let Json(blueprint) = shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    let tenant = tenant_of(&blueprint);
    for kind in KINDS {
        let name = format!("{id}.{}", kind.extension());
        let path = format!("uploaded-blueprints/{tenant}/{id}/{name}");
        if state.files.content_name(&path).is_none() {
            continue;
        }
        let bytes = state.files.read(&path).await?;
        let headers = [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
        ];
        return Ok((headers, Body::from(bytes)).into_response());
    }
    Err(StoreError::unknown("Blueprint", id).into())
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::BLUEPRINTS, &id).await?;
    let object = shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    let force = flag(query.as_deref(), "force");
    state.store.blueprint_delete(&own, force).await?;
    for area in ["blueprints", "uploaded-blueprints"] {
        state.files.remove(&format!("{area}/{}/{id}", own.tenant())).await?;
    }
    Ok(object)
}

/// Changes what people may of a blueprint that is there: its labels, all at once, its description, its owner, and who sees it.
async fn change(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: crate::body::Body,
) -> Result<Json<Object>, ApiError> {
    let known = ["labels", "description", "creator", "visibility"];
    let own = caller.own(&state, Resource::BLUEPRINTS, &id).await?;
    if known.iter().all(|field| body.get(field).is_none()) {
        return Err(ApiError::bad(format!("one of {} is required", known.join(", "))));
    }
    let mut change = BlueprintChange {
        description: body.text("description")?.map(str::to_owned),
        visibility: visibility::asked(&caller, &body)?,
        ..BlueprintChange::default()
    };
    if let Some(name) = body.text("creator")? {
        change.creator = Some(owner(&state, &caller, name).await?);
    }
    if let Some(labels) = body.get("labels") {
        let labels = Labels::of_request(labels)?;
        let Json(now) = shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
        change.labels = Some(labels.in_place_of(&now["labels"], &caller.principal.user.username, clock::now()));
    }
    state.store.blueprint_change(&own, &change).await?;
    shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: crate::body::Body,
) -> Result<Json<Object>, ApiError> {
    visibility::set(&state, &caller, Resource::BLUEPRINTS, &id, &body).await
}

/// Puts `icon.png` among the blueprint's files; an empty body removes it.
async fn set_icon(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    icon: Bytes,
) -> Result<Json<Object>, ApiError> {
    let own = caller.own(&state, Resource::BLUEPRINTS, &id).await?;
    let path = format!("blueprints/{}/{id}/icon.png", own.tenant());
    if icon.is_empty() {
        state.files.remove(&path).await?;
    } else if icon.starts_with(b"\x89PNG\r\n\x1a\n") {
        state
            .files
            .put_file(&path, std::io::Cursor::new(icon), 0o644, None, Expected::Anything)
            .await?;
    } else {
        return Err(ApiError::bad("an icon must be a PNG file"));
    }
    shown(&state, &caller, Resource::BLUEPRINTS, &id, None).await
}

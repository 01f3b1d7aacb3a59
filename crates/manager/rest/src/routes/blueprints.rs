//! Routes for existing blueprints: list, get, download, update and delete.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, RawQuery, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use conclave_archive::ArchiveKind;
use conclave_blueprint::Plan;
use conclave_filesync::Expected;
use conclave_runtime::{clock, compute};
use conclave_services::labels::Labels;
use conclave_store::{BlueprintChange, Resource, StoreError};
use serde::Serialize;
use serde_json::Value;

use super::secrets::resolve_owner;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{ListParams, get_resource, list_resources, query_flag, query_pairs};
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::{List, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/blueprints", "blueprint_list", list)
        .lists(Resource::BLUEPRINTS)
        .get("/blueprints/{id}", "blueprint_get", get)
        .patch("/blueprints/{id}", "blueprint_upload", update)
        .fields(Text, &["description", "creator", "visibility"])
        .fields(List, &["labels"])
        .patch("/blueprints/{id}/icon", "blueprint_upload", set_icon)
        .body_kind(BodyKind::File)
        .delete("/blueprints/{id}", "blueprint_delete", delete)
        .query(&["force"])
        .get("/blueprints/{id}/archive", "blueprint_download", archive)
        .patch(
            "/blueprints/{id}/set-visibility",
            "resource_set_visibility",
            set_visibility,
        )
        .fields(Text, &["visibility"])
}

const PLANS_MAX: usize = 100;
const ARCHIVE_KINDS: [ArchiveKind; 4] = [
    ArchiveKind::TarGz,
    ArchiveKind::Zip,
    ArchiveKind::Tar,
    ArchiveKind::TarBz2,
];

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    let query = query.as_deref();
    // Plans are large, so a list only contains them if `_include` names them.
    if !query_pairs(query)
        .iter()
        .any(|(name, fields)| name == "_include" && fields.split(',').any(|field| field == "plan"))
    {
        return list_resources(&state, &caller, Resource::BLUEPRINTS, query).await;
    }
    let params = ListParams::parse(Resource::BLUEPRINTS, caller.scope(), query)?;
    let page = state
        .store
        .list(Resource::BLUEPRINTS, &params.filtered_query(&state.store).await?)
        .await?;
    if page.items.len() > PLANS_MAX {
        return Err(ApiError::bad_request(format!(
            "_include: a page can contain at most {PLANS_MAX} plans; lower _size"
        )));
    }
    let mut items = Vec::new();
    for mut object in page.items {
        let plan = state
            .resource_service
            .plan(tenant_of(&object), object["id"].as_str().unwrap_or_default())
            .await?;
        object["plan"] = compute(move || plan.to_json()).await?;
        items.push(params.select_fields(object)?);
    }
    Ok(params
        .wrap_in_envelope(items, page.total, page.filtered)
        .into_response())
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

    let params = ListParams::parse(Resource::BLUEPRINTS, caller.scope(), query.as_deref())?;
    let Json(mut object) = get_resource(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    if !params.includes("plan") {
        return Ok(Json(params.select_fields(object)?).into_response());
    }
    let plan = state.resource_service.plan(tenant_of(&object), &id).await?;
    // The placeholder lets `_include` select the plan. The plan itself is serialized directly, without building a JSON
    // tree.
    object["plan"] = Value::Null;
    let mut object = params.select_fields(object)?;
    if let Some(fields) = object.as_object_mut() {
        fields.shift_remove("plan");
    }
    Ok(compute(move || Json(WithPlan { object, plan }).into_response()).await?)
}

/// Returns the tenant of an object. A global object may belong to a tenant other than the caller's.
pub(super) fn tenant_of(object: &Object) -> &str {
    object["tenant_name"].as_str().unwrap_or_default()
}

async fn archive(State(state): State<RestState>, caller: Caller, Path(id): Path<String>) -> Result<Response, ApiError> {
    let Json(blueprint) = get_resource(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    let tenant = tenant_of(&blueprint);
    for kind in ARCHIVE_KINDS {
        let name = format!("{id}.{}", kind.extension());
        let path = format!("uploaded-blueprints/{tenant}/{id}/{name}");
        if state.files.content_hash_hex(&path).is_none() {
            continue;
        }
        let bytes = state.files.read(&path).await?;
        let headers = [
            (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
            (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
        ];
        return Ok((headers, Body::from(bytes)).into_response());
    }
    Err(StoreError::not_found("Blueprint", id).into())
}

async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::BLUEPRINTS, &id).await?;
    let object = get_resource(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
    let force = query_flag(query.as_deref(), "force");
    state.store.blueprint_delete(&target, force).await?;
    for area in ["blueprints", "uploaded-blueprints"] {
        state.files.remove(&format!("{area}/{}/{id}", target.tenant())).await?;
    }
    Ok(object)
}

/// Updates the editable fields of a blueprint: labels (replaced as a set), description, owner and visibility.
async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: crate::body::Body,
) -> Result<Json<Object>, ApiError> {
    let editable_fields = ["labels", "description", "creator", "visibility"];
    let target = caller.modifiable(&state, Resource::BLUEPRINTS, &id).await?;
    if editable_fields.iter().all(|field| body.get(field).is_none()) {
        return Err(ApiError::bad_request(format!(
            "one of {} is required",
            editable_fields.join(", ")
        )));
    }
    let mut change = BlueprintChange {
        description: body.string("description")?.map(str::to_owned),
        visibility: visibility::from_body(&caller, &body)?,
        ..BlueprintChange::default()
    };
    if let Some(name) = body.string("creator")? {
        change.creator = Some(resolve_owner(&state, &caller, name).await?);
    }
    if let Some(labels) = body.get("labels") {
        let labels = Labels::from_request(labels)?;
        let Json(current) = get_resource(&state, &caller, Resource::BLUEPRINTS, &id, None).await?;
        change.labels = Some(labels.replace_stored(&current["labels"], &caller.principal.user.username, clock::now()));
    }
    state.store.blueprint_change(&target, &change).await?;
    get_resource(&state, &caller, Resource::BLUEPRINTS, &id, None).await
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: crate::body::Body,
) -> Result<Json<Object>, ApiError> {
    visibility::set(&state, &caller, Resource::BLUEPRINTS, &id, &body).await
}

/// Stores `icon.png` in the blueprint's files. An empty body removes it.
async fn set_icon(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    icon: Bytes,
) -> Result<Json<Object>, ApiError> {
    let target = caller.modifiable(&state, Resource::BLUEPRINTS, &id).await?;
    let path = format!("blueprints/{}/{id}/icon.png", target.tenant());
    if icon.is_empty() {
        state.files.remove(&path).await?;
    } else if icon.starts_with(b"\x89PNG\r\n\x1a\n") {
        state
            .files
            .put_file(&path, std::io::Cursor::new(icon), 0o644, None, Expected::Anything)
            .await?;
    } else {
        return Err(ApiError::bad_request("an icon must be a PNG file"));
    }
    get_resource(&state, &caller, Resource::BLUEPRINTS, &id, None).await
}

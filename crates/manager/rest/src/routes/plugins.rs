//! Routes for plugins: upload, list, download and labels (docs/plugins.md).

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_services::PluginUpload;
use conclave_store::{PluginPatch, PluginRow, Resource, StoreError, Visibility};
use serde_json::json;
use uuid::Uuid;

use super::{UPLOAD_BUDGET, UPLOAD_BYTES_MAX, create_upload_dir};
use crate::body::{Body, parse_bool};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{envelope, get_resource, list_resources, query_flag, query_pairs};
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::{Any, Boolean, Text};
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/plugins", "plugin_upload", upload)
        .body_kind(BodyKind::File)
        .body_limit(UPLOAD_BYTES_MAX)
        .get("/plugins", "plugin_list", list)
        .lists(Resource::PLUGINS)
        .get("/plugins/{id}", "plugin_get", get)
        .delete("/plugins/{id}", "plugin_delete", delete)
        .fields(Boolean, &["force"])
        .patch("/plugins/{id}", "plugin_upload", update)
        .fields(Text, &["creator"])
        .fields(Any, &["labels", "blueprint_labels", "resource_tags"])
        .get("/plugins/{id}/archive", "plugin_download", archive)
        .get("/plugins/{id}/yaml", "plugin_download", yaml)
        .patch(
            "/plugins/{id}/set-visibility",
            "resource_set_visibility",
            set_visibility,
        )
        .fields(Text, &["visibility"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    list_resources(&state, &caller, Resource::PLUGINS, query.as_deref()).await
}

async fn get(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    get_resource(&state, &caller, Resource::PLUGINS, &id, query.as_deref()).await
}

/// Returns the plugin with this ID, if the caller can see it.
pub(super) async fn find_plugin(state: &RestState, caller: &Caller, id: &str) -> Result<PluginRow, ApiError> {
    let id = Uuid::parse_str(id).map_err(|_| StoreError::not_found("Plugin", id))?;
    Ok(state.store.plugin_get(&caller.reader()?, id).await?)
}

/// The query parameters of an upload.
#[derive(Default)]
struct UploadParams {
    visibility: Visibility,
    title: Option<String>,
    id: Option<Uuid>,
    url: Option<String>,
}

impl UploadParams {
    fn parse(caller: &Caller, query: Option<&str>) -> Result<Self, ApiError> {
        let mut params = Self::default();
        let (mut visibility_name, mut private) = (None, None);
        for (key, value) in query_pairs(query) {
            match key.as_str() {
                "visibility" => visibility_name = Some(value),
                "private_resource" => private = value.eq_ignore_ascii_case("true").then_some(true),
                "plugin_archive_url" => params.url = Some(value),
                "title" => params.title = Some(value),
                "id" => {
                    let id = Uuid::parse_str(&value);
                    params.id = Some(id.map_err(|_| ApiError::bad_request(format!("id: {value:?} is not a UUID")))?);
                }
                _ => {
                    return Err(ApiError::bad_request(format!(
                        "this manager does not support {key} for plugins"
                    )));
                }
            }
        }
        params.visibility = visibility::parse(caller, visibility_name.as_deref(), private)?.unwrap_or_default();
        Ok(params)
    }
}

/// Uploads a wagon, a zip of a wagon with its YAML files, or a bundle of several plugins. Either all plugins are stored
/// or none.
async fn upload(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    request: Request,
) -> Result<Response, ApiError> {
    let (creator, params) = (caller.creator()?, UploadParams::parse(&caller, query.as_deref())?);
    let upload_dir = create_upload_dir(&state, request.headers())?;
    let archive = upload_dir.path().join("received");
    let body = request.into_body().into_data_stream();
    match &params.url {
        Some(url) => crate::fetch::fetch(&state, url, &archive, UPLOAD_BUDGET.max_bytes).await?,
        None => {
            state.files.receive(body, &archive, UPLOAD_BUDGET).await?;
        }
    }
    let upload = PluginUpload {
        archive,
        visibility: params.visibility,
        title: params.title,
        id: params.id,
    };
    let stored = state.resource_service.upload_plugins(&creator, upload).await?;
    let mut objects = Vec::new();
    for id in &stored.ids {
        objects.push(
            get_resource(&state, &caller, Resource::PLUGINS, &id.to_string(), None)
                .await?
                .0,
        );
    }
    if !stored.is_bundle {
        return Ok((StatusCode::CREATED, Json(objects.remove(0))).into_response());
    }
    let total = i64::try_from(objects.len()).unwrap_or(i64::MAX);
    Ok((StatusCode::CREATED, envelope(objects, total, total, 0)).into_response())
}

/// Deletes a plugin. Without `force`, the request is rejected while blueprints use the plugin, because their
/// deployments could not be installed on a manager that has no environment for it yet.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Bytes,
) -> Result<Json<Object>, ApiError> {
    let body = if body.is_empty() {
        json!({})
    } else {
        serde_json::from_slice(&body).map_err(|error| ApiError::bad_request(format!("the request body: {error}")))?
    };
    let target = caller.modifiable(&state, Resource::PLUGINS, &id).await?;
    let plugin = find_plugin(&state, &caller, &id).await?;
    if !parse_bool(&body, "force")? {
        let blueprints = state.store.plugin_blueprints(&plugin).await?;
        if !blueprints.is_empty() {
            let message = format!(
                "Plugin \"{id}\" is currently in use in blueprints: {}. You can \"force\" plugin removal if needed.",
                blueprints.join(", ")
            );
            return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "plugin_in_use", message));
        }
    }
    let object = get_resource(&state, &caller, Resource::PLUGINS, &id, None).await?;
    super::plugin_hosts::uninstall(&state, &plugin, &object).await?;
    state.store.plugin_delete(&target).await?;
    state.resource_service.remove_plugin_files(plugin.id).await;
    Ok(object)
}

async fn archive(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let plugin = find_plugin(&state, &caller, &id).await?;
    if query_flag(query.as_deref(), "full_archive") {
        let mut files = Vec::new();
        for name in plugin.yaml_files.iter().chain([&plugin.package.archive_name]) {
            files.push((
                name.clone(),
                state.files.read(&format!("plugins/{}/{name}", plugin.id)).await?,
            ));
        }
        return crate::zip_download::zip_response(&state, &plugin.id.to_string(), move |zip| {
            files.into_iter().try_for_each(|(name, content)| {
                zip.start_file(name, zip::write::SimpleFileOptions::default())?;
                Ok(std::io::Write::write_all(zip, &content)?)
            })
        })
        .await;
    }
    file_response(&state, &plugin, &plugin.package.archive_name).await
}

/// Returns the YAML file for a DSL version such as `1_3`. Falls back to `plugin.yaml`, and then to the first YAML file.
async fn yaml(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let plugin = find_plugin(&state, &caller, &id).await?;
    let dsl_version = query_pairs(query.as_deref())
        .into_iter()
        .find(|(key, _)| key == "dsl_version");
    let suffix = dsl_version.map(|(_, version)| format!("{}.yaml", version.trim_start_matches("cloudify_dsl_")));
    let files = &plugin.yaml_files;
    let versioned = suffix.and_then(|suffix| files.iter().find(|name| name.ends_with(&suffix)));
    let default_file = || {
        files
            .iter()
            .find(|name| !name.ends_with(|c: char| c.is_ascii_digit()) && *name == "plugin.yaml")
    };
    let chosen = versioned.or_else(default_file).or(files.first());
    let missing = || ApiError::not_found(format!("plugin `{id}` was uploaded without a YAML file"));
    file_response(&state, &plugin, chosen.ok_or_else(missing)?).await
}

async fn file_response(state: &RestState, plugin: &PluginRow, name: &str) -> Result<Response, ApiError> {
    let reader = state.files.open(format!("plugins/{}/{name}", plugin.id)).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, reader.size().to_string()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
    ];
    Ok((headers, axum::body::Body::from_stream(reader.read_all())).into_response())
}

async fn update(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    // An empty object is accepted, because it removes the last value.
    let object = |key: &str| match body.get(key) {
        Some(value) if !value.is_object() => Err(ApiError::bad_request(format!("{key}: an object is expected"))),
        value => Ok(value.cloned()),
    };
    let creator = body.string("creator")?.map(str::to_owned);
    if creator.is_some() {
        caller.authorize("set_owner")?;
    }
    let patch = PluginPatch {
        creator,
        labels: object("labels")?,
        blueprint_labels: object("blueprint_labels")?,
        resource_tags: object("resource_tags")?,
    };
    let target = caller.modifiable(&state, Resource::PLUGINS, &id).await?;
    state.store.plugin_patch(&target, &patch).await?;
    get_resource(&state, &caller, Resource::PLUGINS, &id, None).await
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    visibility::set(&state, &caller, Resource::PLUGINS, &id, &body).await
}

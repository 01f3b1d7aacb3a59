//! Plugins: upload, lists, files and labels (docs/plugins.md).

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_intake::PluginUpload;
use conclave_store::{PluginPatch, PluginRow, Resource, StoreError, Visibility};
use serde_json::json;
use uuid::Uuid;

use super::{UPLOAD, UPLOAD_BYTES_MAX, room_for};
use crate::body::{Body, truth};
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{envelope, flag, listed, pairs, shown};
use crate::shape::Content;
use crate::shape::Kind::{Any, Flag, Text};
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/plugins", "plugin_upload", upload)
        .content(Content::File)
        .bodies_up_to(UPLOAD_BYTES_MAX)
        .get("/plugins", "plugin_list", list)
        .lists(Resource::PLUGINS)
        .get("/plugins/{id}", "plugin_get", one)
        .delete("/plugins/{id}", "plugin_delete", delete)
        .takes(Flag, &["force"])
        .patch("/plugins/{id}", "plugin_upload", change)
        .takes(Text, &["creator"])
        .takes(Any, &["labels", "blueprint_labels", "resource_tags"])
        .get("/plugins/{id}/archive", "plugin_download", archive)
        .get("/plugins/{id}/yaml", "plugin_download", yaml)
        .patch(
            "/plugins/{id}/set-visibility",
            "resource_set_visibility",
            set_visibility,
        )
        .takes(Text, &["visibility"])
}

async fn list(State(state): State<RestState>, caller: Caller, RawQuery(query): RawQuery) -> Result<Response, ApiError> {
    listed(&state, &caller, Resource::PLUGINS, query.as_deref()).await
}

async fn one(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Json<Object>, ApiError> {
    shown(&state, &caller, Resource::PLUGINS, &id, query.as_deref()).await
}

/// The plugin of a path, if the caller sees it.
pub(super) async fn found(state: &RestState, caller: &Caller, id: &str) -> Result<PluginRow, ApiError> {
    let id = Uuid::parse_str(id).map_err(|_| StoreError::unknown("Plugin", id))?;
    Ok(state.store.plugin_get(&caller.reader()?, id).await?)
}

/// What an upload's query says.
#[derive(Default)]
struct Wishes {
    visibility: Visibility,
    title: Option<String>,
    id: Option<Uuid>,
    url: Option<String>,
}

impl Wishes {
    fn read(caller: &Caller, query: Option<&str>) -> Result<Self, ApiError> {
        let mut wishes = Self::default();
        let (mut named, mut private) = (None, None);
        for (key, value) in pairs(query) {
            match key.as_str() {
                "visibility" => named = Some(value),
                "private_resource" => private = value.eq_ignore_ascii_case("true").then_some(true),
                "plugin_archive_url" => wishes.url = Some(value),
                "title" => wishes.title = Some(value),
                "id" => {
                    let id = Uuid::parse_str(&value);
                    wishes.id = Some(id.map_err(|_| ApiError::bad(format!("id: {value:?} is not a UUID")))?);
                }
                _ => {
                    return Err(ApiError::bad(format!(
                        "this manager does not support {key} for plugins"
                    )));
                }
            }
        }
        wishes.visibility = visibility::read(caller, named.as_deref(), private)?.unwrap_or_default();
        Ok(wishes)
    }
}

/// Takes a wagon, a zip of one with its YAML files, or a bundle of several: all of it or nothing.
async fn upload(
    State(state): State<RestState>,
    caller: Caller,
    RawQuery(query): RawQuery,
    request: Request,
) -> Result<Response, ApiError> {
    let (by, wishes) = (caller.creator()?, Wishes::read(&caller, query.as_deref())?);
    let room = room_for(&state, request.headers())?;
    let archive = room.path().join("received");
    let body = request.into_body().into_data_stream();
    match &wishes.url {
        Some(url) => crate::fetch::fetch(&state, url, &archive, UPLOAD.bytes).await?,
        None => {
            state.files.receive(body, &archive, UPLOAD).await?;
        }
    }
    let upload = PluginUpload {
        archive,
        visibility: wishes.visibility,
        title: wishes.title,
        id: wishes.id,
    };
    let stored = state.intake.upload_plugins(&by, upload).await?;
    let mut objects = Vec::new();
    for id in &stored.ids {
        objects.push(
            shown(&state, &caller, Resource::PLUGINS, &id.to_string(), None)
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

/// Refused while blueprints use it, unless it is forced: their deployments could not be installed on a manager that has no environment yet.
async fn delete(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Bytes,
) -> Result<Json<Object>, ApiError> {
    let body = if body.is_empty() {
        json!({})
    } else {
        serde_json::from_slice(&body).map_err(|error| ApiError::bad(format!("the request body: {error}")))?
    };
    let own = caller.own(&state, Resource::PLUGINS, &id).await?;
    let plugin = found(&state, &caller, &id).await?;
    if !truth(&body, "force")? {
        let users = state.store.plugin_users(&plugin).await?;
        if !users.is_empty() {
            let message = format!(
                "Plugin \"{id}\" is currently in use in blueprints: {}. You can \"force\" plugin removal if needed.",
                users.join(", ")
            );
            return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "plugin_in_use", message));
        }
    }
    let object = shown(&state, &caller, Resource::PLUGINS, &id, None).await?;
    super::plugin_hosts::uninstall(&state, &plugin, &object).await?;
    state.store.plugin_delete(&own).await?;
    state.intake.remove_plugin_files(plugin.id).await;
    Ok(object)
}

async fn archive(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let plugin = found(&state, &caller, &id).await?;
    if flag(query.as_deref(), "full_archive") {
        let mut files = Vec::new();
        for name in plugin.yaml_files.iter().chain([&plugin.package.archive_name]) {
            files.push((
                name.clone(),
                state.files.read(&format!("plugins/{}/{name}", plugin.id)).await?,
            ));
        }
        return crate::zipped::zipped(&state, &plugin.id.to_string(), move |zip| {
            files.into_iter().try_for_each(|(name, content)| {
                zip.start_file(name, zip::write::SimpleFileOptions::default())?;
                Ok(std::io::Write::write_all(zip, &content)?)
            })
        })
        .await;
    }
    file(&state, &plugin, &plugin.package.archive_name).await
}

/// The file for a version of the language, such as `1_3`; else `plugin.yaml`, or what there is.
async fn yaml(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let plugin = found(&state, &caller, &id).await?;
    let wanted = pairs(query.as_deref())
        .into_iter()
        .find(|(key, _)| key == "dsl_version");
    let ending = wanted.map(|(_, version)| format!("{}.yaml", version.trim_start_matches("cloudify_dsl_")));
    let files = &plugin.yaml_files;
    let own = ending.and_then(|ending| files.iter().find(|name| name.ends_with(&ending)));
    let plain = || {
        files
            .iter()
            .find(|name| !name.ends_with(|c: char| c.is_ascii_digit()) && *name == "plugin.yaml")
    };
    let chosen = own.or_else(plain).or(files.first());
    let missing = || ApiError::not_found(format!("plugin `{id}` was uploaded without a YAML file"));
    file(&state, &plugin, chosen.ok_or_else(missing)?).await
}

async fn file(state: &RestState, plugin: &PluginRow, name: &str) -> Result<Response, ApiError> {
    let reader = state.files.open(format!("plugins/{}/{name}", plugin.id)).await?;
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, reader.size().to_string()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
    ];
    Ok((headers, axum::body::Body::from_stream(reader.read_all())).into_response())
}

async fn change(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    // An empty one takes the last value away.
    let object = |key: &str| match body.get(key) {
        Some(value) if !value.is_object() => Err(ApiError::bad(format!("{key}: an object is expected"))),
        value => Ok(value.cloned()),
    };
    let creator = body.text("creator")?.map(str::to_owned);
    if creator.is_some() {
        caller.may("set_owner")?;
    }
    let patch = PluginPatch {
        creator,
        labels: object("labels")?,
        blueprint_labels: object("blueprint_labels")?,
        resource_tags: object("resource_tags")?,
    };
    let own = caller.own(&state, Resource::PLUGINS, &id).await?;
    state.store.plugin_patch(&own, &patch).await?;
    shown(&state, &caller, Resource::PLUGINS, &id, None).await
}

async fn set_visibility(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<Object>, ApiError> {
    visibility::set(&state, &caller, Resource::PLUGINS, &id, &body).await
}

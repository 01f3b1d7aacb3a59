//! How a blueprint arrives.

use std::path::Path as FilePath;

use axum::Json;
use axum::body::HttpBody as _;
use axum::extract::{FromRequest, Multipart, Path, Request, State};
use axum::http::{StatusCode, header};
use conclave_intake::labels::Labels;
use conclave_intake::{BlueprintUpload, check_lettered_id};
use conclave_store::Resource;
use serde_json::{Map, Value};

use super::{UPLOAD, UPLOAD_BYTES_MAX, room_for};
use crate::body::{only, truth};
use crate::error::ApiError;
use crate::fetch::fetch;
use crate::guard::Caller;
use crate::list::{pairs, shown};
use crate::shape::Content;
use crate::state::{Object, RestState};
use crate::table::Routes;
use crate::visibility;

pub(super) fn routes() -> Routes {
    Routes::default()
        .put("/blueprints/{id}", "blueprint_upload", upload)
        .content(Content::File)
        .query(&PARAMETERS)
        .put("/blueprints/{id}/validate", "blueprint_upload", validate)
        .content(Content::File)
        .query(&PARAMETERS)
        .bodies_up_to(UPLOAD_BYTES_MAX)
}

/// What an upload may say. It is read before it is answered, `async_upload` or not: its execution has ended then.
const PARAMETERS: [&str; 7] = [
    "visibility",
    "private_resource",
    "async_upload",
    "application_file_name",
    BY_ADDRESS,
    "labels",
    "skip_execution",
];
/// Names an archive that the manager is to fetch.
const BY_ADDRESS: &str = "blueprint_archive_url";

async fn validate(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let by = caller.creator()?;
    check_lettered_id("blueprint_id", &id)?;
    let room = room_for(&state, request.headers())?;
    let upload = arrive(&state, &caller, id, request, room.path()).await?;
    state.intake.validate_blueprint(&by, &upload).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn upload(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    request: Request,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let by = caller.creator()?;
    state.intake.check_blueprint_id(&by.reader.tenant, &id).await?;
    let room = room_for(&state, request.headers())?;
    let upload = arrive(&state, &caller, id, request, room.path()).await?;
    state.intake.upload_blueprint(&by, &upload).await?;
    let object = shown(&state, &caller, Resource::BLUEPRINTS, &upload.id, None).await?;
    Ok((StatusCode::CREATED, object))
}

/// What a request hands in, with its archive in `room`.
async fn arrive(
    state: &RestState,
    caller: &Caller,
    id: String,
    request: Request,
    room: &FilePath,
) -> Result<BlueprintUpload, ApiError> {
    let archive = room.join("upload");
    let parameters = Value::Object(receive(state, request, &archive).await?);
    only(&parameters, &PARAMETERS)?;
    if truth(&parameters, "skip_execution")? {
        return Err(ApiError::bad(
            "skip_execution is not supported: this manager parses every uploaded blueprint",
        ));
    }
    let is_private = truth(&parameters, "private_resource")?.then_some(true);
    let main = parameters["application_file_name"]
        .as_str()
        .filter(|name| !name.is_empty());
    let main = percent_encoding::percent_decode_str(main.unwrap_or("blueprint.yaml"));
    Ok(BlueprintUpload {
        id,
        archive,
        main: main.decode_utf8_lossy().into_owned(),
        visibility: visibility::read(caller, parameters["visibility"].as_str(), is_private)?.unwrap_or_default(),
        labels: Labels::of_request(&parameters["labels"])?,
    })
}

/// Writes the archive, and gives the parameters: multipart, or a raw body with parameters in the query (docs/reference/rest-api.md#uploading-a-blueprint).
async fn receive(state: &RestState, request: Request, archive: &FilePath) -> Result<Map<String, Value>, ApiError> {
    let is_multipart = request
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.starts_with("multipart/"));
    if !is_multipart {
        let parameters = pairs(request.uri().query())
            .into_iter()
            .map(|(key, value)| {
                // Labels come as the JSON that they are in forms.
                let json = (key == "labels").then(|| serde_json::from_str(&value).ok()).flatten();
                (key, json.unwrap_or(Value::String(value)))
            })
            .collect::<Map<String, Value>>();
        match address(&parameters) {
            Some(_) if request.body().size_hint().lower() > 0 => return Err(two_archives()),
            Some(url) => fetch(state, url, archive, UPLOAD.bytes).await?,
            None => {
                let body = request.into_body().into_data_stream();
                state.files.receive(body, archive, UPLOAD).await?;
            }
        }
        return Ok(parameters);
    }
    let broken = |error: axum::extract::multipart::MultipartError| ApiError::bad(error.body_text());
    let mut form = Multipart::from_request(request, &())
        .await
        .map_err(|error| ApiError::bad(error.body_text()))?;
    let (mut parameters, mut received) = (Map::new(), false);
    while let Some(field) = form.next_field().await.map_err(broken)? {
        match field.name() {
            Some("params") => {
                let text = field.text().await.map_err(broken)?;
                parameters = serde_json::from_str(&text).map_err(|error| ApiError::bad(format!("params: {error}")))?;
            }
            Some("blueprint_archive") => {
                state.files.receive(field, archive, UPLOAD).await?;
                received = true;
            }
            _ => {}
        }
    }
    match address(&parameters) {
        Some(_) if received => return Err(two_archives()),
        Some(url) => {
            fetch(state, url, archive, UPLOAD.bytes).await?;
            received = true;
        }
        None => {}
    }
    if !received {
        return Err(ApiError::new(
            StatusCode::BAD_REQUEST,
            "upload_missing_file",
            "the form has no field blueprint_archive",
        ));
    }
    Ok(parameters)
}

fn two_archives() -> ApiError {
    ApiError::bad(format!("an archive and {BY_ADDRESS} are mutually exclusive"))
}

/// Where the archive is, when it does not come with the request.
fn address(parameters: &Map<String, Value>) -> Option<&str> {
    parameters
        .get(BY_ADDRESS)
        .and_then(Value::as_str)
        .filter(|url| !url.is_empty())
}

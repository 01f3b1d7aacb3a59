//! Routes for uploading and validating blueprints.

use std::path::Path as FilePath;

use axum::Json;
use axum::body::HttpBody as _;
use axum::extract::{FromRequest, Multipart, Path, Request, State};
use axum::http::{StatusCode, header};
use conclave_net::ReadAhead;
use conclave_services::labels::Labels;
use conclave_services::{BlueprintUpload, check_id_starts_with_letter};
use conclave_store::Resource;
use futures::StreamExt;
use serde_json::{Map, Value};

use super::{UPLOAD_BUDGET, UPLOAD_BYTES_MAX, create_upload_dir};
use crate::body::{parse_bool, reject_unknown_fields};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::fetch::fetch;
use crate::list::{get_resource, query_pairs};
use crate::request_schema::BodyKind;
use crate::route_table::Routes;
use crate::state::{Object, RestState};
use crate::visibility;

const PARAMS_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Routes {
    Routes::default()
        .put("/blueprints/{id}", "blueprint_upload", upload)
        .body_kind(BodyKind::File)
        .query(&PARAMETERS)
        .put("/blueprints/{id}/validate", "blueprint_upload", validate)
        .body_kind(BodyKind::File)
        .query(&PARAMETERS)
        .body_limit(UPLOAD_BYTES_MAX)
}

/// The parameters of an upload. The blueprint is parsed before the response is sent, even with `async_upload`, so the
/// upload's execution has finished by then.
const PARAMETERS: [&str; 7] = [
    "visibility",
    "private_resource",
    "async_upload",
    "application_file_name",
    ARCHIVE_URL_PARAMETER,
    "labels",
    "skip_execution",
];
/// The parameter with the URL of an archive that the manager downloads.
const ARCHIVE_URL_PARAMETER: &str = "blueprint_archive_url";

async fn validate(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let creator = caller.creator()?;
    check_id_starts_with_letter("blueprint_id", &id)?;
    let upload_dir = create_upload_dir(&state, request.headers())?;
    let upload = read_upload(&state, &caller, id, request, upload_dir.path()).await?;
    state.resource_service.validate_blueprint(&creator, &upload).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn upload(
    State(state): State<RestState>,
    caller: Caller,
    Path(id): Path<String>,
    request: Request,
) -> Result<(StatusCode, Json<Object>), ApiError> {
    let creator = caller.creator()?;
    state
        .resource_service
        .check_blueprint_id(&creator.reader.tenant, &id)
        .await?;
    let upload_dir = create_upload_dir(&state, request.headers())?;
    let upload = read_upload(&state, &caller, id, request, upload_dir.path()).await?;
    state.resource_service.upload_blueprint(&creator, &upload).await?;
    let object = get_resource(&state, &caller, Resource::BLUEPRINTS, &upload.id, None).await?;
    Ok((StatusCode::CREATED, object))
}

/// Receives and validates an upload. The archive is stored in `upload_dir`.
async fn read_upload(
    state: &RestState,
    caller: &Caller,
    id: String,
    request: Request,
    upload_dir: &FilePath,
) -> Result<BlueprintUpload, ApiError> {
    let archive = upload_dir.join("upload");
    let parameters = Value::Object(receive(state, request, &archive).await?);
    reject_unknown_fields(&parameters, &PARAMETERS)?;
    if parse_bool(&parameters, "skip_execution")? {
        return Err(ApiError::bad_request(
            "skip_execution is not supported: this manager parses every uploaded blueprint",
        ));
    }
    let is_private = parse_bool(&parameters, "private_resource")?.then_some(true);
    let main = parameters["application_file_name"]
        .as_str()
        .filter(|name| !name.is_empty());
    let main = percent_encoding::percent_decode_str(main.unwrap_or("blueprint.yaml"));
    Ok(BlueprintUpload {
        id,
        archive,
        main: main.decode_utf8_lossy().into_owned(),
        visibility: visibility::parse(caller, parameters["visibility"].as_str(), is_private)?.unwrap_or_default(),
        labels: Labels::from_request(&parameters["labels"])?,
    })
}

/// Writes the archive to a file and returns the parameters. The request is either multipart, or a raw body with the
/// parameters in the query string (docs/reference/rest-api.md#uploading-a-blueprint).
async fn receive(state: &RestState, request: Request, archive: &FilePath) -> Result<Map<String, Value>, ApiError> {
    let is_multipart = request
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.starts_with("multipart/"));
    if !is_multipart {
        let parameters = query_pairs(request.uri().query())
            .into_iter()
            .map(|(key, value)| {
                // Labels are JSON-encoded, as they are in multipart forms.
                let json = (key == "labels").then(|| serde_json::from_str(&value).ok()).flatten();
                (key, json.unwrap_or(Value::String(value)))
            })
            .collect::<Map<String, Value>>();
        match archive_url(&parameters) {
            Some(_) if request.body().size_hint().lower() > 0 => return Err(archive_and_url_error()),
            Some(url) => fetch(state, url, archive, UPLOAD_BUDGET.max_bytes).await?,
            None => {
                let body = request.into_body().into_data_stream();
                state.files.receive(body, archive, UPLOAD_BUDGET).await?;
            }
        }
        return Ok(parameters);
    }
    let multipart_error = |error: axum::extract::multipart::MultipartError| ApiError::bad_request(error.body_text());
    let (request, read_ahead) = ReadAhead::limit(request);
    let mut form = Multipart::from_request(request, &())
        .await
        .map_err(|error| ApiError::bad_request(error.body_text()))?;
    let (mut parameters, mut received) = (Map::new(), false);
    while let Some(field) = form.next_field().await.map_err(multipart_error)? {
        match field.name() {
            Some("params") => {
                let text = field.text().await.map_err(multipart_error)?;
                if text.len() > PARAMS_BYTES_MAX {
                    return Err(ApiError::bad_request(format!(
                        "params: it is larger than {PARAMS_BYTES_MAX} bytes"
                    )));
                }
                parameters =
                    serde_json::from_str(&text).map_err(|error| ApiError::bad_request(format!("params: {error}")))?;
            }
            Some("blueprint_archive") => {
                state
                    .files
                    .receive(field.inspect(|_| read_ahead.progress()), archive, UPLOAD_BUDGET)
                    .await?;
                received = true;
            }
            _ => {}
        }
    }
    match archive_url(&parameters) {
        Some(_) if received => return Err(archive_and_url_error()),
        Some(url) => {
            fetch(state, url, archive, UPLOAD_BUDGET.max_bytes).await?;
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

fn archive_and_url_error() -> ApiError {
    ApiError::bad_request(format!("an archive and {ARCHIVE_URL_PARAMETER} are mutually exclusive"))
}

/// Returns the URL of the archive, if the request specifies one.
fn archive_url(parameters: &Map<String, Value>) -> Option<&str> {
    parameters
        .get(ARCHIVE_URL_PARAMETER)
        .and_then(Value::as_str)
        .filter(|url| !url.is_empty())
}

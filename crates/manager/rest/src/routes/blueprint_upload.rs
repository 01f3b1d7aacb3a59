//! Routes for uploading and validating blueprints (docs/reference/rest-api.md#uploading-a-blueprint).

use axum::Extension;
use axum::body::HttpBody as _;
use axum::extract::multipart::MultipartError;
use axum::extract::{FromRequest, Multipart, Request};
use axum::http::{StatusCode, header};
use conclave_model::{
    Blueprint, BlueprintId, BlueprintState, ErrorCode, New, Strictness, UploadBlueprint, UploadExecution,
};
use conclave_net::ReadAhead;
use conclave_runtime::TempWorkDir;
use conclave_services::{Error, Result, Session};
use futures::StreamExt;

use super::blueprints::render_with_plan;
use crate::audit::UploadedIn;
use crate::input::{Incoming, Input, Parsed, header_str};
use crate::openapi::OperationDescription;
use crate::reply::{GetOptions, Include, Rendered, json_response};
use crate::route_table::Route;
use crate::state::RestState;
use crate::upload::{UPLOAD_BYTES_MAX, UPLOAD_LIMITS, create_upload_dir, fetch, non_empty_url, receive};

const PARAMS_BYTES_MAX: usize = 1 << 20;
/// The name of the received file in its directory.
const ARCHIVE: &str = "upload";

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Uploads a blueprint. The body is a zip or tar archive, or a multipart form with the archive in
        /// `blueprint_archive` and the parameters as JSON in `params`.
        PUT "/blueprints/{id}", BlueprintUpload =>
            upload(id: Path, fields: Query, options: Raw, state: Raw, request: Raw)
                .created().expensive().body_limit(UPLOAD_BYTES_MAX).errors(&[
                    ErrorCode::InvalidBlueprint, ErrorCode::UploadMissingFile, ErrorCode::UrlNotFound,
                ])
                .audited("upload blueprint", "application_file_name blueprint_archive_url:hidden labels visibility \
                    private_resource");
        /// Validates a blueprint without storing it. The request is like an upload. A multipart or asynchronous one
        /// gets a blueprint with the validation's execution; any other gets 204.
        PUT "/blueprints/{id}/validate", BlueprintUpload =>
            validate(id: Path, options: Raw, state: Raw, request: Raw)
                .created().or_status(&[204]).expensive().body_limit(UPLOAD_BYTES_MAX).errors(&[
                    ErrorCode::InvalidBlueprint, ErrorCode::UploadMissingFile, ErrorCode::UrlNotFound,
                ])
                .audited("validate blueprint", "application_file_name blueprint_archive_url:hidden labels visibility \
                    private_resource");
    }
}

/// The options in the query string.
struct QueryOptions(UploadBlueprint);

impl Input for QueryOptions {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        // Labels are JSON-encoded, as they are in multipart forms.
        let labels = request.query.extract_if(.., |(name, _)| name == "labels").last();
        let mut options: UploadBlueprint = request.take_query()?;
        if let Some((name, text)) = labels {
            options.labels = parse_json(&name, &text)?;
        }
        Ok(Self(options))
    }

    fn describe(operation: &mut OperationDescription<'_>) {
        operation.query::<UploadBlueprint>();
    }
}

/// The execution of an asynchronous upload whose warnings the client has not seen.
///
/// `cfy` prints the log of an upload only if its first poll finds that upload unfinished, but the manager finishes an
/// upload before it responds. A cookie therefore marks the uploading client, whose first poll gets the state
/// `validating`. Every other request gets the final state, and no manager has to remember anything.
pub(super) struct UnreadUploadLog(Option<String>);

impl UnreadUploadLog {
    const COOKIE: &str = "conclave_upload";

    fn execution_of(blueprint: &Blueprint) -> Option<String> {
        match &blueprint.upload_execution {
            UploadExecution::Exists(execution) => Some(execution.id.to_string()),
            UploadExecution::Deleted {} => None,
        }
    }

    fn cookie(blueprint: &Blueprint) -> Option<String> {
        let execution = Self::execution_of(blueprint)?;
        Some(format!("{}={execution}; Max-Age=60; HttpOnly", Self::COOKIE))
    }

    pub(super) fn belongs_to(&self, blueprint: &Blueprint) -> bool {
        self.0.is_some() && self.0 == Self::execution_of(blueprint)
    }

    /// Responds to the first poll, and deletes the cookie.
    pub(super) fn render_as_unfinished(mut blueprint: Blueprint, include: &Include) -> Result<Rendered<Blueprint>> {
        blueprint.state = BlueprintState::Validating;
        let deletion = [(header::SET_COOKIE, format!("{}=; Max-Age=0", Self::COOKIE))];
        let response = json_response(include.render(&blueprint)?);
        Ok(Rendered::from_response((deletion, response)))
    }
}

impl Input for UnreadUploadLog {
    async fn extract(request: &mut Incoming) -> Result<Self> {
        let cookies = header_str(&request.parts.headers, "cookie").split(';');
        let mut pairs = cookies.filter_map(|cookie| cookie.trim().split_once('='));
        let found = pairs.find(|(name, _)| *name == Self::COOKIE);
        Ok(Self(found.map(|(_, execution)| execution.to_owned())))
    }
}

fn parse_json<T: Parsed>(name: &str, text: &str) -> Result<T> {
    let value = serde_json::from_str(text).map_err(|error| Error::bad_request(format!("{name}: {error}")))?;
    Ok(conclave_model::parse(name, value, Strictness::Strict)?)
}

async fn upload(
    session: &Session,
    id: New<BlueprintId>,
    fields: GetOptions,
    options: QueryOptions,
    state: RestState,
    request: Request,
) -> Result<Rendered<Blueprint>> {
    let include = Include::of::<Blueprint>(fields._include.as_deref())?;
    session.blueprint_check_id(&id).await?;
    let (dir, options) = receive_upload(&state, request, options.0).await?;
    let is_async = options.async_upload;
    let (blueprint, has_findings) = session
        .blueprint_upload(&id, options, &dir.path().join(ARCHIVE))
        .await?;
    let execution = match &blueprint.upload_execution {
        UploadExecution::Exists(execution) => Some(Extension(UploadedIn(execution.id))),
        UploadExecution::Deleted {} => None,
    };
    let cookie = UnreadUploadLog::cookie(&blueprint).filter(|_| is_async && has_findings);
    // A plan can be far larger than its blueprint. Clients of an asynchronous upload do not expect it yet.
    let text = if is_async {
        include.render(&blueprint)?
    } else {
        render_with_plan(session, blueprint, include).await?
    };
    Ok(Rendered::from_response((
        StatusCode::CREATED,
        execution,
        cookie.map(|cookie| [(header::SET_COOKIE, cookie)]),
        json_response(text),
    )))
}

async fn validate(
    session: &Session,
    id: New<BlueprintId>,
    options: QueryOptions,
    state: RestState,
    request: Request,
) -> Result<Rendered<Blueprint>> {
    session.tenant()?;
    let is_recorded = is_multipart(&request) || options.0.async_upload;
    let (dir, options) = receive_upload(&state, request, options.0).await?;
    let validated = session
        .blueprint_validate(&id, options, &dir.path().join(ARCHIVE), is_recorded)
        .await?;
    Ok(Rendered::or_empty(
        StatusCode::CREATED,
        validated,
        StatusCode::NO_CONTENT,
    ))
}

fn is_multipart(request: &Request) -> bool {
    header_str(request.headers(), "content-type").starts_with("multipart/")
}

/// Writes the archive to a temporary directory, and returns the options. Those of a form replace those of the query.
async fn receive_upload(
    state: &RestState,
    request: Request,
    mut options: UploadBlueprint,
) -> Result<(TempWorkDir, UploadBlueprint)> {
    let dir = create_upload_dir(state, request.headers()).await?;
    let archive = dir.path().join(ARCHIVE);
    let has_archive = if is_multipart(&request) {
        receive_form(state, request, &archive, &mut options).await?
    } else if non_empty_url(options.blueprint_archive_url.as_ref()).is_some() {
        request.body().size_hint().lower() > 0
    } else {
        receive(state, request, None, &archive, UPLOAD_LIMITS)
            .await
            .map(|()| true)?
    };
    match (has_archive, non_empty_url(options.blueprint_archive_url.as_ref())) {
        (true, None) => {}
        (false, Some(url)) => fetch(state, url, &archive, UPLOAD_LIMITS.max_bytes).await?,
        (true, Some(_)) => {
            return Err(Error::bad_request(
                "an archive and blueprint_archive_url are mutually exclusive",
            ));
        }
        (false, None) => {
            return Err(Error::new(
                ErrorCode::UploadMissingFile,
                "the form has no field blueprint_archive",
            ));
        }
    }
    if let Some(name) = &mut options.application_file_name {
        *name = percent_encoding::percent_decode_str(name)
            .decode_utf8_lossy()
            .into_owned();
    }
    Ok((dir, options))
}

/// Returns whether the form had an archive.
async fn receive_form(
    state: &RestState,
    request: Request,
    archive: &std::path::Path,
    options: &mut UploadBlueprint,
) -> Result<bool> {
    let invalid = |error: MultipartError| Error::bad_request(error.body_text());
    let (request, read_ahead) = ReadAhead::limit(request);
    let form = Multipart::from_request(request, &()).await;
    let mut form = form.map_err(|error| Error::bad_request(error.body_text()))?;
    let mut has_archive = false;
    while let Some(field) = form.next_field().await.map_err(invalid)? {
        match field.name() {
            Some("params") => {
                let text = field.text().await.map_err(invalid)?;
                if text.len() > PARAMS_BYTES_MAX {
                    return Err(Error::bad_request(format!(
                        "params: it is larger than {PARAMS_BYTES_MAX} bytes"
                    )));
                }
                *options = parse_json("params", &text)?;
            }
            Some("blueprint_archive") => {
                let chunks = field.inspect(|_| read_ahead.progress());
                state.files.receive(chunks, archive, UPLOAD_LIMITS).await?;
                has_archive = true;
            }
            _ => {}
        }
    }
    Ok(has_archive)
}

//! The blueprint upload page. A valid blueprint is stored. Otherwise, each validation error is shown in its source.

use std::sync::Arc;

use axum::extract::{FromRequest, Multipart, Request};
use axum::response::{IntoResponse, Redirect, Response};
use conclave_auth::Permission;
use conclave_model::{BlueprintDiagnostic, BlueprintErrorDetails, stored};
use conclave_net::ReadAhead;
use http::{Method, StatusCode};
use maud::{Markup, html};
use serde_json::json;

use super::commands::render_differing_commands;
use super::multipart::{multipart_error, read_field, read_text_field, stream_to_api};
use crate::api::{ApiError, ApiRequest, encode, resource_path};
use crate::form_data::FormData;
use crate::formatting::pluralize;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

/// Size limit for a directory upload, which is packed in memory.
const DIR_BYTES_MAX: usize = 64 << 20;
/// Size limit for the form without the contents of its files.
const NAMES_BYTES_MAX: usize = 2 << 20;
const DEFAULT_MAIN_FILE: &str = "blueprint.yaml";
const ARCHIVE_EXTENSIONS: [&str; 5] = [".tar.gz", ".tgz", ".tar.bz2", ".tar", ".zip"];

/// The text fields of the upload form.
#[derive(Default)]
struct UploadFields {
    id: String,
    main: String,
    url: String,
    /// The name of the selected archive or YAML file, or else the path of a file in the selected directory.
    selected: String,
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    Ok(render(&visitor, &UploadFields::default(), None))
}

fn render(visitor: &Visitor, fields: &UploadFields, error: Option<&ApiError>) -> Page {
    let body = error.and_then(|error| error.body.as_ref());
    let details = json!(body.map(|body| &body.details));
    let diagnostics = stored::read::<BlueprintErrorDetails>(&details).faults;
    let main = html! {
        p.crumb { a.plain href=(visitor.page_url("/blueprints")) { "Blueprints" } }
        div.head { div {
            h1 { "Upload blueprint" }
            @if error.is_some() {
                @let status = if diagnostics.is_empty() {
                    "Upload failed.".to_owned()
                } else {
                    format!("Validation failed: {}.", pluralize(diagnostics.len(), "error"))
                };
                (crate::components::status_line(StatusIcon::Failed, status, "The blueprint was not stored."))
            }
        } }
        div.split.near {
            div.stack {
                div role="alert" {
                    @if !diagnostics.is_empty() {
                        ol.stack {
                            @for (at, diagnostic) in diagnostics.iter().enumerate() {
                                (render_diagnostic(at, diagnostic, diagnostics.len()))
                            }
                        }
                    }
                    @else if let Some(error) = error {
                        p.say { (StatusIcon::Failed.decorative()) span { (error.message) } }
                    }
                }
                (render_form(visitor, fields))
            }
            aside.area.stack {
                section {
                    h2 { "Archive format" }
                    p {
                        "A zip or tar archive with a "
                        code { (DEFAULT_MAIN_FILE) }
                        " and the files that it references. The files may be inside a single top-level directory."
                    }
                }
            }
        }
    };
    Page::new("Upload blueprint", Tab::Blueprints, main)
}

fn render_form(visitor: &Visitor, fields: &UploadFields) -> Markup {
    html! {
        form.form #upload method="post" enctype="multipart/form-data" data-derives="derive" {
            div.field {
                label for="id" { "Name " span.dim { "(defaults to the file or directory name)" } }
                input #id name="id" value=(fields.id) autocomplete="off";
            }
            div.field {
                label for="main" { "Main file" }
                input #main name="main" value=(if fields.main.is_empty() { DEFAULT_MAIN_FILE } else { &fields.main })
                    autocomplete="off";
            }
            div.cols {
                div.field {
                    label for="archive" { "Archive or YAML file" }
                    input.drop-here #archive name="archive" type="file"
                        accept={(ARCHIVE_EXTENSIONS.join(",")) ",.yaml,.yml"} aria-describedby="archive-why";
                    small #archive-why { "Select a file or drop it here." }
                }
                div.field {
                    label for="folder" { "Or a directory" }
                    input.drop-here #folder name="folder" type="file" webkitdirectory aria-describedby="folder-why";
                    small #folder-why { "Select the directory that contains the main file." }
                }
            }
            div.field {
                label for="url" { "Or the URL of an archive" }
                input #url name="url" type="url" value=(fields.url) autocomplete="off";
            }
            div.row { button.main data-result="The blueprint was uploaded." { "Validate and upload" } }
            (render_differing_commands(visitor, fields.command_request().as_slice(), &[]))
        }
    }
}

/// Renders a validation error with its source lines and a link to the next error.
fn render_diagnostic(at: usize, diagnostic: &BlueprintDiagnostic, all: usize) -> Markup {
    let location = match (diagnostic.file.as_str(), diagnostic.line) {
        ("", _) => String::new(),
        (file, 0) => file.to_owned(),
        (file, line) => format!("{file}, line {line}"),
    };
    html! {
        li id={"fault" (at)} {
            div.fault {
                (StatusIcon::Failed.with_aria_label("Error"))
                div {
                    h3 { (diagnostic.message) }
                    @if let Some(suggestion) = &diagnostic.suggestion {
                        p { "Did you mean " code { (suggestion) } "?" }
                    }
                    p.dim { (location) }
                }
                @if all > 1 { a.dim href={"#fault" ((at + 1) % all)} { "Next" } }
            }
            @if !diagnostic.source.is_empty() {
                ol.source tabindex="0" aria-label={"Source, " (location)} {
                    @for source_line in &diagnostic.source {
                        li.at[source_line.line == diagnostic.line] data-n=(source_line.line) {
                            @if source_line.line == diagnostic.line {
                                (highlight_token(&source_line.text, diagnostic.column))
                            }
                            @else { span { (source_line.text) } }
                        }
                    }
                }
            }
        }
    }
}

/// Renders a source line and highlights the token that starts at `column`.
fn highlight_token(line: &str, column: u64) -> Markup {
    let column = usize::try_from(column).unwrap_or_default();
    let start = line
        .char_indices()
        .nth(column.saturating_sub(1))
        .map_or(line.len(), |(at, _)| at);
    let (before, rest) = line.split_at(start);
    let end = match rest.chars().next().filter(|quote| "'\"".contains(*quote)) {
        Some(quote) => rest[1..].find(quote).map_or(rest.len(), |end| end + 2),
        None => rest.find([' ', ',', ']', '}', '#']).unwrap_or(rest.len()),
    };
    let (word, after) = rest.split_at(end);
    html! { span { (before) mark { (word) } (after) } }
}

/// Reads the form fields in order and streams the archive to the API.
pub(super) async fn submit(visitor: Arc<Visitor>, request: Request) -> Response {
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    if content_type.is_some_and(|name| name.as_bytes().starts_with(b"application/x-www-form-urlencoded")) {
        let Ok(body) = axum::body::to_bytes(request.into_body(), NAMES_BYTES_MAX).await else {
            return StatusCode::PAYLOAD_TOO_LARGE.into_response();
        };
        let fields = UploadFields::without_files(&FormData(serde_urlencoded::from_bytes(&body).unwrap_or_default()));
        return page_response(&visitor, StatusCode::OK, render(&visitor, &fields, None)).await;
    }
    let (request, read_ahead) = ReadAhead::limit(request);
    let mut multipart = match Multipart::from_request(request, &()).await {
        Ok(multipart) => multipart,
        Err(rejection) => return rejection.into_response(),
    };
    let mut fields = UploadFields::default();
    let result = receive(&visitor, &mut multipart, &read_ahead, &mut fields).await;
    match result {
        Ok(id) => Redirect::to(&visitor.resource_url("blueprints", &id)).into_response(),
        Err(error) => page_response(&visitor, error.status, render(&visitor, &fields, Some(&error))).await,
    }
}

/// Uploads the blueprint and returns its ID.
async fn receive(
    visitor: &Visitor,
    multipart: &mut Multipart,
    read_ahead: &ReadAhead,
    fields: &mut UploadFields,
) -> Result<String, ApiError> {
    // The permission is checked before any data is buffered.
    if !visitor.permissions().await?.allows(Permission::BlueprintUpload) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "You do not have permission to upload blueprints in this tenant.",
        ));
    }
    let mut packed = tar::Builder::new(Vec::new());
    let mut dir = None;
    while let Some(field) = multipart.next_field().await.map_err(multipart_error)? {
        let file = field.file_name().unwrap_or_default().to_owned();
        match field.name() {
            Some("id") => fields.id = read_text_field(field).await?,
            Some("main") => fields.main = read_text_field(field).await?,
            Some("url") => fields.url = read_text_field(field).await?,
            Some("archive") if file.ends_with(".yaml") || file.ends_with(".yml") => {
                pack(
                    &mut packed,
                    &format!("blueprint/{file}"),
                    &read_field(field, 0, DIR_BYTES_MAX, "The file is too large.", Some(read_ahead)).await?,
                )?;
                (dir, fields.main) = (file.rsplit_once('.').map(|(name, _)| name.to_owned()), file.clone());
            }
            Some("archive") if !file.is_empty() => {
                let (id, path) = fields.upload_target(&file);
                return stream_to_api(visitor, (Method::PUT, &path), field, read_ahead)
                    .await
                    .map(|()| id);
            }
            Some("folder") if !file.is_empty() && !file.contains("/.git/") => {
                let content = read_field(
                    field,
                    packed.get_ref().len(),
                    DIR_BYTES_MAX,
                    "The directory is too large. Upload it as an archive.",
                    Some(read_ahead),
                )
                .await?;
                pack(&mut packed, &file, &content)?;
                read_ahead.progress();
                dir = file.split('/').next().map(str::to_owned);
            }
            _ => {}
        }
    }
    let ((id, path), body) = match (dir, fields.url.trim()) {
        (Some(dir), _) => (fields.upload_target(&dir), packed.into_inner().map_err(pack_error)?),
        (None, "") => {
            return Err(ApiError::new(
                StatusCode::BAD_REQUEST,
                "Select a file or a directory, or enter a URL.",
            ));
        }
        (None, url) => {
            let (id, path) = fields.upload_target(last_segment(url));
            (
                (id, format!("{path}&blueprint_archive_url={}", encode(url))),
                Vec::new(),
            )
        }
    };
    visitor.api.upload(Method::PUT, &path, body.into()).await.map(|()| id)
}

fn last_segment(url: &str) -> &str {
    url.split('?')
        .next()
        .and_then(|url| url.rsplit('/').next())
        .unwrap_or_default()
}

/// Adds a file to an archive.
pub(super) fn pack(packed: &mut tar::Builder<Vec<u8>>, path: &str, content: &[u8]) -> Result<(), ApiError> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    packed.append_data(&mut header, path, content).map_err(pack_error)
}

pub(super) fn pack_error(error: std::io::Error) -> ApiError {
    ApiError::new(
        StatusCode::BAD_REQUEST,
        format!("Failed to archive the directory: {error}"),
    )
}

impl UploadFields {
    /// Reads the fields that the script sends for the command, which have names in place of files.
    fn without_files(fields: &FormData) -> Self {
        let selected = [fields.get("archive"), fields.get("folder")]
            .into_iter()
            .find(|name| !name.is_empty());
        Self {
            id: fields.get("id").to_owned(),
            main: fields.get("main").to_owned(),
            url: fields.get("url").to_owned(),
            selected: selected.unwrap_or_default().to_owned(),
        }
    }

    /// Returns the upload with the path that `cfy` takes in place of its content.
    fn command_request(&self) -> Option<ApiRequest> {
        let main = Some(self.main.as_str())
            .filter(|main| !main.is_empty())
            .unwrap_or(DEFAULT_MAIN_FILE);
        let selected = self.selected.as_str();
        let yaml_name = selected.strip_suffix(".yaml").or(selected.strip_suffix(".yml"));
        let (name, file, main) = match (selected.split_once('/'), yaml_name, self.url.trim()) {
            (Some((directory, _)), ..) => (directory, format!("{directory}/{main}"), None),
            (_, Some(name), _) => (name, selected.to_owned(), None),
            _ if !selected.is_empty() => (selected, selected.to_owned(), Some(main)),
            (.., "") => return None,
            (.., url) => (last_segment(url), url.to_owned(), Some(main)),
        };
        let path = resource_path("blueprints", &self.upload_target(name).0);
        Some((Method::PUT, path, json!({"file": file, "application_file_name": main})))
    }

    /// Returns the blueprint's ID and the API path for uploading it.
    fn upload_target(&self, file: &str) -> (String, String) {
        let file = ARCHIVE_EXTENSIONS
            .iter()
            .find_map(|extension| file.strip_suffix(extension))
            .unwrap_or(file);
        let id = Some(self.id.trim()).filter(|id| !id.is_empty()).unwrap_or(file);
        let main = if self.main.is_empty() {
            DEFAULT_MAIN_FILE
        } else {
            &self.main
        };
        (
            id.to_owned(),
            format!(
                "/blueprints/{}?_include=id&application_file_name={}",
                encode(id),
                encode(main)
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::highlight_token;

    #[test]
    fn token_at_error_column_is_highlighted() {
        for (line, column, html) in [
            (
                "  a: {type: x, b: 1}",
                13,
                "<span>  a: {type: <mark>x</mark>, b: 1}</span>",
            ),
            ("ä: '<b> c'", 4, "<span>ä: <mark>'&lt;b&gt; c'</mark></span>"),
            ("", 1, "<span><mark></mark></span>"),
        ] {
            assert_eq!(highlight_token(line, column).into_string(), html);
        }
    }
}

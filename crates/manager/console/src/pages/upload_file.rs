//! The pages that upload a plugin or a snapshot.

use std::io::{Cursor, Write};
use std::sync::Arc;

use axum::extract::{FromRequest, Multipart, Request};
use axum::response::{IntoResponse, Redirect, Response};
use conclave_auth::Permission;
use conclave_net::ReadAhead;
use http::{Method, StatusCode};
use maud::html;
use zip::write::SimpleFileOptions;

use super::multipart::{multipart_error, read_field, read_text_field, stream_to_api};
use crate::api::{ApiError, resource_path};
use crate::components::alert;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::visitor::Visitor;

/// Size limit for a wagon and its YAML files, which are packed in memory.
const PLUGIN_BYTES_MAX: usize = 256 << 20;

/// Returns whether the URL is that of the page for plugins, and not for snapshots.
fn is_plugin(visitor: &Visitor) -> Result<bool, ApiError> {
    match visitor.id.as_str() {
        "plugins" | "snapshots" => Ok(visitor.id == "plugins"),
        _ => Err(ApiError::new(StatusCode::NOT_FOUND, "This page does not exist.")),
    }
}

pub(super) async fn page(visitor: Arc<Visitor>) -> Result<Page, ApiError> {
    is_plugin(&visitor).map(|_| render(&visitor, None))
}

fn render(visitor: &Visitor, error: Option<&ApiError>) -> Page {
    let is_plugin = visitor.id == "plugins";
    let title = if is_plugin { "Upload plugin" } else { "Upload snapshot" };
    let main = html! {
        (visitor.breadcrumbs(&visitor.id, None))
        div.head { div { h1 { (title) } } }
        form.form method="post" enctype="multipart/form-data" {
            (alert(error.map(ApiError::to_string)))
            @if is_plugin {
                label.field {
                    "Files"
                    input.drop-here name="file" type="file" multiple required;
                    small { "Select a wagon together with its YAML files, or one zip of them." }
                }
            } @else {
                label.field { "Name" input name="id" required autocomplete="off"; }
                label.field { "Archive" input.drop-here name="file" type="file" required; }
            }
            div.row { button.main data-result="The upload has succeeded." { (title) } }
        }
    };
    Page::new(title, Tab::Resources, main)
}

pub(super) async fn submit(visitor: Arc<Visitor>, request: Request) -> Response {
    match receive(&visitor, request).await {
        Ok(()) => Redirect::to(&visitor.page_url(&format!("/{}", visitor.id))).into_response(),
        Err(error) => page_response(&visitor, error.status, render(&visitor, Some(&error))).await,
    }
}

async fn receive(visitor: &Visitor, request: Request) -> Result<(), ApiError> {
    let is_plugin = is_plugin(visitor)?;
    let permission = if is_plugin {
        Permission::PluginUpload
    } else {
        Permission::SnapshotUpload
    };
    // The permission is checked before any data is buffered.
    if !visitor.permissions().await?.allows(permission) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "You do not have permission to upload this.",
        ));
    }
    let (request, read_ahead) = ReadAhead::limit(request);
    let mut form = Multipart::from_request(request, &())
        .await
        .map_err(|error| ApiError::new(error.status(), error.body_text()))?;
    let mut id = String::new();
    let mut files = Vec::new();
    let mut buffered = 0;
    while let Some(field) = form.next_field().await.map_err(multipart_error)? {
        match field.file_name().map(str::to_owned) {
            None => id = read_text_field(field).await?,
            Some(_) if !is_plugin => {
                return stream_to_api(
                    visitor,
                    (Method::PUT, &(resource_path("snapshots", &id) + "/archive")),
                    field,
                    &read_ahead,
                )
                .await;
            }
            Some(name) if name.ends_with(".zip") => {
                return stream_to_api(visitor, (Method::POST, "/plugins"), field, &read_ahead).await;
            }
            Some(name) => {
                let content = read_field(
                    field,
                    buffered,
                    PLUGIN_BYTES_MAX,
                    "The plugin is too large. Upload it as a zip.",
                    Some(&read_ahead),
                )
                .await?;
                buffered += content.len();
                files.push((name, content));
            }
        }
    }
    let failed = |error: String| ApiError::new(StatusCode::BAD_REQUEST, format!("Failed to pack the files: {error}"));
    let packed = conclave_runtime::compute(move || pack(files))
        .await
        .map_err(|error| failed(error.to_string()))?;
    visitor
        .api
        .upload(
            Method::POST,
            "/plugins",
            packed.map_err(|error| failed(error.to_string()))?.into(),
        )
        .await
}

fn pack(files: Vec<(String, Vec<u8>)>) -> zip::result::ZipResult<Vec<u8>> {
    let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (name, content) in files {
        zip.start_file(
            name,
            SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored),
        )?;
        zip.write_all(&content)?;
    }
    Ok(zip.finish()?.into_inner())
}

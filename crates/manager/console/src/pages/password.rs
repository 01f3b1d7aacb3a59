//! The form with which users change their own password.

use std::sync::Arc;

use axum::response::Response;
use http::{Method, StatusCode};
use maud::html;
use serde_json::json;

use crate::api::{ApiError, resource_path};
use crate::components::{alert, status_line};
use crate::form_data::FormData;
use crate::layout::{Page, Tab};
use crate::live::page_response;
use crate::status_icons::StatusIcon;
use crate::visitor::Visitor;

pub(super) async fn page(_: Arc<Visitor>) -> Result<Page, ApiError> {
    Ok(render(None))
}

fn render(result: Option<&Result<(), ApiError>>) -> Page {
    let main = html! {
        div.head {
            div {
                h1 { "Change password" }
                @if let Some(Ok(())) = result { (status_line(StatusIcon::Succeeded, "The password was changed.", "")) }
            }
        }
        form.form method="post" {
            (alert(result.and_then(|result| result.as_ref().err()).map(ApiError::to_string)))
            @for (name, caption) in [("password", "New password"), ("repeated", "Repeat the new password")] {
                label.field { (caption) input type="password" name=(name) required autocomplete="new-password"; }
            }
            div.row { button.main { "Change password" } }
        }
    };
    Page::new("Change password", Tab::Access, main)
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let change = async {
        if fields.get("password") != fields.get("repeated") {
            return Err(ApiError::new(StatusCode::BAD_REQUEST, "The two passwords differ."));
        }
        let path = resource_path("users", &visitor.permissions().await?.username);
        visitor
            .api
            .execute((Method::POST, path, json!({"password": fields.get("password")})))
            .await
    };
    let result = change.await;
    page_response(
        &visitor,
        result.as_ref().map_or_else(|error| error.status, |()| StatusCode::OK),
        render(Some(&result)),
    )
    .await
}

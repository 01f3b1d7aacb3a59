//! The form with which users change their own password.

use std::sync::Arc;

use axum::response::Response;
use http::{Method, StatusCode};
use maud::html;
use serde_json::json;

use crate::api::{Api, ApiError, password_credentials, resource_path};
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
                p.dim { "A new password ends all your sessions, including this one, and revokes your API tokens." }
            }
        }
        form.form method="post" {
            (alert(result.and_then(|result| result.as_ref().err()).map(ApiError::to_string)))
            label.field {
                "Current password"
                input type="password" name="current" required autocomplete="current-password";
            }
            @for (name, caption) in [("password", "New password"), ("repeated", "Repeat the new password")] {
                label.field { (caption) input type="password" name=(name) required autocomplete="new-password"; }
            }
            div.row { button.main { "Change password" } }
        }
    };
    Page::new("Change password", Tab::Access, main)
}

/// Authenticates the change with the current password instead of the session, so a wrong one counts towards a lockout.
async fn change_password(visitor: &Visitor, fields: &FormData) -> Result<(), ApiError> {
    if fields.get("password") != fields.get("repeated") {
        return Err(ApiError::new(StatusCode::BAD_REQUEST, "The two passwords differ."));
    }
    let username = &visitor.permissions().await?.username;
    let api = Api {
        credentials: password_credentials(username, fields.get("current"))?,
        ..visitor.api.clone()
    };
    let body = json!({"password": fields.get("password")});
    match api
        .execute((Method::POST, resource_path("users", username), body))
        .await
    {
        Err(error) if error.status == StatusCode::UNAUTHORIZED => Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "The current password is wrong, or the account is locked.",
        )),
        result => result,
    }
}

pub(super) async fn submit(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let result = change_password(&visitor, &fields).await;
    page_response(
        &visitor,
        result.as_ref().map_or_else(|error| error.status, |()| StatusCode::OK),
        render(Some(&result)),
    )
    .await
}

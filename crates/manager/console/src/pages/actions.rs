//! Buttons that several pages share, and their handlers. Each handler redirects to the page that shows the result.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use http::Method;
use maud::{Markup, html};
use serde_json::json;

use super::commands::render_commands;
use crate::api::{ApiError, ApiRequest, encode, resource_path};
use crate::form_data::FormData;
use crate::live::error_response;
use crate::visitor::Visitor;

/// Redirects to `url` if there is one, and shows an error page otherwise.
pub(super) async fn redirect_or_error(visitor: &Visitor, url: Result<String, ApiError>) -> Response {
    response_or_error(visitor, url.map(|url| Redirect::to(&url).into_response())).await
}

pub(super) async fn response_or_error(visitor: &Visitor, response: Result<Response, ApiError>) -> Response {
    match response {
        Ok(response) => response,
        Err(error) => error_response(visitor, &error).await,
    }
}

/// Renders a button for a destructive action. Its dialog shows `warning`, requires the user to type `name`, and posts
/// to the current page.
pub(super) fn confirm_button(
    visitor: &Visitor,
    caption: &str,
    target: &str,
    name: &str,
    warning: &str,
    request: ApiRequest,
) -> Markup {
    let id = format!("sure-{}-{}", encode(caption), encode(target));
    html! {
        button.danger type="button" popovertarget=(id) { (caption) }
        form.sure id=(id) popover method="post" {
            h2 { (caption) " " (name) "?" }
            p { (warning) }
            input type="hidden" name="of" value=(target);
            label.field { "Type " (name) " to confirm" input required autofocus autocomplete="off" pattern=(name.escape_unicode()); }
            div.row {
                button.main.danger name="action" value=(caption) { (caption) }
                button type="button" popovertarget=(id) popovertargetaction="hide" { "Cancel" }
            }
            (render_commands(visitor, &[request]))
        }
    }
}

fn delete_request(visitor: &Visitor, kind: &str, is_forced: bool) -> ApiRequest {
    (
        Method::DELETE,
        resource_path(kind, &visitor.id) + if is_forced { "?force=true" } else { "" },
        json!({}),
    )
}

/// Renders the button for [`delete`].
pub(super) fn delete_button(visitor: &Visitor, kind: &str, warning: &str, is_forced: bool) -> Markup {
    let (caption, target) = if is_forced {
        ("Force delete", "force")
    } else {
        ("Delete", "")
    };
    confirm_button(
        visitor,
        caption,
        target,
        &visitor.id,
        warning,
        delete_request(visitor, kind, is_forced),
    )
}

/// Deletes the blueprint or deployment that the page shows.
pub(super) async fn delete(visitor: Arc<Visitor>, kind: &str, fields: FormData) -> Response {
    let result = visitor
        .api
        .execute(delete_request(&visitor, kind, fields.get("of") == "force"))
        .await;
    redirect_or_error(&visitor, result.map(|()| visitor.page_url(&format!("/{kind}")))).await
}

/// Renders a button that resumes an execution from any page.
pub(super) fn resume_button(
    visitor: &Visitor,
    execution: conclave_model::ExecutionId,
    caption: &str,
    is_main: bool,
) -> Markup {
    html! {
        form method="post" action=(visitor.resource_url("executions", &execution.to_string())) {
            button.main[is_main] name="action" value="resume" { (caption) }
        }
    }
}

/// Cancels or resumes an execution.
pub(super) async fn execution_action(visitor: Arc<Visitor>, fields: FormData) -> Response {
    let request = (
        Method::POST,
        resource_path("executions", &visitor.id),
        json!({"action": fields.get("action")}),
    );
    let result = visitor.api.execute(request).await;
    redirect_or_error(
        &visitor,
        result.map(|()| visitor.resource_url("executions", &visitor.id)),
    )
    .await
}

/// Downloads the archive of a blueprint, snapshot or log bundle.
pub(super) async fn download(visitor: Arc<Visitor>, kind: &str) -> Response {
    let path = format!("/api/v3.1{}/archive", resource_path(kind, &visitor.id));
    response_or_error(&visitor, visitor.api.download(&path).await).await
}

/// Returns a text file that the browser saves.
pub(super) fn attachment(name: &str, body: impl Into<axum::body::Body>) -> Response {
    let headers = [
        (http::header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned()),
        (
            http::header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{name}\""),
        ),
    ];
    (headers, body.into()).into_response()
}

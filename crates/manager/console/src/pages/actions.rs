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
    let confirmation = Confirmation {
        caption,
        target,
        name,
        warning,
        request,
    };
    html! { (confirmation.button()) (confirmation.dialog(visitor)) }
}

/// A destructive action. Its dialog says what is lost, and makes the user type `name`.
pub(super) struct Confirmation<'a> {
    caption: &'a str,
    /// The value of the field `of`.
    target: &'a str,
    name: &'a str,
    warning: &'a str,
    request: ApiRequest,
}

impl Confirmation<'_> {
    fn id(&self) -> String {
        format!("sure-{}-{}", encode(self.caption), encode(self.target))
    }

    pub(super) fn button(&self) -> Markup {
        html! { button.danger type="button" popovertarget=(self.id()) { (self.caption) } }
    }

    /// The dialog must not be inside a menu, which closes.
    pub(super) fn dialog(&self, visitor: &Visitor) -> Markup {
        let Self { caption, name, .. } = self;
        html! { form.sure id=(self.id()) popover method="post" {
            h2 { (caption) " " (name) "?" }
            p { (self.warning) }
            input type="hidden" name="of" value=(self.target);
            label.field {
                "Type " (name) " to confirm"
                input required autofocus autocomplete="off" pattern=(name.escape_unicode());
            }
            div.row {
                button.main.danger name="action" value=(caption) { (caption) }
                button type="button" popovertarget=(self.id()) popovertargetaction="hide" { "Cancel" }
            }
            (render_commands(visitor, std::slice::from_ref(&self.request)))
        } }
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
pub(super) fn delete_button(visitor: &Visitor, kind: &str, warning: &str) -> Markup {
    confirm_button(
        visitor,
        "Delete",
        "",
        &visitor.id,
        warning,
        delete_request(visitor, kind, false),
    )
}

/// Returns the action that deletes a deployment without uninstalling it.
pub(super) fn force_delete<'a>(visitor: &'a Visitor, warning: &'a str) -> Confirmation<'a> {
    let request = delete_request(visitor, "deployments", true);
    let caption = "Force delete";
    Confirmation {
        caption,
        target: "force",
        name: &visitor.id,
        warning,
        request,
    }
}

/// Deletes the blueprint or deployment that the page shows.
pub(super) async fn delete(visitor: Arc<Visitor>, kind: &str, fields: FormData) -> Response {
    if !["Delete", "Force delete"].contains(&fields.get("action")) {
        return error_response(
            &visitor,
            &ApiError::new(http::StatusCode::BAD_REQUEST, "Unknown action."),
        )
        .await;
    }
    let result = visitor
        .api
        .execute(delete_request(&visitor, kind, fields.get("of") == "force"))
        .await;
    redirect_or_error(&visitor, result.map(|()| visitor.page_url(&format!("/{kind}")))).await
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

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
use crate::offer::Offer;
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

/// A destructive action. Its dialog says what is lost, makes the user type `name`, and posts to the current page.
pub(super) struct Confirmation<'a> {
    pub(super) caption: &'a str,
    /// The value of the field `of`.
    pub(super) target: &'a str,
    pub(super) name: &'a str,
    pub(super) warning: &'a str,
    /// The verb of the message that reports its success, such as "Deleted".
    pub(super) done: &'a str,
    pub(super) offer: &'a Offer,
}

impl Confirmation<'_> {
    fn id(&self) -> String {
        format!("sure-{}-{}", encode(self.caption), encode(self.target))
    }

    pub(super) fn render(&self, visitor: &Visitor) -> Markup {
        html! { (self.button()) (self.dialog(visitor)) }
    }

    pub(super) fn button(&self) -> Markup {
        let opener = || html! { button.danger type="button" popovertarget=(self.id()) { (self.caption) } };
        self.offer.render(self.caption, opener)
    }

    /// The dialog must not be inside a menu, which closes.
    pub(super) fn dialog(&self, visitor: &Visitor) -> Markup {
        let Self { caption, name, .. } = self;
        html! { @if self.offer.is_available() { form.sure id=(self.id()) popover method="post" {
            h2 { (caption) " " (name) "?" }
            p { (self.warning) }
            input type="hidden" name="of" value=(self.target);
            label.field {
                "Type " (name) " to confirm"
                input name="confirmation" required autofocus autocomplete="off" pattern=(name.escape_unicode());
            }
            div.row {
                button.main.danger name="action" value=(caption) data-result=(result_message(self.done, name)) {
                    (caption)
                }
                button type="button" popovertarget=(self.id()) popovertargetaction="hide" { "Cancel" }
            }
            (render_commands(visitor, std::slice::from_ref(&self.offer.request)))
        } } }
    }
}

/// Returns the message that the script shows when an action has succeeded.
pub(super) fn result_message(done: &str, name: &str) -> String {
    format!("{done} {name}.")
}

pub(super) fn delete_request(visitor: &Visitor, kind: &str, is_forced: bool) -> ApiRequest {
    (
        Method::DELETE,
        resource_path(kind, &visitor.id) + if is_forced { "?force=true" } else { "" },
        json!({}),
    )
}

/// Returns the action for [`delete`].
pub(super) fn deletion<'a>(visitor: &'a Visitor, warning: &'a str, offer: &'a Offer) -> Confirmation<'a> {
    Confirmation {
        caption: "Delete",
        target: "",
        name: &visitor.id,
        warning,
        done: "Deleted",
        offer,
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

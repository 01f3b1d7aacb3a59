//! Asks the API whether it would accept an action, so that pages need no rules of their own.

use std::time::Duration;

use conclave_model::{ErrorBody, ErrorCode};
use conclave_store::check_only::LacksPermission;
use futures::{StreamExt, stream};
use maud::{Markup, html};

use crate::api::{ApiError, ApiRequest, parse_response};
use crate::formatting::capitalize;
use crate::visitor::Visitor;

/// A page does not wait longer for a check. It offers the action, whose request is checked again anyway.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_CHECKS: usize = 4;

enum Verdict {
    Accepted,
    Refused(String),
    /// No role of the user has the permission, so the action is not shown at all.
    LacksPermission,
}

/// The request of an action, with the result of its checks.
pub(crate) struct Offer {
    pub(crate) request: ApiRequest,
    verdict: Verdict,
}

impl Offer {
    pub(crate) async fn check(visitor: &Visitor, request: ApiRequest) -> Self {
        Self::check_within(visitor, request, CHECK_TIMEOUT).await
    }

    pub(crate) async fn check_within(visitor: &Visitor, request: ApiRequest, timeout: Duration) -> Self {
        let verdict = match tokio::time::timeout(timeout, Box::pin(ask(visitor, &request))).await {
            Ok(verdict) => verdict.unwrap_or_else(|error| Verdict::Refused(error.message)),
            Err(_) => Verdict::Accepted,
        };
        Self { request, verdict }
    }

    /// Returns the offers in the order of their requests.
    pub(crate) async fn check_all(visitor: &Visitor, requests: Vec<ApiRequest>) -> Vec<Self> {
        let checks = stream::iter(requests).map(|request| Self::check(visitor, request));
        checks.buffered(CONCURRENT_CHECKS).collect().await
    }

    pub(crate) fn is_available(&self) -> bool {
        matches!(self.verdict, Verdict::Accepted)
    }

    pub(crate) fn is_shown(&self) -> bool {
        !matches!(self.verdict, Verdict::LacksPermission)
    }

    /// Returns the reason why the action is unavailable, as a sentence.
    pub(crate) fn refusal(&self) -> Option<String> {
        match &self.verdict {
            Verdict::Refused(reason) => {
                let reason = reason.trim_end_matches('.');
                let first_word = reason.split(' ').next().unwrap_or_default();
                // A name such as node3 keeps its spelling.
                match first_word.chars().all(char::is_alphabetic) {
                    true => Some(format!("{}.", capitalize(reason))),
                    false => Some(format!("{reason}.")),
                }
            }
            Verdict::Accepted | Verdict::LacksPermission => None,
        }
    }

    /// Renders the action's own control if it is available, and otherwise a button that only gives the reason.
    pub(crate) fn render(&self, caption: &str, control: impl FnOnce() -> Markup) -> Markup {
        let (method, path, body) = &self.request;
        html! {
            @if self.is_available() { (control()) }
            @if let Some(reason) = self.refusal() {
                button.unavailable type="button" aria-disabled="true" title=(reason)
                    data-request={(method) " " (path) " " (body)}
                {
                    (caption)
                }
            }
        }
    }
}

async fn ask(visitor: &Visitor, request: &ApiRequest) -> Result<Verdict, ApiError> {
    let response = visitor.api.check(request).await?;
    if response.status().is_success() {
        return Ok(Verdict::Accepted);
    }
    if response.extensions().get::<LacksPermission>().is_some() {
        return Ok(Verdict::LacksPermission);
    }
    let error: ErrorBody = parse_response(response).await?;
    Ok(match error.error_code {
        // A failover has interrupted the check, which says nothing about the action.
        ErrorCode::Unavailable => Verdict::Accepted,
        _ => Verdict::Refused(error.message),
    })
}

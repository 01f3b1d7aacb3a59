//! Who looks, and at which tenant.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{FromRequestParts, OriginalUri, RawPathParams};
use axum::response::{Html, IntoResponse, Redirect, Response};
use conclave_runtime::clock;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use tokio::sync::OnceCell;

use crate::Console;
use crate::api::{Api, Refused, encode};
use crate::pass::PASS;
use crate::rights::Rights;

/// Where the console begins.
pub(crate) const HOME: &str = "/console";
/// Holds an API token of the user.
pub(crate) const COOKIE: &str = "conclave_session";
/// Shows a token to the API.
pub(crate) const TOKEN: HeaderName = HeaderName::from_static("authentication-token");

/// Somebody with a session. Whether it holds is for the API to say.
pub(crate) struct Visitor {
    pub(crate) console: Console,
    pub(crate) api: Api,
    /// Empty where an address names none.
    pub(crate) tenant: String,
    /// What follows the tenant in the address.
    pub(crate) id: String,
    /// Of the address.
    pub(crate) query: Vec<(String, String)>,
    /// The whole address.
    pub(crate) address: String,
    /// Whether the page was opened on another node, which has gone.
    pub(crate) is_away: bool,
    /// Whether he asks for a change, and not only for a page.
    pub(crate) has_sent: bool,
    rights: OnceCell<Rights>,
}

impl Visitor {
    /// What he may do, as it was when this was first asked for.
    pub(crate) async fn rights(&self) -> Result<&Rights, Refused> {
        let find = || Rights::of(&self.api, &self.tenant);
        self.rights.get_or_try_init(find).await
    }

    /// The address of a page of this tenant.
    pub(crate) fn at(&self, page: &str) -> String {
        tenant_address(&self.tenant, page)
    }

    /// The address of one thing of this tenant.
    pub(crate) fn of(&self, kind: &str, id: &str) -> String {
        self.at(&format!("/{kind}/{}", encode(id)))
    }

    /// This page with another value of one parameter.
    pub(crate) fn with(&self, name: &str, value: &str) -> String {
        let kept = self
            .query
            .iter()
            .filter(|(other, _)| other != name)
            .map(|(name, value)| format!("{}={}&", encode(name), encode(value)));
        format!("?{}{name}={}", kept.collect::<String>(), encode(value))
    }

    /// A parameter of the address; empty when it is not there.
    pub(crate) fn asked(&self, name: &str) -> &str {
        let found = self.query.iter().find(|(known, _)| known == name);
        found.map_or("", |(_, value)| value)
    }
}

pub(crate) fn tenant_address(tenant: &str, page: &str) -> String {
    format!("{HOME}/tenants/{}{page}", encode(tenant))
}

/// Where one logs in, to come back to an address.
pub(crate) fn login_address(back: &str) -> String {
    format!("{HOME}/login?to={}", encode(back))
}

/// The value of the session's cookie.
pub(crate) fn session(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(header::COOKIE).into_iter();
    let mut cookies = cookies
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    cookies.find_map(|cookie| cookie.trim().strip_prefix(COOKIE)?.strip_prefix('='))
}

/// Whether a request that changes something comes from a page of ours. The cookie is not sent with any other; this is for browsers that
/// know no better.
pub(crate) fn is_ours(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    match (text("sec-fetch-site"), text("origin")) {
        (Some(site), _) => site == "same-origin",
        (None, Some(origin)) => origin.split_once("://").map(|(_, host)| host) == text("host"),
        (None, None) => true,
    }
}

impl FromRequestParts<Console> for Arc<Visitor> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, console: &Console) -> Result<Self, Response> {
        // The routes of a tenant see what follows it.
        let OriginalUri(uri) = parts
            .extensions
            .get()
            .cloned()
            .unwrap_or(OriginalUri(parts.uri.clone()));
        let address = uri.path_and_query().map_or(HOME, |address| address.as_str()).to_owned();
        // Whoever has a pass was let in by a page of ours.
        let pass = parts
            .headers
            .get(PASS)
            .and_then(|pass| console.passes.read(pass, clock::now()));
        let is_away = pass.is_some();
        if !parts.method.is_safe() && !is_away && !is_ours(&parts.headers) {
            return Err((StatusCode::FORBIDDEN, "this was asked for by another site").into_response());
        }
        let own = || session(&parts.headers).and_then(|token| HeaderValue::from_str(token).ok());
        let Some(token) = pass.or_else(own) else {
            let is_linked = parts
                .headers
                .get("sec-fetch-site")
                .is_some_and(|site| site == "cross-site");
            return Err(if is_linked && parts.method == Method::GET {
                // The cookie does not come along from another site. From a page of ours it does.
                Html("<!doctype html><meta http-equiv=\"refresh\" content=\"0\"><title>Conclave</title>")
                    .into_response()
            } else {
                Redirect::to(&login_address(&address)).into_response()
            });
        };
        let from = parts.extensions.get::<SocketAddr>().copied();
        let from = from.ok_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())?;
        let names = RawPathParams::from_request_parts(parts, console).await;
        let names = names.map_err(IntoResponse::into_response)?;
        let named = |wanted: &str| {
            let found = names.iter().find(|(name, _)| *name == wanted);
            found.map(|(_, value)| value.to_owned())
        };
        let tenant = named("tenant");
        let query = parts.uri.query().unwrap_or_default();
        Ok(Self::new(Visitor {
            console: console.clone(),
            tenant: tenant.clone().unwrap_or_default(),
            id: named("id").unwrap_or_default(),
            query: serde_urlencoded::from_str(query).unwrap_or_default(),
            api: Api {
                rest: console.rest.clone(),
                from,
                credentials: (TOKEN, token),
                tenant,
            },
            address,
            is_away,
            has_sent: !parts.method.is_safe(),
            rights: OnceCell::new(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = pairs.iter().map(|(name, value)| {
            let name = HeaderName::from_static(name);
            (name, HeaderValue::from_static(value))
        });
        pairs.collect()
    }

    #[test]
    fn only_our_pages_change_anything() {
        for (sent, is_allowed) in [
            (
                headers(&[("sec-fetch-site", "same-origin"), ("origin", "https://a")]),
                true,
            ),
            (headers(&[("sec-fetch-site", "cross-site")]), false),
            (headers(&[("sec-fetch-site", "same-site")]), false),
            (headers(&[("origin", "https://a:1"), ("host", "a:1")]), true),
            (headers(&[("origin", "https://b"), ("host", "a")]), false),
            (headers(&[("origin", "null"), ("host", "a")]), false),
            (headers(&[]), true),
        ] {
            assert_eq!(is_ours(&sent), is_allowed, "{sent:?}");
        }
    }

    #[test]
    fn the_session_is_found_among_other_cookies() {
        assert_eq!(
            session(&headers(&[("cookie", "a=1; conclave_session=x-y; b=2")])),
            Some("x-y")
        );
        assert_eq!(session(&headers(&[("cookie", "conclave_session2=x")])), None);
    }
}

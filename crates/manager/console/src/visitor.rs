//! The request context: the user's session and the selected tenant.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::{FromRequestParts, OriginalUri, RawPathParams};
use axum::response::{Html, IntoResponse, Redirect, Response};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use jiff::tz::TimeZone;
use tokio::sync::OnceCell;

use crate::Console;
use crate::api::{Api, ApiError, encode, forwarded_for};
use crate::permissions::Permissions;

/// The console's root path.
pub(crate) const HOME: &str = "/console";
/// Name of the session cookie, which holds an API token.
pub(crate) const COOKIE: &str = "conclave_session";
/// Name of the cookie in which the script reports the browser's time zone.
const ZONE_COOKIE: &str = "conclave_zone";
const TYPED_PARAMETERS: [&str; 5] = ["search", "label", "site_name", "blueprint_id", "workflow"];
/// Header that passes the token to the API.
pub(crate) const TOKEN: HeaderName = HeaderName::from_static("authentication-token");

/// The context of a request that has a session token. The API decides whether the token is valid.
pub(crate) struct Visitor {
    pub(crate) console: Console,
    pub(crate) api: Api,
    /// The tenant in the URL, or an empty string if there is none.
    pub(crate) tenant: String,
    /// The `id` path parameter, which follows the tenant in the URL.
    pub(crate) id: String,
    /// The URL's query parameters.
    pub(crate) query: Vec<(String, String)>,
    /// The request's path and query.
    pub(crate) url: String,
    /// The browser's time zone, or UTC if this node does not know it.
    pub(crate) zone: TimeZone,
    /// Whether the request changes state, as opposed to only reading a page.
    pub(crate) is_submission: bool,
    permissions: OnceCell<Permissions>,
    is_rejected: AtomicBool,
}

impl Visitor {
    /// Returns the user's permissions, which are cached for the duration of the request.
    pub(crate) async fn permissions(&self) -> Result<&Permissions, ApiError> {
        let find = || Permissions::load(&self.api, &self.tenant);
        let permissions = self.permissions.get_or_try_init(find).await;
        if permissions
            .as_ref()
            .is_err_and(|error| error.status == StatusCode::UNAUTHORIZED)
        {
            self.is_rejected.store(true, Ordering::Relaxed);
        }
        permissions
    }

    /// Fails if a call to [`Self::permissions`] has found the session to be invalid. A database outage does not count.
    pub(crate) fn check_session(&self) -> Result<(), ApiError> {
        match self.is_rejected.load(Ordering::Relaxed) {
            true => Err(ApiError::new(
                StatusCode::UNAUTHORIZED,
                "the session is no longer valid",
            )),
            false => Ok(()),
        }
    }

    /// Returns the URL of a page in this tenant.
    pub(crate) fn page_url(&self, page: &str) -> String {
        tenant_url(&self.tenant, page)
    }

    /// Returns the URL of a resource in this tenant.
    pub(crate) fn resource_url(&self, kind: &str, id: &str) -> String {
        self.page_url(&format!("/{kind}/{}", encode(id)))
    }

    /// Returns the current page's query string with one parameter replaced. A list then starts at its first page.
    pub(crate) fn with_param(&self, name: &str, value: &str) -> String {
        let kept = self
            .query
            .iter()
            .filter(|(other, _)| other != name && other != "from")
            .map(|(name, value)| format!("{}={}&", encode(name), encode(value)));
        format!("?{}{name}={}", kept.collect::<String>(), encode(value))
    }

    /// Returns the resource of this kind that the URL names.
    pub(crate) async fn resource<T: serde::de::DeserializeOwned>(&self, collection: &str) -> Result<T, ApiError> {
        self.api
            .get(&crate::api::resource_path(collection, &self.id), &[])
            .await
    }

    /// Renders a link to the list of a resource and, below it, to the resource that the URL names.
    pub(crate) fn breadcrumbs(&self, collection: &str, name: Option<&str>) -> maud::Markup {
        maud::html! { p.crumb {
            a.plain href=(self.page_url(&format!("/{collection}"))) { (crate::formatting::capitalize(collection)) }
            @if let Some(name) = name { " / " a.plain href=(self.resource_url(collection, &self.id)) { (name) } }
        } }
    }

    /// Returns a query parameter, or an empty string if it is missing.
    pub(crate) fn param(&self, name: &str) -> &str {
        let found = self.query.iter().find(|(key, _)| key == name);
        found.map_or("", |(_, value)| value)
    }
}

pub(crate) fn tenant_url(tenant: &str, page: &str) -> String {
    format!("{HOME}/tenants/{}{page}", encode(tenant))
}

/// Returns the URL of the login page, which redirects to `return_to` after login.
pub(crate) fn login_url(return_to: &str) -> String {
    format!("{HOME}/login?to={}", encode(return_to))
}

/// Returns the value of the session cookie.
pub(crate) fn session(headers: &HeaderMap) -> Option<&str> {
    cookie(headers, COOKIE)
}

fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let cookies = headers.get_all(header::COOKIE).into_iter();
    let mut cookies = cookies
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    cookies.find_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Returns whether a state-changing request comes from the console's own origin. This CSRF check covers browsers that
/// ignore the cookie's `SameSite` attribute.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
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
        // Nested tenant routes see a stripped URI, so the original one is used.
        let OriginalUri(uri) = parts
            .extensions
            .get()
            .cloned()
            .unwrap_or(OriginalUri(parts.uri.clone()));
        let url = uri.path_and_query().map_or(HOME, |url| url.as_str()).to_owned();
        if !parts.method.is_safe() && !is_same_origin(&parts.headers) {
            return Err((StatusCode::FORBIDDEN, "cross-site request rejected").into_response());
        }
        let Some(token) = session(&parts.headers).and_then(|token| HeaderValue::from_str(token).ok()) else {
            let is_cross_site = parts
                .headers
                .get("sec-fetch-site")
                .is_some_and(|site| site == "cross-site");
            return Err(if is_cross_site && parts.method == Method::GET {
                // The browser omits the cookie on a cross-site link, but sends it when this page refreshes itself.
                Html("<!doctype html><meta http-equiv=\"refresh\" content=\"0\"><title>Conclave</title>")
                    .into_response()
            } else {
                Redirect::to(&login_url(&url)).into_response()
            });
        };
        let client_addr = parts.extensions.get::<SocketAddr>().copied();
        let client_addr = client_addr.ok_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())?;
        let names = RawPathParams::from_request_parts(parts, console).await;
        let names = names.map_err(IntoResponse::into_response)?;
        let path_param = |key: &str| {
            let found = names.iter().find(|(name, _)| *name == key);
            found.map(|(_, value)| value.to_owned())
        };
        let tenant = path_param("tenant");
        let query = parts.uri.query().unwrap_or_default();
        let mut query: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
        // A pasted search term or filter often has a space at its end.
        for (_, value) in query
            .iter_mut()
            .filter(|(name, _)| TYPED_PARAMETERS.contains(&name.as_str()))
        {
            *value = value.trim().to_owned();
        }
        let zone = cookie(&parts.headers, ZONE_COOKIE).and_then(|name| TimeZone::get(name).ok());
        let visitor = Self::new(Visitor {
            console: console.clone(),
            tenant: tenant.clone().unwrap_or_default(),
            id: path_param("id").unwrap_or_default(),
            query,
            api: Api {
                rest: console.rest.clone(),
                client_addr,
                credentials: (TOKEN, token),
                tenant,
                forwarded_for: forwarded_for(&parts.headers),
            },
            url,
            zone: zone.unwrap_or(TimeZone::UTC),
            is_submission: !parts.method.is_safe(),
            permissions: OnceCell::new(),
            is_rejected: AtomicBool::new(false),
        });
        // The body of a form is read only for a valid session.
        if visitor.is_submission
            && let Err(error) = visitor.permissions().await
        {
            return Err(crate::live::error_response(&visitor, &error).await);
        }
        Ok(visitor)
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
    fn csrf_check_accepts_only_same_origin_requests() {
        for (request_headers, is_allowed) in [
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
            assert_eq!(is_same_origin(&request_headers), is_allowed, "{request_headers:?}");
        }
    }

    #[test]
    fn session_cookie_is_found_among_other_cookies() {
        assert_eq!(
            session(&headers(&[("cookie", "a=1; conclave_session=x-y; b=2")])),
            Some("x-y")
        );
        assert_eq!(session(&headers(&[("cookie", "conclave_session2=x")])), None);
    }
}

//! A read-only subset of the InfluxDB HTTP API.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::LazyLock;

use axum::Router;
use axum::extract::{RawQuery, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use base64::Engine;
use conclave_auth::Permission;
use conclave_metrics::{MetricsScope, ResponseFormat};
use conclave_model::{JsonObject, Tenant};
use conclave_services::{Error, Result, Session};
use conclave_store::{ListQuery, TenantScope};
use serde_json::json;

use super::{Form, Parameters, metrics_error, with_error_field};
use crate::input::{header_str, query_pairs};
use crate::reply::Rendered;
use crate::route_table::{Access, Route, into_router};
use crate::state::RestState;

const PERMISSION: Permission = Permission::EventList;
const DATABASE_ACCESS: Access = Access::Handler(PERMISSION, "in the tenant that `db` names");
/// Database name for the managers' own metrics. No tenant can have this name.
const MANAGERS_DATABASE: &str = "_managers";
/// The name of Cloudify's single database. Here it refers to the database of the request's tenant.
const DEFAULT_DATABASE: &str = "cloudify";

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Confirms that the InfluxDB API is available.
        GET "/metrics/ping", Access::Open => ping().or_status(&[204]);
        /// Runs a query in InfluxQL. With `Accept: application/csv`, the response is CSV.
        GET "/metrics/query", DATABASE_ACCESS => query(state: Raw, request: Raw, form: Raw);
        /// Runs a query in InfluxQL, given as a form.
        POST "/metrics/query", DATABASE_ACCESS => query(state: Raw, request: Raw, form: Raw).read_only();
    }
}

struct InfluxQuery;

impl Parameters for InfluxQuery {
    const FIELDS: &[(&str, &str)] = &[
        ("q", "The query."),
        ("db", "A tenant, or `_managers`."),
        ("rp", "The retention policy."),
        ("epoch", "The unit of numeric times."),
        ("precision", "Has no effect, as in InfluxDB. Its command line sends it."),
        ("pretty", "Whether the response is indented."),
        ("params", "Bound parameters, as JSON."),
        ("chunked", "Whether the response has several parts."),
        ("chunk_size", "The number of points in each part."),
    ];
}

/// Returns the router for the InfluxDB port, which also accepts credentials in the `u` and `p` parameters.
pub fn influxdb_router(state: RestState) -> Router {
    let credentials = async |RawQuery(query): RawQuery, mut request: Request| {
        let form = Form::<InfluxQuery>(query_pairs(query.as_deref()), PhantomData);
        let pair = form
            .get("u")
            .zip(form.get("p"))
            .map(|(user, password)| format!("{user}:{password}"));
        let basic = pair.and_then(|pair| {
            format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair))
                .parse()
                .ok()
        });
        request
            .headers_mut()
            .extend(basic.map(|basic: header::HeaderValue| (header::AUTHORIZATION, basic)));
        request
    };
    static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
        let mut routes = routes();
        routes
            .iter_mut()
            .for_each(|route| route.path = route.path.trim_start_matches("/metrics"));
        routes
    });
    let routes = into_router(&ROUTES)
        .layer(axum::middleware::map_request(credentials))
        .with_state(state);
    crate::traced(routes)
}

fn headers(format: ResponseFormat) -> [(&'static str, &'static str); 2] {
    [("content-type", format.media_type()), ("x-influxdb-version", "1.6")]
}

async fn ping(_: &RestState) -> Result<Rendered<JsonObject>> {
    Ok(Rendered::from_response((
        StatusCode::NO_CONTENT,
        headers(ResponseFormat::Json),
    )))
}

async fn query(
    caller: &Session,
    state: RestState,
    request: Parts,
    mut form: Form<InfluxQuery>,
) -> Result<Rendered<JsonObject>> {
    form.0.retain(|(name, _)| name != "u" && name != "p");
    let format = match header_str(&request.headers, "accept") {
        "application/csv" | "text/csv" => ResponseFormat::Csv,
        _ => ResponseFormat::Json,
    };
    let (status, body) = run_query(&state, caller, &form, format)
        .await
        .map_err(with_error_field)?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    Ok(Rendered::from_response((status, headers(format), body)))
}

/// Renders the response to `SHOW DATABASES`. Tenant names contain no characters that CSV would have to quote.
fn render_databases(names: &BTreeSet<String>, format: ResponseFormat) -> String {
    match format {
        ResponseFormat::Csv => names.iter().fold("name,tags,name\n".to_owned(), |text, name| {
            text + "databases,," + name + "\n"
        }),
        ResponseFormat::Json => {
            let rows: Vec<_> = names.iter().map(|name| [name]).collect();
            let series = json!({"name": "databases", "columns": ["name"], "values": rows});
            json!({"results": [{"statement_id": 0, "series": [series]}]}).to_string()
        }
    }
}

async fn run_query(
    state: &RestState,
    caller: &Session,
    form: &Form<InfluxQuery>,
    format: ResponseFormat,
) -> Result<(u16, String)> {
    let query = form.get("q").unwrap_or_default();
    let words = query.trim_end().trim_end_matches(';').split_whitespace();
    let lists_databases = words.map(str::to_lowercase).eq(["show", "databases"]);
    let owner = match form.get("db") {
        Some(MANAGERS_DATABASE) => MetricsScope::Managers,
        None | Some(DEFAULT_DATABASE) => MetricsScope::Tenant(request_tenant(caller)),
        Some(tenant) => MetricsScope::Tenant(tenant),
    };
    if let (MetricsScope::Tenant(tenant), false) = (owner, lists_databases) {
        caller.principal.authorize(PERMISSION, Some(&tenant.into()))?;
    }
    form.reject_unknown()?;
    if query.is_empty() {
        return Err(Error::bad_request("q: a query in InfluxQL is expected"));
    }
    if lists_databases {
        return Ok((200, render_databases(&databases(state, caller).await?, format)));
    }
    // Every `q` is checked, because InfluxDB reads only one of several parameters with the same name.
    for (_, query) in form.0.iter().filter(|(name, _)| name == "q") {
        super::statements::check(query)?;
    }
    if let MetricsScope::Tenant(tenant) = owner {
        let reader = caller.principal.reader(&tenant.into());
        if !state.store.sees_private_resources(&reader).await? {
            return super::restricted_query::run(state, &reader, query, &form.0, format).await;
        }
    }
    state.metrics.query(owner, &form.0, format).await.map_err(metrics_error)
}

fn request_tenant(caller: &Session) -> &str {
    caller.tenant.as_deref().unwrap_or("default_tenant")
}

/// Returns the databases that the caller may read. InfluxDB itself would list only one per account, and its shell
/// cannot use a database that is not listed.
async fn databases(state: &RestState, caller: &Session) -> Result<BTreeSet<String>> {
    let tenants = match caller.principal.visible_scope(PERMISSION) {
        TenantScope::VisibleTo { tenants, .. } => tenants,
        TenantScope::All => {
            let all = state.store.find::<Tenant>(&ListQuery::all(TenantScope::All)).await?;
            all.into_iter().map(|tenant| tenant.name).collect()
        }
    };
    let default_database = tenants
        .iter()
        .any(|tenant| tenant == request_tenant(caller))
        .then_some(DEFAULT_DATABASE);
    Ok(default_database
        .into_iter()
        .chain([MANAGERS_DATABASE])
        .map(str::to_owned)
        .chain(tenants.into_iter().map(|tenant| tenant.0))
        .collect())
}

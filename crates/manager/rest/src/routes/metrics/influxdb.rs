//! A read-only subset of the InfluxDB HTTP API.

use std::collections::BTreeSet;

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use conclave_metrics::MetricsScope;
use conclave_store::{ListQuery, Resource, TenantScope};
use serde_json::json;

use super::Form;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::query_pairs;
use crate::request_schema::BodyKind;
use crate::request_schema::JsonKind::Text;
use crate::route_table::{Access, Routes};
use crate::state::RestState;

const PERMISSION: &str = "event_list";
const DATABASE_ACCESS: Access = Access::Handler(PERMISSION, "in the tenant that `db` names");
/// Database name for the managers' own metrics. No tenant can have this name.
const MANAGERS_DATABASE: &str = "_managers";
/// The name of Cloudify's single database. Here it refers to the database of the request's tenant.
const DEFAULT_DATABASE: &str = "cloudify";

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/metrics/ping", Access::Open, ping)
        .get("/metrics/query", DATABASE_ACCESS, query)
        .post("/metrics/query", DATABASE_ACCESS, query)
        .fields(Text, &["q", "db"])
        .body_kind(BodyKind::Form)
}

/// Returns the router for the InfluxDB port, which also accepts credentials in the `u` and `p` parameters.
pub fn influxdb_router(state: RestState) -> Router {
    let credentials = async |RawQuery(query): RawQuery, mut request: Request| {
        let form = Form(query_pairs(query.as_deref()));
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
    let routes = Routes::default()
        .get("/ping", Access::Open, ping)
        .get("/query", DATABASE_ACCESS, query)
        .post("/query", DATABASE_ACCESS, query)
        .body_kind(BodyKind::Form);
    routes
        .into_router()
        .layer(axum::middleware::map_request(credentials))
        .with_state(state)
}

const HEADERS: [(&str, &str); 2] = [("content-type", "application/json"), ("x-influxdb-version", "1.6")];

async fn ping() -> Response {
    (StatusCode::NO_CONTENT, HEADERS).into_response()
}

async fn query(State(state): State<RestState>, caller: Caller, mut form: Form) -> Result<Response, ApiError> {
    form.0.retain(|(name, _)| name != "u" && name != "p");
    let (status, body) = run_query(&state, &caller, &form)
        .await
        .map_err(ApiError::with_error_field)?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    Ok((status, HEADERS, body).into_response())
}

async fn run_query(state: &RestState, caller: &Caller, form: &Form) -> Result<(u16, String), ApiError> {
    let query = form.get("q").unwrap_or_default();
    let words = query.trim_end().trim_end_matches(';').split_whitespace();
    let lists_databases = words.map(str::to_lowercase).eq(["show", "databases"]);
    let owner = match form.get("db") {
        Some(MANAGERS_DATABASE) => MetricsScope::Managers,
        None | Some(DEFAULT_DATABASE) => MetricsScope::Tenant(request_tenant(caller)),
        Some(tenant) => MetricsScope::Tenant(tenant),
    };
    if let (MetricsScope::Tenant(tenant), false) = (owner, lists_databases) {
        caller.principal.authorize(PERMISSION, Some(tenant))?;
    }
    form.reject_unknown(&["q", "db", "rp", "epoch", "pretty", "params", "chunked", "chunk_size"])?;
    if query.is_empty() {
        return Err(ApiError::bad_request("q: a query in InfluxQL is expected"));
    }
    if lists_databases {
        let rows: Vec<_> = databases(state, caller).await?.into_iter().map(|name| [name]).collect();
        let series = json!({"name": "databases", "columns": ["name"], "values": rows});
        return Ok((
            200,
            json!({"results": [{"statement_id": 0, "series": [series]}]}).to_string(),
        ));
    }
    // Every `q` is checked, because InfluxDB reads only one of several parameters with the same name.
    for (_, query) in form.0.iter().filter(|(name, _)| name == "q") {
        super::statements::check(query)?;
    }
    Ok(state.metrics.query(owner, &form.0).await?)
}

fn request_tenant(caller: &Caller) -> &str {
    caller.optional_tenant().unwrap_or("default_tenant")
}

/// Returns the databases that the caller may read. InfluxDB itself would list only one per account, and its shell
/// cannot use a database that is not listed.
async fn databases(state: &RestState, caller: &Caller) -> Result<BTreeSet<String>, ApiError> {
    let tenants = match caller.principal.visible_scope(PERMISSION) {
        TenantScope::VisibleTo { tenants, .. } => tenants,
        TenantScope::All => {
            let all = state
                .store
                .list(Resource::TENANTS, &ListQuery::all(TenantScope::All))
                .await?;
            let names = all.items.iter().filter_map(|tenant| tenant["name"].as_str());
            names.map(str::to_owned).collect()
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
        .chain(tenants)
        .collect())
}

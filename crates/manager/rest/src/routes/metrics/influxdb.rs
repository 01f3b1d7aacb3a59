//! InfluxDB's API, for reading.

use std::collections::BTreeSet;

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use conclave_metrics::Whose;
use conclave_store::{ListQuery, Resource, TenantScope};
use serde_json::json;

use super::Form;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::pairs;
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::RestState;
use crate::table::{Access, Routes};

const PERMISSION: &str = "event_list";
const BY_DATABASE: Access = Access::Handler(PERMISSION, "in the tenant that `db` names");
/// What the managers' own metrics are called; no tenant is.
const MANAGERS: &str = "_managers";
/// The original's one database: here, that of the request's tenant.
const OWN: &str = "cloudify";

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/metrics/ping", Access::Open, ping)
        .get("/metrics/query", BY_DATABASE, query)
        .post("/metrics/query", BY_DATABASE, query)
        .takes(Text, &["q", "db"])
        .content(Content::Form)
}

/// The routes of InfluxDB's own port, where credentials may also be the parameters `u` and `p`.
pub fn as_influxdb(state: RestState) -> Router {
    let credentials = async |RawQuery(query): RawQuery, mut request: Request| {
        let form = Form(pairs(query.as_deref()));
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
        .get("/query", BY_DATABASE, query)
        .post("/query", BY_DATABASE, query)
        .content(Content::Form);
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
    let (status, answer) = ask(&state, &caller, &form).await.map_err(ApiError::also_as_error)?;
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    Ok((status, HEADERS, answer).into_response())
}

async fn ask(state: &RestState, caller: &Caller, form: &Form) -> Result<(u16, String), ApiError> {
    let query = form.get("q").unwrap_or_default();
    let words = query.trim_end().trim_end_matches(';').split_whitespace();
    let lists_databases = words.map(str::to_lowercase).eq(["show", "databases"]);
    let whose = match form.get("db") {
        Some(MANAGERS) => Whose::Managers,
        None | Some(OWN) => Whose::Tenant(own_tenant(caller)),
        Some(tenant) => Whose::Tenant(tenant),
    };
    if let (Whose::Tenant(tenant), false) = (whose, lists_databases) {
        caller.principal.authorize(PERMISSION, Some(tenant))?;
    }
    form.only(&["q", "db", "rp", "epoch", "pretty", "params", "chunked", "chunk_size"])?;
    if query.is_empty() {
        return Err(ApiError::bad("q: a query in InfluxQL is expected"));
    }
    if lists_databases {
        let rows: Vec<_> = databases(state, caller).await?.into_iter().map(|name| [name]).collect();
        let series = json!({"name": "databases", "columns": ["name"], "values": rows});
        return Ok((
            200,
            json!({"results": [{"statement_id": 0, "series": [series]}]}).to_string(),
        ));
    }
    Ok(state.metrics.query(whose, &form.0).await?)
}

fn own_tenant(caller: &Caller) -> &str {
    caller.tenant_named().unwrap_or("default_tenant")
}

/// Those that the caller may read. InfluxDB knows one for each of its accounts, and its shell uses none that is not listed.
async fn databases(state: &RestState, caller: &Caller) -> Result<BTreeSet<String>, ApiError> {
    let tenants = match caller.principal.sight(PERMISSION) {
        TenantScope::Seen { tenants, .. } => tenants,
        TenantScope::All => {
            let all = state
                .store
                .list(Resource::TENANTS, &ListQuery::all(TenantScope::All))
                .await?;
            let names = all.items.iter().filter_map(|tenant| tenant["name"].as_str());
            names.map(str::to_owned).collect()
        }
    };
    let own = tenants.iter().any(|tenant| tenant == own_tenant(caller)).then_some(OWN);
    Ok(own
        .into_iter()
        .chain([MANAGERS])
        .map(str::to_owned)
        .chain(tenants)
        .collect())
}

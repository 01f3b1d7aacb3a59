//! InfluxDB's API, for reading.

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use conclave_metrics::Whose;

use super::Form;
use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::pairs;
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::RestState;
use crate::table::{Access, Routes};

const BY_DATABASE: Access = Access::Handler("event_list", "in the tenant that `db` names");
/// What the managers' own metrics are called; no tenant is.
const MANAGERS: &str = "_managers";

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
    let whose = match form.get("db") {
        Some(MANAGERS) => Whose::Managers,
        None | Some("cloudify") => Whose::Tenant(caller.tenant_named().unwrap_or("default_tenant")),
        Some(tenant) => Whose::Tenant(tenant),
    };
    if let Whose::Tenant(tenant) = whose {
        caller.principal.authorize("event_list", Some(tenant))?;
    }
    form.only(&["q", "db", "rp", "epoch", "pretty", "params", "chunked", "chunk_size"])?;
    form.get("q")
        .ok_or_else(|| ApiError::bad("q: a query in InfluxQL is expected"))?;
    let (status, answer) = state.metrics.query(whose, &form.0).await?;
    Ok((
        StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY),
        HEADERS,
        answer,
    )
        .into_response())
}

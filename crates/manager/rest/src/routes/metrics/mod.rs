//! Queries of metrics, as InfluxDB and Prometheus take them (docs/metrics.md#queries).

use axum::extract::{FromRequest, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use base64::Engine;
use conclave_metrics::{MetricsError, Whose, promql};
use conclave_runtime::clock;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::pairs;
use crate::shape::Content;
use crate::shape::Kind::Text;
use crate::state::{Object, RestState};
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
        .get("/metrics/api/v1/query", "status_get", instant)
        .post("/metrics/api/v1/query", "status_get", instant)
        .takes(Text, &["query", "time"])
        .content(Content::Form)
        .get("/metrics/api/v1/query_range", "status_get", range)
        .post("/metrics/api/v1/query_range", "status_get", range)
        .takes(Text, &["query", "start", "end", "step"])
        .content(Content::Form)
        .get("/metrics/api/v1/label/__name__/values", "status_get", names)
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

impl From<MetricsError> for ApiError {
    fn from(error: MetricsError) -> Self {
        match error {
            MetricsError::Store(error) => error.into(),
            other => Self::unavailable(other.to_string()),
        }
    }
}

/// The parameters of the address and of the body.
struct Form(Vec<(String, String)>);

impl FromRequest<RestState> for Form {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &RestState) -> Result<Self, ApiError> {
        let given = pairs(request.uri().query());
        let body = String::from_request(request, state)
            .await
            .map_err(|rejection| ApiError::bad(rejection.body_text()))?;
        Ok(Self(
            given
                .into_iter()
                .chain(pairs(Some(&body)))
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        ))
    }
}

impl Form {
    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    fn only(&self, known: &[&str]) -> Result<(), ApiError> {
        crate::body::only(&self.0.iter().cloned().collect(), known)
    }

    /// A number of seconds, a time or a duration.
    fn seconds(&self, name: &str) -> Result<f64, ApiError> {
        let text = self.get(name).unwrap_or_default();
        let written = || {
            text.parse()
                .ok()
                .or_else(|| text.parse().ok().map(jiff::Timestamp::as_duration))
        };
        let seconds = text.parse().ok().or_else(|| written().map(|time| time.as_secs_f64()));
        seconds
            .filter(|seconds| (0.0..9e9).contains(seconds))
            .ok_or_else(|| ApiError::bad(format!("{name}: seconds are expected")))
    }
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

/// What a query finds among the managers' own.
async fn series(state: &RestState, query: String) -> Result<Vec<Value>, ApiError> {
    let (_, answer) = state
        .metrics
        .query(Whose::Managers, &[("q".into(), query), ("epoch".into(), "s".into())])
        .await?;
    let answer: Value = conclave_runtime::compute(move || serde_json::from_str(&answer))
        .await?
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let result = &answer["results"][0];
    match answer["error"].as_str().or(result["error"].as_str()) {
        Some(why) => Err(refused(why)),
        None => Ok(result["series"].as_array().cloned().unwrap_or_default()),
    }
}

fn refused(why: impl ToString) -> ApiError {
    ApiError::bad(why.to_string())
        .with("status", "error")
        .with("errorType", "bad_data")
        .with("error", why.to_string())
}

fn success(data: Value) -> Result<Json<Object>, ApiError> {
    Ok(Json(json!({"status": "success", "data": data})))
}

async fn instant(State(state): State<RestState>, form: Form) -> Result<Json<Object>, ApiError> {
    form.only(&["query", "time"])?;
    let expression = form.get("query").unwrap_or_default();
    let at = if form.get("time").is_some() {
        form.seconds("time")?
    } else {
        clock::now().as_duration().as_secs_f64()
    };
    // Grafana tries a data source with a sum.
    if let Ok(sum) = expression
        .split('+')
        .map(|term| term.trim().parse::<f64>())
        .sum::<Result<f64, _>>()
    {
        return success(json!({"resultType": "scalar", "result": [at, sum.to_string()]}));
    }
    success(promql::data(
        &series(
            &state,
            promql::translate(expression, at - 60.0, at, 0.0).map_err(refused)?,
        )
        .await?,
        Some(at),
    ))
}

async fn range(State(state): State<RestState>, form: Form) -> Result<Json<Object>, ApiError> {
    form.only(&["query", "start", "end", "step"])?;
    let query = promql::translate(
        form.get("query").unwrap_or_default(),
        form.seconds("start")?,
        form.seconds("end")?,
        form.seconds("step")?,
    );
    success(promql::data(&series(&state, query.map_err(refused)?).await?, None))
}

async fn names(State(state): State<RestState>) -> Result<Json<Object>, ApiError> {
    let all = series(&state, "SHOW MEASUREMENTS".into()).await?;
    success(
        all.iter()
            .filter_map(|series| series["values"].as_array())
            .flatten()
            .map(|row| row[0].clone())
            .collect(),
    )
}

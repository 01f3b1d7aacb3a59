//! Routes for the audit log.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{RawQuery, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_store::{AuditCursor, ListQuery, Resource, TenantScope};
use serde_json::json;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::{envelope, query_pairs};
use crate::route_table::Routes;
use crate::state::{Object, RestState};

/// Default page size.
const DEFAULT_PAGE_SIZE: i64 = 100;
const MAX_PAGE_SIZE: i64 = 100_000;
/// Interval at which a stream polls for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/audit", "audit_log_view", list)
        .lists(Resource::AUDIT_LOG)
        .get("/audit/stream", "audit_log_view", stream)
        .delete("/audit", "audit_log_truncate", truncate)
        .lists(Resource::AUDIT_LOG)
}

/// List parameters of the audit log, whose names differ from those of other lists.
struct AuditParams {
    query: ListQuery,
    size: i64,
    has_before: bool,
}

impl AuditParams {
    fn parse(query: Option<&str>) -> Result<Self, ApiError> {
        let mut params = Self {
            query: ListQuery::all(TenantScope::All),
            size: DEFAULT_PAGE_SIZE,
            has_before: false,
        };
        let (mut since, mut before, mut order, mut descending) = (String::new(), String::new(), None, false);
        for (name, value) in query_pairs(query) {
            let number = || {
                let number = value.parse().ok().filter(|number| (0..=MAX_PAGE_SIZE).contains(number));
                number.ok_or_else(|| {
                    ApiError::bad_request(format!("{name}: {value:?} is not an integer from 0 to {MAX_PAGE_SIZE}"))
                })
            };
            match name.as_str() {
                "size" => params.size = number()?,
                "offset" => params.query.offset = number()?,
                "since" => since = value,
                "before" => before = value,
                "order_by" => order = Some(value),
                "desc" => descending = value.eq_ignore_ascii_case("true"),
                "creator_name" | "execution_id" => params.query = params.query.with(&name, &value),
                _ => {
                    return Err(ApiError::bad_request(format!(
                        "this manager does not support {name} here"
                    )));
                }
            }
        }
        params.has_before = !before.is_empty();
        params.query.range.push(("created_at".into(), since, before));
        params
            .query
            .sort
            .push((order.unwrap_or_else(|| "created_at".into()), descending));
        // A size of 0 requests all records.
        params.query.size = Some(params.size).filter(|size| *size > 0);
        Ok(params)
    }
}

async fn list(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let params = AuditParams::parse(query.as_deref())?;
    let page = state.store.list(Resource::AUDIT_LOG, &params.query).await?;
    Ok(envelope(page.items, page.total, params.size, params.query.offset))
}

async fn truncate(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let params = AuditParams::parse(query.as_deref())?;
    if !params.has_before {
        let message = "before is missing: it gives the time up to which records are deleted";
        return Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_parameters_error",
            message,
        ));
    }
    Ok(Json(
        json!({"deleted": state.store.audit_truncate(&params.query).await?}),
    ))
}

/// Streams new records, each followed by an empty line, until the node shuts down or the caller loses permission.
async fn stream(State(state): State<RestState>, request: Parts) -> Result<Response, ApiError> {
    let (mut since, mut creator, mut execution) = (None, None, None);
    for (name, value) in query_pairs(request.uri.query()) {
        match name.as_str() {
            "since" => since = Some(value),
            "creator_name" => creator = Some(value),
            "execution_id" => execution = Some(value),
            _ => {
                return Err(ApiError::bad_request(format!(
                    "this manager does not support {name} here"
                )));
            }
        }
    }
    let mut cursor = state.store.audit_cursor(since.as_deref()).await?;
    (cursor.creator, cursor.execution) = (creator, execution);
    let chunks = futures::stream::unfold((state, request, cursor), |(state, request, mut cursor)| async move {
        let text = state
            .shutdown
            .run_until(next_records(&state, &request, &mut cursor))
            .await??;
        Some((Ok::<_, Infallible>(text), (state, request, cursor)))
    });
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(chunks)).into_response())
}

async fn next_records(state: &RestState, request: &Parts, cursor: &mut AuditCursor) -> Option<String> {
    loop {
        let poll = async {
            Caller::authenticate(request, state, "audit_log_view".into()).await?;
            Ok::<_, ApiError>(state.store.audit_next(cursor).await?)
        };
        match poll.await {
            Ok(records) if !records.is_empty() => return Some(records.join("\n\n") + "\n\n"),
            Err(error) if !error.is_transient() => {
                tracing::info!(%error, "an audit log stream failed");
                return None;
            }
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

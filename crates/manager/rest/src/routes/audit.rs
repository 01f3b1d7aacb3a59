//! The list of who has changed what.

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

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::{envelope, pairs};
use crate::state::{Object, RestState};
use crate::table::Routes;

/// As many come at once if nothing is said, and at most.
const SIZE: i64 = 100;
const SIZE_MAX: i64 = 100_000;
/// How often a stream looks for new records.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/audit", "audit_log_view", list)
        .lists(Resource::AUDIT_LOG)
        .get("/audit/stream", "audit_log_view", stream)
        .delete("/audit", "audit_log_truncate", truncate)
        .lists(Resource::AUDIT_LOG)
}

/// Its parameters are spelled in a way of their own.
struct Asked {
    query: ListQuery,
    size: i64,
    has_end: bool,
}

impl Asked {
    fn read(query: Option<&str>) -> Result<Self, ApiError> {
        let mut asked = Self {
            query: ListQuery::all(TenantScope::All),
            size: SIZE,
            has_end: false,
        };
        let (mut since, mut before, mut order, mut is_down) = (String::new(), String::new(), None, false);
        for (name, value) in pairs(query) {
            let number = || {
                let number = value.parse().ok().filter(|number| (0..=SIZE_MAX).contains(number));
                number.ok_or_else(|| ApiError::bad(format!("{name}: {value:?} is not an integer from 0 to {SIZE_MAX}")))
            };
            match name.as_str() {
                "size" => asked.size = number()?,
                "offset" => asked.query.offset = number()?,
                "since" => since = value,
                "before" => before = value,
                "order_by" => order = Some(value),
                "desc" => is_down = value.eq_ignore_ascii_case("true"),
                "creator_name" | "execution_id" => asked.query = asked.query.with(&name, &value),
                _ => return Err(ApiError::bad(format!("this manager does not support {name} here"))),
            }
        }
        asked.has_end = !before.is_empty();
        asked.query.range.push(("created_at".into(), since, before));
        asked
            .query
            .sort
            .push((order.unwrap_or_else(|| "created_at".into()), is_down));
        // 0 asks for all.
        asked.query.size = Some(asked.size).filter(|size| *size > 0);
        Ok(asked)
    }
}

async fn list(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(query.as_deref())?;
    let page = state.store.list(Resource::AUDIT_LOG, &asked.query).await?;
    Ok(envelope(page.items, page.total, asked.size, asked.query.offset))
}

async fn truncate(State(state): State<RestState>, RawQuery(query): RawQuery) -> Result<Json<Object>, ApiError> {
    let asked = Asked::read(query.as_deref())?;
    if !asked.has_end {
        let message = "before is missing: it gives the time up to which records are deleted";
        return Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_parameters_error",
            message,
        ));
    }
    Ok(Json(
        json!({"deleted": state.store.audit_truncate(&asked.query).await?}),
    ))
}

/// Records as they come, with an empty line after each, until the node stops or the caller may see them no more.
async fn stream(State(state): State<RestState>, request: Parts) -> Result<Response, ApiError> {
    let (mut since, mut creator, mut execution) = (None, None, None);
    for (name, value) in pairs(request.uri.query()) {
        match name.as_str() {
            "since" => since = Some(value),
            "creator_name" => creator = Some(value),
            "execution_id" => execution = Some(value),
            _ => return Err(ApiError::bad(format!("this manager does not support {name} here"))),
        }
    }
    let mut cursor = state.store.audit_cursor(since.as_deref()).await?;
    (cursor.creator, cursor.execution) = (creator, execution);
    let texts = futures::stream::unfold((state, request, cursor), |(state, request, mut cursor)| async move {
        let text = state.shutdown.run_until(next(&state, &request, &mut cursor)).await??;
        Some((Ok::<_, Infallible>(text), (state, request, cursor)))
    });
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(texts)).into_response())
}

async fn next(state: &RestState, request: &Parts, cursor: &mut AuditCursor) -> Option<String> {
    loop {
        let look = async {
            Caller::admit(request, state, "audit_log_view".into()).await?;
            Ok::<_, ApiError>(state.store.audit_next(cursor).await?)
        };
        match look.await {
            Ok(records) if !records.is_empty() => return Some(records.join("\n\n") + "\n\n"),
            Err(error) if !error.is_passing() => {
                tracing::info!(%error, "an audit log stream failed");
                return None;
            }
            _ => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}

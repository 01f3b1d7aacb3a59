//! The routes that serve the history and the drill reports.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse, Json, Response};
use axum::routing::get;
use axum::{Extension, Router};
use conclave_cluster_state::settings::SettingError;
use conclave_runtime::clock;
use conclave_status::{Administrator, DrillReport, Period, PrimaryChangeRecord, SignedDrillReport};
use futures::{StreamExt, stream};
use http::{HeaderMap, StatusCode, header};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::StatusApi;
use crate::availability::parse_time;
use crate::history::{Head, HistoryEvent, HistoryPage, MIN_OUTAGE, archive, events_after};

/// Minimum delay between two checks for new events.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Limits how many lists of drill reports or of archived events are encoded concurrently.
static LIST_PERMITS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(2);

pub(crate) fn router() -> Router<StatusApi> {
    Router::new()
        .route("/v1/cluster/history", get(history))
        .route("/v1/cluster/history/stream", get(history_stream))
        .route("/v1/cluster/primary-changes", get(primary_changes))
        .route("/v1/cluster/drills", get(drills))
        .route("/v1/cluster/drills/{id}", get(drill))
        .route("/v1/cluster/drills/{id}/report.html", get(drill_page))
        .route("/v1/cluster/drills/{id}/signed", get(signed_drill))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HistoryQuery {
    #[serde(default)]
    after: u64,
    since: Option<String>,
    until: Option<String>,
}

impl HistoryQuery {
    fn period(&self) -> Result<Option<Period>, String> {
        let since = parse_time("since", self.since.as_deref())?;
        let until = parse_time("until", self.until.as_deref())?;
        if since.is_none() && until.is_none() {
            return Ok(None);
        }
        let from = since.unwrap_or(Timestamp::MIN);
        let to = until.unwrap_or(Timestamp::MAX);
        if from > to {
            return Err("since must not be later than until".into());
        }
        Ok(Some(Period { from, to }))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HistoryStreamQuery {
    #[serde(default)]
    after: u64,
}

async fn history(
    State(api): State<StatusApi>,
    Query(query): Query<HistoryQuery>,
    administrator: Option<Extension<Administrator>>,
) -> Result<Response, Failure> {
    let reader = administrator.as_deref().copied();
    let period = query.period().map_err(|reason| (StatusCode::BAD_REQUEST, reason))?;
    let state = api.consensus.state().borrow().clone();
    if let Some(period) = period {
        return encode_large(move || archive::search(&state, period.from, period.to, query.after, reader)).await;
    }
    let items: Result<_, _> = events_after(&state, query.after, reader).collect();
    let page = HistoryPage {
        items: items.map_err(undecodable)?,
        last_id: Head::read(&state).map_err(undecodable)?.last_id,
        ..HistoryPage::default()
    };
    Ok(Json(page).into_response())
}

/// Reads and encodes records of several megabytes without blocking the status port.
async fn encode_large<T: Serialize>(
    read: impl FnOnce() -> Result<T, SettingError> + Send + 'static,
) -> Result<Response, Failure> {
    let permit = LIST_PERMITS.acquire().await;
    // The task keeps the permit, because it continues if the client disconnects.
    let encode = move || {
        let _permit = permit;
        read().map(Json).map_err(undecodable).into_response()
    };
    let response = tokio::task::spawn_blocking(encode).await;
    response.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn history_stream(
    State(api): State<StatusApi>,
    Query(query): Query<HistoryStreamQuery>,
    headers: HeaderMap,
) -> Response {
    let after = match headers.get("last-event-id") {
        None => Some(query.after),
        Some(id) => id.to_str().ok().and_then(|id| id.parse().ok()),
    };
    let Some(after) = after else {
        return (
            StatusCode::BAD_REQUEST,
            "Last-Event-ID must be the ID of a history event",
        )
            .into_response();
    };
    let batches = stream::unfold((api.consensus.state(), after), |(mut states, after)| async move {
        loop {
            let state = states.borrow_and_update().clone();
            let events: Result<Vec<HistoryEvent>, _> = events_after(&state, after, None).collect();
            let events = events
                .inspect_err(|error| tracing::warn!(%error, "failed to stream the history"))
                .ok()?;
            if let Some(last_id) = events.last().map(|event| event.id) {
                return Some((stream::iter(events), (states, last_id)));
            }
            tokio::time::sleep(MIN_POLL_INTERVAL).await;
            states.changed().await.ok()?;
        }
    });
    // An event is plain data, so JSON serialization cannot fail.
    let to_sse = |event: HistoryEvent| {
        Event::default()
            .id(event.id.to_string())
            .json_data(event)
            .unwrap_or_default()
    };
    let shutdown = api.shutdown.clone();
    let mut leadership = api.consensus.leadership();
    // A node without a quorum learns of no events. Ending the stream lets the client resume on another node.
    let ended = async move {
        let cut_off = async {
            while leadership.wait_for(|view| !view.has_quorum).await.is_ok() {
                let restored = leadership.wait_for(|view| view.has_quorum);
                if tokio::time::timeout(MIN_OUTAGE.get(), restored).await.is_err() {
                    return;
                }
            }
        };
        shutdown.run_until(cut_off).await
    };
    let events = batches.flatten().map(to_sse).map(Ok::<_, Infallible>).take_until(ended);
    (
        crate::feed::UNBUFFERED,
        Sse::new(events).keep_alive(KeepAlive::default()),
    )
        .into_response()
}

pub(crate) type Failure = (StatusCode, String);

pub(crate) fn undecodable(error: SettingError) -> Failure {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

async fn primary_changes(
    State(api): State<StatusApi>,
    administrator: Option<Extension<Administrator>>,
) -> Result<Json<Vec<PrimaryChangeRecord>>, Failure> {
    let state = api.consensus.state().borrow().clone();
    let mut changes = PrimaryChangeRecord::all(&state).map_err(undecodable)?;
    if administrator.is_none() {
        for origin in changes.iter_mut().filter_map(|change| change.origin.as_mut()) {
            origin.redact();
        }
    }
    Ok(Json(changes))
}

#[derive(Deserialize)]
struct DrillsQuery {
    limit: Option<usize>,
}

async fn drills(State(api): State<StatusApi>, Query(query): Query<DrillsQuery>) -> Result<Response, Failure> {
    let state = api.consensus.state().borrow().clone();
    let limit = query.limit.unwrap_or(usize::MAX);
    encode_large(move || DrillReport::newest(&state, limit, clock::now())).await
}

async fn signed_drill(State(api): State<StatusApi>, Path(id): Path<u64>) -> Result<Json<SignedDrillReport>, Failure> {
    let state = api.consensus.state().borrow().clone();
    let report = DrillReport::find_signed(&state, id).map_err(undecodable)?.map(Json);
    report.ok_or_else(|| {
        (
            StatusCode::NOT_FOUND,
            format!("there is no signed report of drill {id}"),
        )
    })
}

async fn drill(State(api): State<StatusApi>, Path(id): Path<u64>) -> Result<Json<DrillReport>, Failure> {
    let state = api.consensus.state().borrow().clone();
    let report = DrillReport::find(&state, id, clock::now())
        .map_err(undecodable)?
        .map(Json);
    report.ok_or_else(|| (StatusCode::NOT_FOUND, format!("there is no report of drill {id}")))
}

async fn drill_page(api: State<StatusApi>, id: Path<u64>) -> Result<impl IntoResponse, Failure> {
    let Json(report) = drill(api, id).await?;
    let policy = (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'unsafe-inline'",
    );
    Ok(([policy], Html(report.to_html())))
}

//! Streams resource changes as server-sent events (docs/reference/rest-api.md#changes).

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_store::TrackedList;

use crate::caller::Caller;
use crate::error::ApiError;
use crate::list::query_pairs;
use crate::route_table::Routes;
use crate::state::RestState;

const PERMISSION: &str = "event_list";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which an idle stream sends its cursor and reauthorizes the caller.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const BATCH_SIZE: i64 = 1000;

pub(super) fn routes() -> Routes {
    Routes::default().get("/changes/stream", PERMISSION, stream)
}

struct Subscription {
    state: RestState,
    request: Parts,
    kinds: Vec<TrackedList>,
    cursor: i64,
}

fn expired(cursor: i64) -> ApiError {
    ApiError::new(
        StatusCode::GONE,
        "cursor_expired",
        format!(
            "the changes after {cursor} are no longer available: reconnect without a cursor, then reload the lists"
        ),
    )
}

async fn stream(State(state): State<RestState>, request: Parts) -> Result<Response, ApiError> {
    let mut cursor = request
        .headers
        .get("last-event-id")
        .map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let (mut names, all) = (Vec::new(), TrackedList::ALL.map(|kind| kind.name));
    for (name, value) in query_pairs(request.uri.query()) {
        match name.as_str() {
            "cursor" => cursor = cursor.or(Some(value)),
            "kind" if all.contains(&value.as_str()) => names.push(value),
            "kind" => {
                return Err(ApiError::bad_request(format!(
                    "kind: one of {} is expected",
                    all.join(", ")
                )));
            }
            "_all_tenants" => {}
            _ => {
                return Err(ApiError::bad_request(format!(
                    "this manager does not support {name} here"
                )));
            }
        }
    }
    let cursor = match cursor {
        Some(text) => text
            .parse()
            .map_err(|_| ApiError::bad_request("cursor: the id of an event is expected"))?,
        None => tokio::time::timeout(6 * HEARTBEAT_INTERVAL, state.store.changes_begin())
            .await
            .map_err(|_| ApiError::unavailable("a long transaction is in progress; try again"))??,
    };
    if !state.store.changes_follow().await?.contains(&cursor) {
        return Err(expired(cursor));
    }
    let kinds = TrackedList::ALL
        .into_iter()
        .filter(|kind| names.is_empty() || names.iter().any(|name| name == kind.name))
        .collect();
    let chunks = futures::stream::unfold(
        (
            Subscription {
                state,
                request,
                kinds,
                cursor,
            },
            Duration::ZERO,
        ),
        |(mut subscription, idle_timeout)| async move {
            let text = subscription
                .state
                .shutdown
                .clone()
                .run_until(subscription.next_events(idle_timeout))
                .await??;
            Some((Ok::<_, Infallible>(text), (subscription, HEARTBEAT_INTERVAL)))
        },
    );
    Ok((
        [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-store"),
        ],
        Body::from_stream(chunks),
    )
        .into_response())
}

impl Subscription {
    /// Waits for the next batch of events. `None` ends the stream; the client then reconnects and either gets the error
    /// or moves to another node.
    async fn next_events(&mut self, idle_timeout: Duration) -> Option<String> {
        let started = Instant::now();
        loop {
            match self.poll(started.elapsed() >= idle_timeout).await {
                Ok(Some(text)) => return Some(text),
                Err(error) if !error.is_transient() || started.elapsed() > 3 * HEARTBEAT_INTERVAL => {
                    tracing::info!(%error, "a change stream failed");
                    return None;
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn poll(&mut self, is_heartbeat_due: bool) -> Result<Option<String>, ApiError> {
        let store = &self.state.store;
        let positions = self.cursor + 1..=(self.cursor + BATCH_SIZE).min(*store.changes_follow().await?.end());
        if positions.is_empty() && !is_heartbeat_due {
            return Ok(None);
        }
        let (caller, mut events) = (
            Caller::authenticate(&self.request, &self.state, PERMISSION.into()).await?,
            Vec::new(),
        );
        for kind in self.kinds.iter().filter(|_| !positions.is_empty()) {
            let permission = match kind.name {
                "deployments" => "deployment_list",
                "executions" => "execution_list",
                "node_instances" => "node_instance_list",
                "operations" => "operations",
                _ => PERMISSION,
            };
            let Some(scope) = caller.scope_for_permission(permission) else {
                continue;
            };
            let changes = store.changes(*kind, &scope, &positions).await?.into_iter();
            events.extend(changes.map(|(position, change)| {
                (
                    position,
                    format!("id: {position}\nevent: {}\ndata: {change}\n\n", kind.name),
                )
            }));
        }
        // Check the cursor after reading, because the changes may have been pruned during the read.
        if !store.changes_follow().await?.contains(&self.cursor) {
            return Err(expired(self.cursor));
        }
        events.sort();
        self.cursor = *positions.end();
        Ok(Some(
            events
                .into_iter()
                .map(|(_, text)| text)
                .chain([format!("id: {}\n\n", self.cursor)])
                .collect(),
        ))
    }
}

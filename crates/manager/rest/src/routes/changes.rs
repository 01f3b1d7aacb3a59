//! What changes, as server-sent events (docs/reference/rest-api.md#changes).

use std::convert::Infallible;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use conclave_store::Changing;

use crate::error::ApiError;
use crate::guard::Caller;
use crate::list::pairs;
use crate::state::RestState;
use crate::table::Routes;

const PERMISSION: &str = "event_list";
const LOOK: Duration = Duration::from_millis(200);
/// So often a silent stream says where it is, and its caller is checked.
const BEAT: Duration = Duration::from_secs(5);
const BATCH: i64 = 1000;

pub(super) fn routes() -> Routes {
    Routes::default().get("/changes/stream", PERMISSION, stream)
}

struct Follower {
    state: RestState,
    request: Parts,
    kinds: Vec<Changing>,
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
    let (mut names, all) = (Vec::new(), Changing::ALL.map(|kind| kind.name));
    for (name, value) in pairs(request.uri.query()) {
        match name.as_str() {
            "cursor" => cursor = cursor.or(Some(value)),
            "kind" if all.contains(&value.as_str()) => names.push(value),
            "kind" => return Err(ApiError::bad(format!("kind: one of {} is expected", all.join(", ")))),
            "_all_tenants" => {}
            _ => return Err(ApiError::bad(format!("this manager does not support {name} here"))),
        }
    }
    let cursor = match cursor {
        Some(text) => text
            .parse()
            .map_err(|_| ApiError::bad("cursor: the id of an event is expected"))?,
        None => tokio::time::timeout(6 * BEAT, state.store.changes_begin())
            .await
            .map_err(|_| ApiError::unavailable("a long transaction is in progress; try again"))??,
    };
    if !state.store.changes_follow().await?.contains(&cursor) {
        return Err(expired(cursor));
    }
    let kinds = Changing::ALL
        .into_iter()
        .filter(|kind| names.is_empty() || names.iter().any(|name| name == kind.name))
        .collect();
    let texts = futures::stream::unfold(
        (
            Follower {
                state,
                request,
                kinds,
                cursor,
            },
            Duration::ZERO,
        ),
        |(mut follower, patience)| async move {
            let text = follower
                .state
                .shutdown
                .clone()
                .run_until(follower.next(patience))
                .await??;
            Some((Ok::<_, Infallible>(text), (follower, BEAT)))
        },
    );
    Ok((
        [
            (header::CONTENT_TYPE, "text/event-stream"),
            (header::CACHE_CONTROL, "no-store"),
        ],
        Body::from_stream(texts),
    )
        .into_response())
}

impl Follower {
    /// None ends the stream: its client comes again, and learns why or finds another node.
    async fn next(&mut self, patience: Duration) -> Option<String> {
        let begun = Instant::now();
        loop {
            match self.look(begun.elapsed() >= patience).await {
                Ok(Some(text)) => return Some(text),
                Err(error) if !error.is_passing() || begun.elapsed() > 3 * BEAT => {
                    tracing::info!(%error, "a change stream failed");
                    return None;
                }
                _ => tokio::time::sleep(LOOK).await,
            }
        }
    }

    async fn look(&mut self, is_due: bool) -> Result<Option<String>, ApiError> {
        let store = &self.state.store;
        let positions = self.cursor + 1..=(self.cursor + BATCH).min(*store.changes_follow().await?.end());
        if positions.is_empty() && !is_due {
            return Ok(None);
        }
        let (caller, mut events) = (
            Caller::admit(&self.request, &self.state, PERMISSION.into()).await?,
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
            let Some(scope) = caller.scope_by(permission) else {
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
        // Afterwards: they may have been cleared while they were read.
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

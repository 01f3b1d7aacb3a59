//! Streams resource changes as server-sent events (docs/reference/rest-api.md#changes).

use std::time::{Duration, Instant};

use axum::http::request::Parts;
use conclave_auth::Permission;
use conclave_model::{
    ChangeEvent, Deployment, ErrorCode, Event, Execution, FollowChanges, NodeInstance, Operation, Strictness,
};
use conclave_runtime::{Payer, Reservation};
use conclave_services::{Error, ObjectMask, Result, Session};
use conclave_store::{JsonText, TrackedList};

use crate::authentication::authenticate;
use crate::input::header_str;
use crate::reply::EventStream;
use crate::route_table::Route;
use crate::state::RestState;

const PERMISSION: Permission = Permission::EventList;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which an idle stream sends its cursor and reauthorizes the caller.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const BATCH_SIZE: i64 = 1000;

pub(super) fn routes() -> Vec<Route> {
    routes! {
        /// Streams the changes of deployments, executions, node instances, operations and events.
        GET "/changes/stream", PERMISSION =>
            stream(options: StrictQuery, state: Raw, request: Raw).errors(&[ErrorCode::CursorExpired]);
    }
}
struct Subscription {
    state: RestState,
    request: Parts,
    kinds: Vec<TrackedList>,
    cursor: i64,
    /// The number of changes to read at a time. It shrinks while their objects do not fit into the memory.
    batch_size: i64,
    /// The memory of the latest batch, which the client may still be receiving.
    memory: Reservation,
}

fn expired(cursor: i64) -> Error {
    Error::new(
        ErrorCode::CursorExpired,
        format!(
            "the changes after {cursor} are no longer available: reconnect without a cursor, then reload the lists"
        ),
    )
}

async fn stream(session: &Session, options: FollowChanges, state: RestState, request: Parts) -> Result<EventStream> {
    let all = TrackedList::ALL.map(|kind| kind.name);
    if options.kind.iter().any(|name| !all.contains(&name.as_str())) {
        return Err(Error::bad_request(format!(
            "kind: one of {} is expected",
            all.join(", ")
        )));
    }
    let cursor = match (header_str(&request.headers, "last-event-id"), options.cursor) {
        ("", Some(cursor)) => cursor,
        ("", None) => match tokio::time::timeout(6 * HEARTBEAT_INTERVAL, session.store.changes_begin()).await {
            Ok(cursor) => cursor?,
            Err(_elapsed) => return Err(Error::unavailable("a long transaction is in progress; try again")),
        },
        (id, _) => conclave_model::parse("cursor", id.into(), Strictness::Strict)?,
    };
    if !session.store.changes_follow().await?.contains(&cursor) {
        return Err(expired(cursor));
    }
    let is_requested =
        |kind: &TrackedList| options.kind.is_empty() || options.kind.iter().any(|name| name == kind.name);
    let kinds = TrackedList::ALL.into_iter().filter(is_requested).collect();
    let subscription = Subscription {
        memory: state.memory.reserve(Payer::User(session.principal.user.id)),
        state,
        request,
        kinds,
        cursor,
        batch_size: BATCH_SIZE,
    };
    let chunks = futures::stream::unfold(
        (subscription, Duration::ZERO),
        |(mut subscription, idle_timeout)| async move {
            let shutdown = subscription.state.shutdown.clone();
            let text = shutdown.run_until(subscription.next_events(idle_timeout)).await??;
            Some((text, (subscription, HEARTBEAT_INTERVAL)))
        },
    );
    Ok(EventStream::new(chunks))
}

async fn mask_changes(caller: &Session, mask: &ObjectMask, changes: &mut [(i64, ChangeEvent)]) -> Result<()> {
    let objects = Vec::from_iter(changes.iter_mut().filter_map(|(_, change)| change.object.as_mut()));
    let mut texts = Vec::from_iter(objects.iter().map(|object| JsonText(object.to_string())));
    caller.mask_objects(mask, &mut texts).await?;
    for (object, text) in objects.into_iter().zip(texts) {
        *object = text.decode()?;
    }
    Ok(())
}

impl Subscription {
    /// Waits for the next batch of events. `None` ends the stream; the client then reconnects and either gets the error
    /// or moves to another node.
    async fn next_events(&mut self, idle_timeout: Duration) -> Option<String> {
        let started = Instant::now();
        loop {
            let memory = self.memory.clone();
            memory.clear();
            match memory.scope(self.poll(started.elapsed() >= idle_timeout)).await {
                Ok(Some(text)) => {
                    self.batch_size = (2 * self.batch_size).min(BATCH_SIZE);
                    return Some(text);
                }
                Err(_) if memory.shortage().is_some() && self.batch_size > 1 => self.batch_size /= 2,
                Err(error) if !error.is_transient() || started.elapsed() > 3 * HEARTBEAT_INTERVAL => {
                    tracing::info!(%error, "a change stream failed");
                    return None;
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn poll(&mut self, is_heartbeat_due: bool) -> Result<Option<String>> {
        let store = &self.state.store;
        let positions = self.cursor + 1..=(self.cursor + self.batch_size).min(*store.changes_follow().await?.end());
        if positions.is_empty() && !is_heartbeat_due {
            return Ok(None);
        }
        let caller = authenticate(&self.request, &self.state, PERMISSION.into()).await?;
        let mut events = Vec::new();
        for kind in self.kinds.iter().filter(|_| !positions.is_empty()) {
            let (permission, mask) = match kind.name {
                "deployments" => (Permission::DeploymentList, ObjectMask::of::<Deployment>()),
                "executions" => (Permission::ExecutionList, ObjectMask::of::<Execution>()),
                "node_instances" => (Permission::NodeInstanceList, ObjectMask::of::<NodeInstance>()),
                "operations" => (Permission::Operations, ObjectMask::of::<Operation>()),
                "events" => (PERMISSION, ObjectMask::of::<Event>()),
                other => return Err(Error::internal(format!("the changes of {other} have no type"))),
            };
            let Some(scope) = caller.scope_for_permission(permission) else {
                continue;
            };
            let mut changes = store.changes(*kind, &scope, &positions).await?;
            if let Some(mask) = mask.filter(|_| caller.needs_masks()) {
                mask_changes(&caller, mask, &mut changes).await?;
            }
            events.extend(changes.into_iter().map(|(position, change)| {
                let change = serde_json::json!(change);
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

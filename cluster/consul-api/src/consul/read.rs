//! Read consistency and blocking queries (docs/reference/consul.md#reads).

use std::time::Duration;

use conclave_cluster_state::consul::ConsulState;
use tokio::time::Instant;

use super::access::Caller;
use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::view::View;
use super::{Api, duration};
use crate::watch::Topic;

const DEFAULT_WAIT: Duration = Duration::from_secs(300);
const MAX_WAIT: Duration = Duration::from_secs(600);
/// A wait is extended by up to this fraction (1/16) as jitter, so that many blocking queries do not return at the same
/// time.
const JITTER_DIVISOR: u32 = 16;

/// The last contact of a node that has never reached a leader. It is Go's longest duration, as in Consul.
const NEVER: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// Builds the response to a query. It cannot capture anything, so equal requests get equal responses.
pub(super) type Render = fn(&ApiRequest, &View<'_>) -> Result<ApiResponse, ApiError>;

/// The consistency mode of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Consistency {
    /// The default, which behaves like `consistent` here, because a leader lease would depend on clocks.
    Default,
    /// The read sees every write that was acknowledged before it.
    Consistent,
    /// The read returns this node's local state, even without a leader.
    Stale,
}

impl Consistency {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Default => "leader",
            Self::Consistent => "consistent",
            Self::Stale => "stale",
        }
    }
}

/// The parameters of a blocking query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BlockingQuery {
    /// The query waits for an index above this one.
    index: u64,
    /// The maximum time to wait.
    timeout: Duration,
}

impl BlockingQuery {
    fn from_request(request: &ApiRequest) -> Result<Option<Self>, ApiError> {
        let timeout = match request.value("wait") {
            None | Some("") => DEFAULT_WAIT,
            Some(text) => duration::parse(text).ok_or_else(|| ApiError::BadRequest("Invalid wait time".into()))?,
        };
        let index = match request.value("index") {
            None | Some("") => 0,
            Some(text) => text.parse().map_err(|_| ApiError::BadRequest("Invalid index".into()))?,
        };
        let timeout = if timeout.is_zero() {
            DEFAULT_WAIT
        } else {
            timeout.min(MAX_WAIT)
        };
        let timeout = timeout + rand::random_range(Duration::ZERO..=timeout / JITTER_DIVISOR);
        Ok((index > 0).then_some(Self { index, timeout }))
    }
}

fn max_staleness(request: &ApiRequest) -> Result<Option<Duration>, ApiError> {
    let parse = |text: &str| {
        duration::parse(text).ok_or_else(|| ApiError::BadRequest(format!("Invalid max_stale value {text:?}")))
    };
    let limit = request
        .value("max_stale")
        .filter(|text| !text.is_empty())
        .map(parse)
        .transpose()?;
    Ok(limit.filter(|limit| !limit.is_zero()))
}

/// Builds a query's complete response. An anonymous caller does not even see the index change.
fn evaluate(request: &ApiRequest, topic: &Topic, render: Render, state: &ConsulState) -> Result<ApiResponse, ApiError> {
    let empty;
    let state = if request.caller == Caller::Anonymous {
        empty = ConsulState::default();
        &empty
    } else {
        state
    };
    let response = render(request, &View::new(state, &request.caller))?;
    let response = response.with_header("x-consul-index", &topic.index(state).to_string());
    Ok(response.compressed_for(request))
}

impl Api {
    /// Waits until the local state is as recent as the request demands, and returns the mode that applies.
    pub(super) async fn confirm(&self, request: &ApiRequest) -> Result<Consistency, ApiError> {
        let limit = max_staleness(request)?;
        let consistency = match (request.has("stale") || limit.is_some(), request.has("consistent")) {
            (true, true) => {
                return Err(ApiError::BadRequest(
                    "Cannot specify ?stale with ?consistent, conflicting semantics.".into(),
                ));
            }
            (true, false) if limit.is_none_or(|limit| self.last_contact() <= limit) => return Ok(Consistency::Stale),
            (_, false) => Consistency::Default,
            (false, true) => Consistency::Consistent,
        };
        self.barrier.wait().await?;
        Ok(consistency)
    }

    /// Serves a query of the Consul state.
    ///
    /// A blocking query passes the read barrier at its start. When it is woken, the local state already contains the
    /// change, and that state was the latest at some point after the query started. A node without a leader cannot
    /// know that nothing has changed, so there the query must pass the barrier again.
    pub(super) async fn read(
        &self,
        request: &ApiRequest,
        topic: Topic,
        render: Render,
    ) -> Result<ApiResponse, ApiError> {
        let blocking = BlockingQuery::from_request(request)?;
        self.metrics.record_query();
        let mut consistency = self.confirm(request).await?;
        let mut min_index = self.state().consul().index();
        if let Some(blocking) = blocking {
            let is_anonymous = request.caller == Caller::Anonymous;
            let watched = if is_anonymous { Topic::Nothing } else { topic.clone() };
            min_index = min_index.max(self.wait_for_change(watched, blocking).await);
            if self.leader().is_none() {
                consistency = self.confirm(request).await?;
                min_index = self.state().consul().index();
            }
            if request.caller.is_revoked(&self.state()) {
                return Err(ApiError::UnknownToken);
            }
        }
        let response = self.respond(request, topic, render, min_index).await?;
        Ok(self.with_consistency_headers(response, consistency))
    }

    /// Serves a query about this node. It is linearizable if there is a leader, and reads the local state otherwise.
    pub(super) async fn read_own_node(&self, request: &ApiRequest, render: Render) -> Result<ApiResponse, ApiError> {
        if request.caller != Caller::Anonymous && self.barrier.wait().await.is_err() {
            tracing::debug!("served from this node's local state because there is no leader");
        }
        let topic = Topic::Node(request.own_node.clone());
        let response = self
            .respond(request, topic, render, self.state().consul().index())
            .await?;
        // These queries do not block, and a client would take an index to mean that they do.
        Ok(response.without_header("x-consul-index"))
    }

    /// Waits until the topic's index exceeds the query's, or the query ends otherwise. Returns the last index seen.
    async fn wait_for_change(&self, topic: Topic, query: BlockingQuery) -> u64 {
        let mut waiter = self.hub.subscribe(topic);
        let deadline = Instant::now() + query.timeout;
        loop {
            let index = waiter.index(|| self.state());
            if index > query.index {
                return index;
            }
            tokio::select! {
                biased;
                () = waiter.woken() => {}
                () = tokio::time::sleep_until(deadline) => return index,
                () = self.leader_timeout.expiry() => return index,
                () = self.shutdown.requested() => return index,
            }
        }
    }

    /// Returns a response from a state that has at least `min_index`.
    async fn respond(
        &self,
        request: &ApiRequest,
        topic: Topic,
        render: Render,
        min_index: u64,
    ) -> Result<ApiResponse, ApiError> {
        let state = self.state();
        if request.caller == Caller::Anonymous || !topic.is_large(state.consul()) {
            return evaluate(request, &topic, render, state.consul());
        }
        drop(state);
        let mut slot = self.responses.slot(request.query_key()).lock_owned().await;
        if let Some((_, response)) = slot.as_ref().filter(|(index, _)| *index >= min_index) {
            return Ok(response.clone());
        }
        let request = request.clone();
        let states = self.consensus.state();
        let budget = self.unsent.clone();
        let compute_and_share = move || {
            let state = states.borrow().clone();
            let response = evaluate(&request, &topic, render, state.consul())?.within(&budget)?;
            *slot = Some((state.consul().index(), response.clone()));
            Ok(response)
        };
        self.compute(compute_and_share).await?
    }

    /// Returns the time since this node last heard from a leader.
    pub(super) fn last_contact(&self) -> Duration {
        self.consensus.raft_status().last_contact.unwrap_or(NEVER)
    }

    pub(super) fn with_consistency_headers(&self, response: ApiResponse, consistency: Consistency) -> ApiResponse {
        let contact = match consistency {
            Consistency::Stale => self.last_contact(),
            Consistency::Default | Consistency::Consistent => Duration::ZERO,
        };
        let has_leader = self.leader().is_some();
        response
            .with_header("x-consul-knownleader", if has_leader { "true" } else { "false" })
            .with_header("x-consul-lastcontact", &contact.as_millis().to_string())
            .with_header("x-consul-effective-consistency", consistency.as_str())
    }
}

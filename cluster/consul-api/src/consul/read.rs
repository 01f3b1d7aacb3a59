//! Read consistency and blocking queries (docs/reference/consul.md#reads).

use std::time::Duration;

use conclave_cluster_state::consul::ConsulState;
use tokio::time::Instant;

use super::error::ApiError;
use super::request::ApiRequest;
use super::response::ApiResponse;
use super::{Api, duration};
use crate::watch::Topic;

const DEFAULT_WAIT: Duration = Duration::from_secs(300);
const MAX_WAIT: Duration = Duration::from_secs(600);
/// A wait is extended by up to this fraction (1/16) as jitter, so that many blocking queries do not return at the same
/// time.
const JITTER_DIVISOR: u32 = 16;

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
    fn as_str(self) -> &'static str {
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

pub(super) fn consistency(request: &ApiRequest) -> Result<Consistency, ApiError> {
    match (request.has("stale"), request.has("consistent")) {
        (true, true) => Err(ApiError::BadRequest(
            "Cannot specify ?stale with ?consistent, conflicting semantics.".into(),
        )),
        (true, false) => Ok(Consistency::Stale),
        (false, true) => Ok(Consistency::Consistent),
        (false, false) => Ok(Consistency::Default),
    }
}

impl Api {
    /// Serves a query of the Consul state. `index` returns the index of the queried data, and `render` builds the
    /// response.
    ///
    /// A blocking query passes the read barrier only once, at its start. When it is woken, the local state already
    /// contains the change, and that state was the latest at some point after the query started.
    pub(super) async fn read(
        &self,
        request: &ApiRequest,
        topic: Topic,
        index: impl Fn(&ConsulState) -> u64,
        render: impl FnOnce(&ConsulState) -> Result<ApiResponse, ApiError>,
    ) -> Result<ApiResponse, ApiError> {
        let consistency = consistency(request)?;
        let wait = BlockingQuery::from_request(request)?;
        self.metrics.record_query();
        if consistency != Consistency::Stale {
            self.barrier.wait().await?;
        }
        let empty = ConsulState::default();
        // Without a token, lists are empty instead of being rejected.
        let visible = |state: &conclave_cluster_state::ClusterState| -> ConsulState {
            if request.authorized {
                state.consul().clone()
            } else {
                empty.clone()
            }
        };
        // The index is never 0, which a client would take to mean "do not block".
        let index = |state: &ConsulState| index(state).max(1);
        let mut waiter = wait.map(|_| self.hub.subscribe(topic));
        let state = self.consensus.state();
        let mut current = visible(&state.borrow());
        if let (Some(wait), Some(waiter)) = (wait, waiter.as_mut()) {
            let deadline = Instant::now() + wait.timeout;
            while index(&current) <= wait.index {
                tokio::select! {
                    () = waiter.woken() => {}
                    () = tokio::time::sleep_until(deadline) => break,
                    () = self.shutdown.requested() => break,
                }
                current = visible(&state.borrow());
            }
        }
        let response = render(&current)?.with_header("x-consul-index", &index(&current).to_string());
        Ok(self.with_consistency_headers(response, consistency))
    }

    pub(super) fn with_consistency_headers(&self, response: ApiResponse, consistency: Consistency) -> ApiResponse {
        let contact = match consistency {
            Consistency::Stale => self.consensus.raft_status().last_contact.unwrap_or_default(),
            Consistency::Default | Consistency::Consistent => Duration::ZERO,
        };
        let has_leader = self.leader().is_some();
        response
            .with_header("x-consul-knownleader", if has_leader { "true" } else { "false" })
            .with_header("x-consul-lastcontact", &contact.as_millis().to_string())
            .with_header("x-consul-effective-consistency", consistency.as_str())
    }
}

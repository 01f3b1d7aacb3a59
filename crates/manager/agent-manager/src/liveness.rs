//! Pings the agents whose heartbeats do not confirm their broker connection: those that have lost the API, those of
//! version 0.4, and Python agents. The view `agent_liveness` combines the results with the heartbeats.

use std::sync::Arc;
use std::time::Duration;

use conclave_agent_protocol::PingReply;
use conclave_runtime::Tasks;
use conclave_runtime::job::{Job, Round, RoundResult, Work};
use conclave_store::AgentRow;
use futures::future::join_all;
use serde_json::json;
use uuid::Uuid;

use crate::AgentManager;

const PING_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_PINGS: usize = 64;
/// Thousands of agents may stop responding together.
const ROUND_ALLOWANCE: Duration = Duration::from_secs(900);

/// Explains why an agent cannot run operations.
pub fn unreachable_reason(agent: &AgentRow) -> &'static str {
    if agent.has_api {
        "it is not connected to any broker"
    } else {
        "its heartbeats do not reach the managers' internal REST port"
    }
}

struct BrokerCheck {
    manager: Arc<AgentManager>,
    interval: Option<Duration>,
}

impl Work for BrokerCheck {
    async fn round(&mut self) -> RoundResult {
        let manager = &self.manager;
        let (queues, shortest_heartbeat) = manager.options.store.agents_to_ping().await?;
        let heartbeat = shortest_heartbeat.map(|seconds| Duration::from_secs(seconds.unsigned_abs().into()));
        self.interval = heartbeat.map(|heartbeat| (heartbeat / 3).clamp(MIN_INTERVAL, MAX_INTERVAL));
        for batch in queues.chunks(MAX_CONCURRENT_PINGS) {
            let replies = join_all(batch.iter().map(|queue| manager.ping(queue))).await;
            let responses: Vec<bool> = replies.iter().map(Option::is_some).collect();
            manager.options.store.agents_pinged(batch, &responses).await?;
        }
        Ok(Round::Done)
    }

    fn next_delay(&self) -> Option<Duration> {
        self.interval
    }
}

impl AgentManager {
    pub(crate) fn start_broker_check(self: &Arc<Self>, tasks: &Tasks) {
        let job = Job::new("agent pings")
            .every(MAX_INTERVAL)
            .retry_after(MIN_INTERVAL)
            .long_rounds(ROUND_ALLOWANCE)
            .quiet();
        let check = BrokerCheck {
            manager: Arc::clone(self),
            interval: None,
        };
        tasks.spawn_job(job, check);
    }

    /// Returns the reply of the process that consumes an agent's queue, or `None` if there is no reply.
    pub(crate) async fn ping(&self, queue: &str) -> Option<PingReply> {
        let route = self.route(queue).await?;
        let id = Uuid::new_v4().to_string();
        let body = json!({"service_task": {"task_name": "ping", "kwargs": {}}});
        let reply = route.request(&id, body.to_string().into(), PING_TIMEOUT).await.ok()?;
        Some(serde_json::from_slice(&reply).unwrap_or_default())
    }
}

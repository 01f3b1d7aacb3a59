//! Forwards TTL renewals to the leader over port 8300.

use conclave_cluster_state::NodeId;
use conclave_cluster_state::consul::SessionId;
use conclave_consensus::Consensus;
use conclave_proto::directory::directory_client::DirectoryClient;
use conclave_proto::directory::directory_server::{Directory as DirectoryService, DirectoryServer};
use conclave_proto::directory::renew_request::What;
use conclave_proto::directory::{Check, Outcome, RenewReply, RenewRequest};
use conclave_runtime::FailureTimeout;
use tonic::{Request, Response, Status};

use super::{ExpiryManager, Renewal, Timer};
use crate::leader_timeout::LeaderTimeout;
use crate::read_barrier::NotConfirmed;

/// Timeout for one renewal RPC. The leader responds from memory after one round trip to a majority.
const RPC_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(1500);

/// The result of a renewal.
pub(crate) type RenewalResult = Result<Renewal, NotConfirmed>;

/// Sends renewals to the current leader. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Renewer {
    pub(crate) consensus: Consensus,
    pub(crate) expiry_manager: ExpiryManager,
    pub(crate) leader_timeout: LeaderTimeout,
}

impl Renewer {
    /// Renews the TTL of a session or check, retrying across elections until the leader timeout.
    pub(crate) async fn renew(&self, timer: &Timer) -> RenewalResult {
        let deadline = self.leader_timeout.deadline();
        loop {
            let mut leadership = self.consensus.leadership();
            let leader = leadership.borrow_and_update().leader;
            let attempt = async {
                let outcome = match leader {
                    None => None,
                    Some(leader) if leader == self.consensus.me() => self.expiry_manager.renew_as_leader(timer).await,
                    Some(leader) => self.renew_remotely(leader, timer).await,
                };
                if outcome.is_none() {
                    tokio::time::sleep(self.leader_timeout.retry_interval()).await;
                }
                outcome
            };
            let leader_changed = async {
                if leadership.wait_for(|now| now.leader != leader).await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                outcome = attempt => if let Some(renewal) = outcome {
                    return Ok(renewal);
                },
                () = leader_changed => {}
                () = tokio::time::sleep_until(deadline) => return Err(NotConfirmed),
            }
        }
    }

    async fn renew_remotely(&self, leader: NodeId, timer: &Timer) -> Option<Renewal> {
        let target = match timer {
            Timer::Session(id) => What::Session(id.to_string()),
            Timer::Check(node, id) => What::Check(Check {
                node: node.to_string(),
                id: id.to_string(),
            }),
            Timer::Delay(_) | Timer::DeadMember(_) | Timer::Restart(_) | Timer::Deregister(..) => {
                return Some(Renewal::Unknown);
            }
        };
        let mut client = DirectoryClient::new(self.consensus.channel(leader).ok()?);
        let call = client.renew(RenewRequest { what: Some(target) });
        let reply = tokio::time::timeout(RPC_TIMEOUT.get(), call).await.ok()?.ok()?;
        match reply.into_inner().outcome() {
            Outcome::NotLeader => None,
            Outcome::Renewed => Some(Renewal::Renewed),
            Outcome::Unknown => Some(Renewal::Unknown),
        }
    }
}

/// Returns the gRPC service that receives renewals on the leader. It must be served on port 8300.
pub(crate) fn router(expiry_manager: ExpiryManager) -> axum::Router {
    tonic::service::Routes::new(DirectoryServer::new(RenewalService { expiry_manager })).into_axum_router()
}

struct RenewalService {
    expiry_manager: ExpiryManager,
}

#[tonic::async_trait]
impl DirectoryService for RenewalService {
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        let timer = match request.into_inner().what {
            Some(What::Session(id)) => {
                let id: SessionId = id.parse().map_err(|_| Status::invalid_argument("no session id"))?;
                Timer::Session(id)
            }
            Some(What::Check(check)) => Timer::Check(check.node.into(), check.id.into()),
            None => return Err(Status::invalid_argument("neither a session nor a check")),
        };
        let outcome = match self.expiry_manager.renew_as_leader(&timer).await {
            None => Outcome::NotLeader,
            Some(Renewal::Renewed) => Outcome::Renewed,
            Some(Renewal::Unknown) => Outcome::Unknown,
        };
        Ok(Response::new(RenewReply {
            outcome: outcome.into(),
        }))
    }
}

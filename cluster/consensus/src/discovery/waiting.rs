//! The listener with which a machine tells the others that it has no cluster yet.

use std::net::SocketAddr;
use std::time::Duration;

use conclave_net::{ClusterKey, ReusableToken, ServerTls, bind, serve};
use conclave_proto::consensus::discovery_server::{Discovery, DiscoveryServer};
use conclave_proto::consensus::statement::Role;
use conclave_proto::consensus::{HasLeftRequest, HasLeftResponse, IdentifyRequest, IdentifyResponse, WaitingStatement};
use conclave_runtime::Tasks;
use tonic::{Request, Response, Status};

use super::JoinAddresses;
use crate::ConsensusError;
use crate::bootstrap::first_identity;

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A listener on the peer port. It must be stopped before the machine joins or creates a cluster.
pub struct WaitingListener(Tasks);

struct WaitingService {
    token: ReusableToken,
    statement: WaitingStatement,
}

impl WaitingListener {
    /// Starts the listener. Returns `None` if this machine is not one of those that may create the cluster.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub async fn start(
        listen: SocketAddr,
        token: &ReusableToken,
        addresses: &JoinAddresses,
    ) -> Result<Option<Self>, ConsensusError> {
        let Some(own) = addresses.own.as_ref().filter(|_| addresses.may_bootstrap) else {
            return Ok(None);
        };
        // TLS needs a certificate, although no client verifies this one.
        let (identity, _) = first_identity("waiting", "localhost", ClusterKey::generate()?)?;
        let tls = ServerTls::for_peers_and_joiners(&identity)?;
        let service = WaitingService {
            token: token.clone(),
            statement: WaitingStatement {
                address: own.clone(),
                all_addresses: addresses.all(),
            },
        };
        let router = tonic::service::Routes::new(DiscoveryServer::new(service)).into_axum_router();
        let tasks = Tasks::new("discovery");
        serve(&tasks, "discovery", bind(listen).await?, tls, router);
        Ok(Some(Self(tasks)))
    }

    pub async fn stop(self) {
        self.0.stop(STOP_TIMEOUT).await;
    }
}

#[tonic::async_trait]
impl Discovery for WaitingService {
    async fn identify(&self, request: Request<IdentifyRequest>) -> Result<Response<IdentifyResponse>, Status> {
        let request = request.into_inner();
        if request.token_id != self.token.id() {
            // `NotFound` would make the machines with the right token give up.
            return Err(Status::unavailable("it has no cluster, and another join token"));
        }
        super::sign(&request, &self.token.proof_key(), Role::Waiting(self.statement.clone())).map(Response::new)
    }

    async fn has_left(&self, _: Request<HasLeftRequest>) -> Result<Response<HasLeftResponse>, Status> {
        Err(Status::unavailable("it has no cluster"))
    }
}

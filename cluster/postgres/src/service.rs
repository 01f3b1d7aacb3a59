//! The gRPC service through which the coordinator calls each driver on port 8300, and its client.

use std::time::Duration;

use conclave_cluster_state::NodeId;
use conclave_consensus::Consensus;
use conclave_net::NetError;
use conclave_proto::database::driver_client::DriverClient;
use conclave_proto::database::driver_server::{Driver as DriverService, DriverServer};
use conclave_proto::database::{ObserveRequest, OrderRequest, Reply};
use conclave_runtime::FailureTimeout;
use tonic::{Request, Response, Status};

use crate::coordinator::{DriverCommand, Observation};
use crate::driver::Driver;
use crate::driver::wal_comparison::{CompareRequest, CompareResponse};
use crate::tracking::ObserveError;

/// Timeout for an observation request, in addition to its long-poll wait. The driver responds from memory.
const OBSERVE_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(400);
/// Maximum wait of a long poll.
const MAX_LONG_POLL_WAIT: Duration = Duration::from_secs(10);
/// Timeout for a command, which the driver writes to disk before it responds. A command that times out is retried, so
/// that waiting for a lost node does not delay the other nodes.
const COMMAND_TIMEOUT: FailureTimeout = FailureTimeout::from_millis(500);

pub(crate) struct Service {
    driver: Driver,
}

/// Returns the service as a router, to be merged into the router of port 8300.
pub(crate) fn router(driver: Driver) -> axum::Router {
    tonic::service::Routes::new(DriverServer::new(Service { driver })).into_axum_router()
}

#[tonic::async_trait]
impl DriverService for Service {
    async fn observe(&self, request: Request<ObserveRequest>) -> Result<Response<Reply>, Status> {
        let ObserveRequest { known, wait_ms } = request.into_inner();
        let observation = if known.is_empty() {
            self.driver.observation()
        } else {
            let known = serde_json::from_slice(&known).map_err(|error| Status::invalid_argument(error.to_string()))?;
            let wait = Duration::from_millis(wait_ms.into()).min(MAX_LONG_POLL_WAIT);
            self.driver.observation_after(&known, wait).await
        };
        let body = serde_json::to_vec(&observation);
        body.map(|body| Response::new(Reply { body: body.into() }))
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn compare_wal(&self, request: Request<OrderRequest>) -> Result<Response<Reply>, Status> {
        let request: CompareRequest = serde_json::from_slice(&request.into_inner().body)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let response = self.driver.describe_wal(&request).await;
        let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
        let body = serde_json::to_vec(&response).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(Reply { body: body.into() }))
    }

    async fn order(&self, request: Request<OrderRequest>) -> Result<Response<Reply>, Status> {
        let order: DriverCommand = serde_json::from_slice(&request.into_inner().body)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        match run_command(self.driver.clone(), order).await {
            Ok(()) => Ok(Response::new(Reply::default())),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}

async fn run_command(driver: Driver, command: DriverCommand) -> Result<(), CommandError> {
    match command {
        DriverCommand::SwitchWal { epoch } => driver.switch_wal(epoch).await?,
        _ => tokio::task::spawn_blocking(move || driver.command(&command)).await??,
    }
    Ok(())
}

/// Client for the drivers of all nodes. It calls the local driver directly.
#[derive(Clone)]
pub(crate) struct DriverClients {
    pub(crate) consensus: Consensus,
    pub(crate) local: Driver,
}

impl DriverClients {
    /// Long-polls a node for its observation. Returns when the observation differs from `known` or after `wait`, and
    /// immediately if `known` is `None`.
    pub(crate) async fn observe(
        &self,
        node: NodeId,
        known: Option<&Observation>,
        wait: Duration,
    ) -> Result<Observation, ObserveError> {
        if node == self.consensus.me() {
            return Ok(match known {
                Some(known) => self.local.observation_after(known, wait).await,
                None => self.local.observation(),
            });
        }
        let channel = self.consensus.channel(node).map_err(|_| ObserveError::NoResponse)?;
        let mut client = DriverClient::new(channel);
        let known = known.map(serde_json::to_vec).transpose();
        let request = ObserveRequest {
            known: known.map_err(|_| ObserveError::NoResponse)?.unwrap_or_default().into(),
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
        };
        match tokio::time::timeout(wait + OBSERVE_TIMEOUT.get(), client.observe(request)).await {
            Err(_) => Err(ObserveError::NoResponse),
            Ok(Ok(reply)) => serde_json::from_slice(&reply.into_inner().body).map_err(|_| ObserveError::NoResponse),
            Ok(Err(status)) => Err(if is_not_listening(&status) {
                ObserveError::NotRunning
            } else {
                ObserveError::NoResponse
            }),
        }
    }

    /// Asks a primary about its WAL. The caller sets the timeout.
    pub(crate) async fn compare_wal(
        &self,
        node: NodeId,
        request: &CompareRequest,
    ) -> Result<CompareResponse, CommandError> {
        let body = serde_json::to_vec(request)?;
        let mut client = DriverClient::new(self.consensus.channel(node)?);
        match client.compare_wal(OrderRequest { body: body.into() }).await {
            Ok(reply) => Ok(serde_json::from_slice(&reply.into_inner().body)?),
            Err(status) => Err(CommandError::Rpc(status.into())),
        }
    }

    pub(crate) async fn command(&self, node: NodeId, command: &DriverCommand) -> Result<(), CommandError> {
        if node == self.consensus.me() {
            let accepting = run_command(self.local.clone(), command.clone());
            let result = tokio::time::timeout(COMMAND_TIMEOUT.get(), accepting).await;
            return result.map_err(|_| CommandError::Timeout("the disk"))?;
        }
        let body = serde_json::to_vec(command)?;
        let mut client = DriverClient::new(self.consensus.channel(node)?);
        let call = client.order(OrderRequest { body: body.into() });
        let response = tokio::time::timeout(COMMAND_TIMEOUT.get(), call).await;
        let response = response.map_err(|_| CommandError::Timeout("a response"))?;
        response.map(drop).map_err(|status| CommandError::Rpc(status.into()))
    }
}

/// The reason why a driver did not accept a command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
    #[error(transparent)]
    Local(#[from] crate::DatabaseError),
    #[error(transparent)]
    Panic(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
    #[error(transparent)]
    Channel(#[from] conclave_consensus::ConsensusError),
    #[error("{}", .0.message())]
    Rpc(#[source] Box<Status>),
}

/// Returns whether the peer refused the TCP connection, which means that its manager is not running.
fn is_not_listening(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if matches!(error.downcast_ref(), Some(NetError::ConnectionRejected { .. })) {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use conclave_cluster_state::NodePorts;
    use conclave_consensus::{BootstrapOptions, bootstrap_cluster, identity_dir};
    use conclave_net::{NodeIdentity, PeerConnector, install_crypto_provider};

    use super::*;

    #[tokio::test]
    async fn stopped_manager_is_distinguished_from_unresponsive_one() {
        install_crypto_provider();
        let dir = tempfile::tempdir().unwrap();
        let options = BootstrapOptions {
            data_dir: dir.path().to_owned(),
            node_name: "node1".into(),
            address: "127.0.0.1".into(),
            ports: NodePorts::default(),
            settings: BTreeMap::new(),
        };
        bootstrap_cluster(&options).unwrap();
        let identity = NodeIdentity::load(&identity_dir(dir.path())).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let channel = PeerConnector::new(&identity).unwrap().channel(1, "127.0.0.1", port);
        let response = DriverClient::new(channel.unwrap())
            .observe(ObserveRequest::default())
            .await;
        assert!(is_not_listening(&response.unwrap_err()));
        assert!(!is_not_listening(&Status::unavailable("no answer in time")));
    }
}

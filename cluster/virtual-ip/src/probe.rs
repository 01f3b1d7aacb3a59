//! Requests one port of the virtual IP as its users do: on a new connection, by its name, and with their CA.

use std::io;
use std::net::{IpAddr, SocketAddr};

use conclave_net::{CaBundle, PublicCertificate, UserConnector};
use conclave_runtime::{FailureTimeout, Live};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::decide::{PortResult, Ports};
use crate::serving::{Endpoint, PROBE_PATH, Protocol};

const TIMEOUT: FailureTimeout = FailureTimeout::from_secs(1);

/// The certificates that the clients of the virtual IP trust.
pub struct UserTrust {
    pub ca_bundle: CaBundle,
    /// The operator's certificate, if there is one.
    pub certificate: Live<Option<PublicCertificate>>,
    /// The port of the agents. It always has the cluster's certificate, and they connect to the address.
    pub internal_port: u16,
}

impl UserTrust {
    fn connector(
        &self,
        port: u16,
        address: IpAddr,
        name: Option<&str>,
    ) -> Result<UserConnector, conclave_net::NetError> {
        let address = address.to_string();
        let cluster_ca = self.ca_bundle.pem();
        if port == self.internal_port {
            return UserConnector::verifying(&cluster_ca, &address);
        }
        match (self.certificate.get(), name) {
            (None, _) => UserConnector::verifying(&cluster_ca, name.unwrap_or(&address)),
            (Some(certificate), Some(name)) if certificate.has_root() => {
                UserConnector::verifying(&certificate.authority_pem(), name)
            }
            // Only the users know their name for the address, or their CA.
            (Some(_), _) => UserConnector::without_verification(name.unwrap_or(&address)),
        }
    }
}

/// The ports that a node probes, and what it expects there.
pub(crate) struct ProbeTargets {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) ports: Ports,
    pub(crate) trust: UserTrust,
}

/// The reason why a request to the virtual IP has failed.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("no node holds the address")]
    NoHolder,
    #[error("this machine has the address itself")]
    LocalAddress,
    #[error("the certificate is rejected: {0}")]
    Certificate(io::Error),
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Setup(#[from] conclave_net::NetError),
}

impl ProbeError {
    /// Returns what the error says about the holder, if anything.
    pub(crate) fn result(&self) -> Option<PortResult> {
        match self {
            Self::NoHolder | Self::LocalAddress | Self::Setup(_) => None,
            Self::Certificate(_) => Some(PortResult::Untrusted),
            Self::Connection(_) => Some(PortResult::Unreachable),
        }
    }
}

pub(crate) async fn request(
    endpoint: &Endpoint,
    address: IpAddr,
    name: Option<&str>,
    trust: &UserTrust,
) -> Result<(), ProbeError> {
    let socket = SocketAddr::new(address, endpoint.port);
    let requesting = async {
        match endpoint.protocol {
            Protocol::Https(..) => request_https(socket, trust.connector(endpoint.port, address, name)?).await,
            // The server behind the port reports its own failure, and a refusal shows that the network works.
            Protocol::Relay { .. } => match connect(socket).await {
                Err(ProbeError::Connection(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
                result => result.map(drop),
            },
        }
    };
    let result = tokio::time::timeout(TIMEOUT.get(), requesting).await;
    result.map_err(io::Error::from)?
}

#[expect(clippy::disallowed_methods, reason = "the probe connects as a user's client does")]
async fn connect(socket: SocketAddr) -> Result<TcpStream, ProbeError> {
    let stream = TcpStream::connect(socket).await?;
    if stream.local_addr()?.ip() == socket.ip() {
        return Err(ProbeError::LocalAddress);
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Any response counts, because it shows that the holder's server handles requests.
async fn request_https(socket: SocketAddr, connector: UserConnector) -> Result<(), ProbeError> {
    let handshake = connector.connect(connect(socket).await?).await;
    let mut stream = handshake.map_err(|error| match UserConnector::is_certificate_error(&error) {
        true => ProbeError::Certificate(error),
        false => ProbeError::Connection(error),
    })?;
    let request = format!("HEAD {PROBE_PATH} HTTP/1.1\r\nhost: {socket}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    stream.read_u8().await?;
    Ok(())
}

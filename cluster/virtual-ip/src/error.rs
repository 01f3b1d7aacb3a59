//! The reasons why a node cannot hold the virtual IP.

use std::io;
use std::net::IpAddr;

use conclave_status::{CauseCode, Problem};

/// A reason why this node cannot hold the virtual IP.
#[derive(Debug, thiserror::Error)]
pub enum VirtualIpError {
    #[error("{address} is in use by the machine with the MAC address {mac}: choose an unused address")]
    InUse { address: IpAddr, mac: String },
    #[error("{0} is in use as one of this machine's own addresses: choose an unused address")]
    OwnAddress(IpAddr),
    #[error("{0} is the network or broadcast address of its subnet: choose another address")]
    Reserved(IpAddr),
    #[error(
        "no Ethernet interface has a subnet with {0}: choose another address, or set virtual_ip.interface or \
         virtual_ip.never_hold"
    )]
    NoSubnet(IpAddr),
    #[error("this machine has no Ethernet interface {0:?}: correct virtual_ip.interface")]
    UnknownInterface(String),
    #[error("the interface {0} is down")]
    InterfaceDown(String),
    #[error("a virtual IP needs root, or the capabilities CAP_NET_ADMIN and CAP_NET_RAW")]
    NotPermitted,
    #[error("failed to {action}: {error}")]
    System { action: String, error: io::Error },
}

impl From<conclave_runtime::TaskFailed> for VirtualIpError {
    fn from(error: conclave_runtime::TaskFailed) -> Self {
        Self::system("configure the network")(error.into())
    }
}

impl VirtualIpError {
    pub(crate) fn system(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let action = action.into();
        move |error| Self::System { action, error }
    }

    pub(crate) fn problem(&self) -> Problem {
        let code = match self {
            Self::InUse { .. } => CauseCode::VirtualIpConflict,
            _ => CauseCode::VirtualIpUnavailable,
        };
        (code, self.to_string())
    }
}

//! The error type of this crate.

use std::net::SocketAddr;

/// Error from starting gossip or processing a message.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The UDP port cannot be bound.
    #[error("listen on {address} (UDP): {source}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    /// The key or the certificates cannot be used.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
    /// The message is not a valid heartbeat.
    #[error("invalid heartbeat: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// A TCP connection to a peer failed.
    #[error("heartbeat exchange over TCP: {0}")]
    Exchange(#[from] std::io::Error),
    /// A message's length exceeds the maximum heartbeat size.
    #[error("a heartbeat of {0} bytes exceeds the limit of {1}")]
    TooLong(usize, usize),
}

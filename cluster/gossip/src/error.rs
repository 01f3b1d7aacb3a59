//! What can go wrong.

use std::net::SocketAddr;

/// Why gossip cannot start, or a message cannot be taken.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The UDP port cannot be bound.
    #[error("listen on {address} (UDP): {source}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// The system's answer.
        source: std::io::Error,
    },
    /// The key or the certificates cannot be used.
    #[error(transparent)]
    Net(#[from] conclave_net::NetError),
    /// The text is no beat.
    #[error("invalid heartbeat: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// A connection of a peer broke.
    #[error("heartbeat exchange over TCP: {0}")]
    Exchange(#[from] std::io::Error),
    /// A peer says that it is about to send more than a beat can be.
    #[error("a heartbeat of {0} bytes exceeds the limit of {1}")]
    TooLong(usize, usize),
}

//! The gRPC code for communication between nodes, generated from this crate's `.proto` files.
//!
//! This crate only defines the message formats. The crate that implements each service interprets the message bodies.

/// Raft and membership, port 8300.
pub mod consensus {
    tonic::include_proto!("conclave.consensus.v1");
}

/// Commands to a node's database driver, port 8300.
pub mod database {
    tonic::include_proto!("conclave.database.v1");
}

/// Renewal of Consul session and check TTLs on the Raft leader, port 8300.
pub mod directory {
    tonic::include_proto!("conclave.directory.v1");
}

/// Transfer of file contents, port 22000.
pub mod files {
    tonic::include_proto!("conclave.files.v1");
}

/// Failure detection, port 8301.
pub mod gossip {
    tonic::include_proto!("conclave.gossip.v1");
}

/// Operator queries and commands, port 8300.
pub mod operator {
    tonic::include_proto!("conclave.operator.v1");
}

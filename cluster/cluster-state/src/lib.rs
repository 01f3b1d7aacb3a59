//! The replicated state of the cluster, as a pure state machine.
//!
//! Everything that the Raft group agrees on is stored in [`ClusterState`] and is changed only by
//! [`ClusterState::apply`]: the nodes, the join tokens, the PostgreSQL replication configuration, the manifest of the
//! resource files, the cluster settings, and the Consul state (keys, sessions and the service catalog). Applying the
//! same proposals in the same order produces the same state on every node.
//!
//! This crate does not depend on Raft, the network, files, clocks, randomness or blueprints. Timestamps in proposals
//! come from the proposer's clock. They are used only for information and for token expiry, never for ordering.

pub mod backup;
pub mod codec;
mod command_versions;
mod condition;
pub mod configuration;
pub mod consul;
mod data_nodes;
pub mod database;
pub mod database_identity;
pub mod files;
mod generations;
mod hold;
mod interest;
mod moves;
mod networks;
mod nodes;
mod origin;
mod planned;
mod predecessor;
mod proposal;
mod quorum;
pub mod settings;
mod state;
mod tokens;
mod versions;

pub use condition::NodeCondition;
pub use data_nodes::{DataNodes, Members};
pub use generations::{ClientFacingCa, MemberGeneration, report_generation, request_client_facing_ca};
pub use hold::Hold;
pub use interest::{ChangedParts, Interest};
pub use moves::NodeMove;
pub use networks::{DEFAULT_NETWORK, VIRTUAL_IP_NETWORK};
pub use nodes::{NodeId, NodePorts, NodeRecord};
pub use origin::{Origin, RecordedRequest, RequestTopic, Trigger};
pub use planned::{PlannedStop, PlannedSwitchover, PlannedTransfer, StopKind};
pub use predecessor::{JoinDelay, JoiningMachine};
pub use proposal::{Command, Proposal, Rejection, RequestId, Response};
pub use quorum::Quorum;
pub use state::{ClusterIdentity, ClusterState};
pub use tokens::{JoinAttempt, JoinLock, JoinToken, StoredReusableToken, TokenId};
pub use versions::UNVERSIONED;

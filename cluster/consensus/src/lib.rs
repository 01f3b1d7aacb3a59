//! The Raft group, which replicates one state ([`conclave_cluster_state::ClusterState`]) to every node.
//!
//! This is the only crate that uses openraft. It stores the Raft log and the state on disk, sends Raft messages over
//! gRPC on port 8300, admits new nodes, manages the membership and declares nodes alive or dead. It knows nothing about
//! PostgreSQL, files or blueprints.
//!
//! Invariants:
//! - A vote or entry is acknowledged only after it is on disk.
//! - An acknowledged proposal survives the loss of any minority of the nodes.
//! - A node that has started counts only after it has compared its term and log with those of the other voters.
//! - Node IDs are never reused.
//! - Every message except a join request and discovery comes from an authenticated current member.

mod addresses;
mod admission;
mod attribution;
mod backup;
mod bootstrap;
mod certificates;
mod compaction;
mod conditions;
mod discovery;
mod drain;
mod encoding;
mod error;
mod evidence;
mod failover_policy;
mod group_commit;
mod guard;
mod handle;
mod incarnation;
mod irreversible;
mod join_key;
mod join_lock;
mod key_generations;
mod leader_contact;
mod leader_watch;
mod leadership;
mod log_store;
mod lost_entries;
mod member;
mod members_only;
mod membership;
mod network;
mod offload;
mod older_release;
mod operator;
mod peers;
mod proposal_stream;
mod raft_service;
mod raft_status;
mod recovery;
mod removal;
mod repair;
mod replacement;
mod reusable_tokens;
mod role_changes;
mod rpc;
mod server;
#[cfg(test)]
mod simulation;
mod snapshot;
mod stalled_leader;
mod startup;
mod state_log;
mod state_machine;
mod subscriptions;
mod switchover;
mod timings;
mod types;
mod vote_message;
mod wire;

pub use addresses::set_addresses;
pub use attribution::{process_origin, set_process_origin};
pub use backup::{Backup, StateBackupMetadata, read_backup};
pub use bootstrap::{
    BootstrapOptions, BootstrappedCluster, FIRST_NODE_ID, JoinOptions, JoinedCluster, ReplacementPolicy,
    bootstrap_cluster, bootstrap_cluster_with_key, identity_dir, join, join_with_policy,
};
pub use conclave_cluster_state::NodeCondition;
pub use discovery::{JoinAddresses, JoinStep, Sighting, WaitingListener, discover, has_been_removed};
pub use drain::is_drained;
pub use error::ConsensusError;
pub use evidence::copies::DataLoss;
pub use evidence::local_data::LocalData;
pub use evidence::presence::MemberResponses;
pub use failover_policy::{avoided_nodes, is_failover_paused};
pub use guard::term_skips::has_skipped_terms;
pub use handle::{AdminClient, Consensus, Leadership, ReportSource};
pub use incarnation::{cluster_incarnation, is_former_incarnation};
pub use irreversible::{IrreversibleStep, StepKind};
pub use older_release::refuse_older_members;
pub use operator::Inspection;
pub use raft_status::{RaftMemberStatus, RaftStatus, Role};
pub use recovery::{RecoveredCluster, RestoredCluster, StoppedNode, restore};
pub use repair::known_members;
pub use reusable_tokens::seal_reusable_token;
pub use startup::{Profile, StartOptions, start};
pub use state_log::{InMemoryStateLog, SharedStateLog, StateLog};
pub use timings::{DurationStats, Timings};

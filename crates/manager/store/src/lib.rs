//! The manager's record in PostgreSQL. The only crate that writes SQL.
//!
//! One file a resource; functions are named object first, verb last (`execution_get`). Connections go to the node's own
//! proxy, which leads to whichever node is primary: during a failover they wait and come back. What a client reads as JSON
//! is built by one view a resource ([`Resource`]).
//!
//! A lost connection during a commit is an *unknown outcome* ([`StoreError::UnknownOutcome`]) and never taken for a
//! success or a failure. It knows nothing of HTTP, workflows or Raft.

mod access;
mod agents;
mod audit;
mod blueprints;
mod children;
mod connection;
mod dependencies;
mod deployment_groups;
mod deployments;
mod error;
mod evaluation;
mod events;
mod execution_groups;
mod executions;
mod filters;
mod graphs;
mod identity_providers;
mod journal;
mod json_text;
mod list;
mod log_bundles;
mod logins;
mod maintenance;
mod modifications;
mod node_instances;
mod plugin_graphs;
mod plugins;
mod plugins_updates;
mod policies;
mod pool;
mod progress;
mod provider_context;
mod queue;
mod record_load;
mod record_read;
mod remote_tasks;
mod schedules;
mod sealed;
mod secrets;
mod secrets_providers;
mod settings;
mod sites;
mod snapshots;
mod switches;
mod tenants;
mod together;
mod tokens;
mod updates;
mod user_groups;
mod users;

pub use access::{Own, TenantScope, Visibility};
pub use agents::{AgentChange, AgentRow};
pub use audit::{AuditCursor, AuditRecord};
pub use blueprints::{BlueprintChange, NewBlueprint, StoredBlueprint};
pub use dependencies::NewDependency;
pub use deployment_groups::{GroupChange, GroupMember, GroupMembers};
pub use deployments::{DeploymentChange, NewDeployment, NewInstance, NewNode};
pub use error::StoreError;
pub use evaluation::{DeploymentFacts, InstanceRow, NodeRow, Reader};
pub use execution_groups::{ExecutionGroupChange, GroupPart, GroupProgress, NewExecutionGroup};
pub use executions::{ExecutionRow, NewExecution};
pub use filters::NewFilter;
pub use graphs::{Finding, InstanceChange, Progress, StoredGraph, StoredOperation, Transition};
pub use journal::{Announcement, ClaimedExecution, DeclaredWorkflow, DeploymentRows, FreeExecution};
pub use json_text::JsonText;
pub use list::{Changing, Kind, LabelOperator, ListQuery, Operator, Page, Part, Resource, Rule};
pub use maintenance::Door;
pub use modifications::NewModification;
pub use node_instances::InstancePatch;
pub use plugin_graphs::{RecordedOperation, Unstored};
pub use plugins::{NewPlugin, PluginHost, PluginPatch, PluginRow};
pub use plugins_updates::{NewPluginsUpdate, OpenPluginsUpdate, PartState};
pub use policies::{Measured, Restraints, Watched};
pub use pool::{Store, StoreOptions, patiently};
pub use record_load::TableRows;
pub use record_read::{RecordReader, RecordedThing, TableShape};
pub use remote_tasks::{Offer, RemoteTask};
pub use schedules::{Occurrence, ScheduleTerms, StoredSchedule};
pub use sealed::{SealedKind, SealedPlace};
pub use secrets::{NewSecret, SecretChange, SecretRow};
pub use secrets_providers::{NewProvider, ProviderRow};
pub use sites::{Location, NewSite, SiteChange};
pub use snapshots::{NewSnapshot, NewSnapshotJob, SnapshotJob, SnapshotTask};
pub use switches::Switch;
pub use tenants::Member;
pub use together::Together;
pub use tokens::{NewToken, TokenRow};
pub use updates::{Foreseen, NewUpdate, SideEffects, StoredUpdate, UpdateEnd, UpdateStart};
pub use users::{UserChange, UserRow};

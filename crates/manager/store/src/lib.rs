//! Access to the manager's PostgreSQL database. This is the only crate that contains SQL.
//!
//! Each resource has its own file, and functions are named object first, verb last (`execution_get`). Connections go
//! through the node's local proxy, which routes them to the current primary. During a failover, callers wait and then
//! reconnect. The JSON that clients read is built by one SQL view per resource ([`Resource`]), and
//! decodes into a type of the model ([`View`]).
//!
//! A connection that is lost during a commit is an *unknown outcome* ([`StoreError::UnknownOutcome`]). It is never
//! assumed to be a success or a failure; only a [`request_transaction`] can look it up. This crate does not depend on
//! HTTP, workflows or Raft.

#[macro_use]
mod connection;
mod connection_checks;
mod connection_manager;
mod connector;
#[macro_use]
mod execution_states;

mod access;
mod agent_sessions;
mod agents;
mod ancestry;
mod audit;
mod authority;
mod bastion_keys;
mod batcher;
mod blueprints;
mod children;
mod clock;
mod commit_markers;
mod concurrent_index;
mod dependencies;
mod deployment_groups;
mod deployments;
mod directories;
mod drill_probes;
mod dump;
mod dump_downgrade;
mod encrypted_values;
mod error;
mod evaluation;
mod events;
mod execution_groups;
mod execution_ownership;
mod execution_safeguards;
mod executions;
mod external_identities;
mod file_cleanups;
mod file_references;
mod filters;
mod graphs;
mod heal_facts;
mod heal_rounds;
mod health_records;
mod hold;
mod hook_events;
mod host_changes;
mod idempotency_keys;
mod identity;
mod identity_providers;
mod json_text;
mod ldap_accounts;
mod list;
mod log_bundles;
mod logins;
mod maintenance;
mod masked;
mod modifications;
mod named_parameters;
mod node_instances;
mod pending_work;
mod plugin_graphs;
mod plugins;
mod plugins_updates;
mod policies;
mod policy_states;
mod pool;
mod primary_changes;
mod probe;
mod progress;
mod promotion;
mod protection;
mod provider_context;
mod queue;
mod recovered;
mod remote_tasks;
pub mod request_transaction;
mod reserved_rows;
mod restore;
mod retention;
mod retry;
mod schedules;
mod schema;
mod secrets;
mod secrets_providers;
mod sessions;
mod settings;
mod sites;
mod snapshots;
mod steps;
mod stopping;
pub mod tables;
mod tenants;
mod tokens;
mod updates;
mod used_secrets;
mod user_groups;
mod users;
mod views;
mod warm_sessions;
mod webhook_deliveries;
mod webhooks;
mod work_statistics;
mod worker_leases;

pub use access::{TenantScope, Visibility};
pub use agent_sessions::{AgentEndpoints, AgentHeartbeat};
pub use agents::{AgentChange, AgentRow};
pub use audit::{AuditCursor, AuditRecord};
pub use authority::{
    Authority, FilterKey, ObjectAuthority, ObjectId, WritableAccount, WritableCluster, WritableResource, WritableScope,
    WritableTenant,
};
pub use batcher::QueryBatcher;
pub use blueprints::{BlueprintChange, NewBlueprint, PlanRead, StoredBlueprint};
pub use children::{COMPONENT_LABEL, NodeInstances};
pub use clock::ClockState;
pub use commit_markers::MarkerExpiry;
pub use dependencies::{ComputedDependency, NewDependency};
pub use deployment_groups::{GroupChange, GroupMember, GroupMembers};
pub use deployments::{DeploymentChange, NewDeployment, NewInstance, NewNode};
pub use directories::{
    DirectoryActivity, DirectoryCommit, DirectoryCounters, DirectoryHead, DirectoryLease, DirectoryMirror,
    DirectoryRequest, HistoryConditions, ObjectLocation, ReplacedVersion, StoredObject,
};
pub use dump::{DumpReader, FileOwner, TableSchema};
pub use encrypted_values::{EncryptedValueKind, EncryptedValueLocation};
pub use error::StoreError;
pub use evaluation::{DeploymentInfo, InstanceRow, NodeRow, TenantUser};
pub use execution_groups::{ExecutionGroupChange, GroupExecution, GroupProgress, NewExecutionGroup};
pub use execution_ownership::{
    ClaimableExecution, ClaimedExecution, DeclaredWorkflow, DeploymentRows, FoldedNode, StoreNotification,
};
pub use executions::{ExecutionRow, NewExecution};
pub use external_identities::{ExternalIdentity, ExternalLogin, LoginRefusal};
pub use file_cleanups::{FileCleanup, FileUsage, ResourceWithFiles};
pub use file_references::FileReferences;
pub use filters::NewFilter;
pub use graphs::{InstanceChange, InstanceCheckResult, Progress, StoredGraph, StoredOperation, Transition};
pub use heal_facts::{InstanceFacts, StoredHealRecord};
pub use heal_rounds::{HealCheck, HealKey, HealRecordChange, HealRound};
pub use health_records::{Assessor, HealthAssessment, HealthChange, HealthRecord, StaleDeployments};
pub use hold::{HeldExecution, HeldPolicies, HeldSchedule, HeldWork};
pub use hook_events::ClaimedHookEvent;
pub use host_changes::{HostCache, HostChanges};
pub use idempotency_keys::{IdempotencyKey, StoredResponse};
pub use identity::{DatabaseActivity, DatabaseIdentity, IdentityCheck, IdentityGuard, IdentityRow};
pub use identity_providers::StoredLdapSettings;
pub use json_text::JsonText;
pub use ldap_accounts::{LdapAccount, LdapPerson};
pub use list::health::HealthFacts;
pub use list::health_page::HealthPage;
pub use list::{FilterRule, LabelOperator, ListQuery, NestedItem, Operator, Page, Resource, TrackedList, View};
pub use maintenance::RequestPreconditions;
pub use masked::Masked;
pub use modifications::NewModification;
pub use node_instances::InstancePatch;
pub use pending_work::WorkKind;
pub use plugin_graphs::{RecordedOperation, UnstoredOperationCounts};
pub use plugins::{NewPlugin, PluginHost, PluginPatch, PluginRow};
pub use plugins_updates::{
    ActivePluginsUpdate, BlueprintDeployment, DeploymentPluginsState, NewPluginsUpdate, PluginsUpdateTarget,
};
pub use policies::{MetricSource, PolicyConditions, PolicyDeployment};
pub use pool::{Store, StoreOptions};
pub use primary_changes::PrimaryChange;
pub use probe::{ActiveExecution, Heartbeat, ProbeSession, ServerFacts};
pub use protection::{PROTECTION_LABEL, Protections};
pub use recovered::RecoveredStore;
pub use remote_tasks::{RemoteTask, TaskOffer};
pub use restore::TableRows;
pub use retention::{ExpiringRows, ExpiryCursor};
pub use retry::{Transient, request_retry, retry_on_unavailable};
pub use schedules::{Occurrence, ScheduleSpec, StoredSchedule};
pub use schema::SchemaRelease;
pub use secrets::{NewSecret, SecretChange, SecretRow, SecretSource};
pub use secrets_providers::{NewProvider, ProviderRow};
pub use settings::{REINSTALL_ON_UPDATE_FAILURE, StoredSetting};
pub use sites::{Location, NewSite, SiteChange};
pub use snapshots::{NewSnapshot, NewSnapshotJob, SnapshotJob, SnapshotTask};
pub use steps::{ExecutionEnd, NewGraph, StepCommit};
pub use tenants::Member;
pub use tokens::{CONSOLE_SESSION, ExecutionTokenRow, NewToken, TokenRow};
pub use updates::{NewUpdate, PlannedChanges, SideEffects, StoredUpdate, UpdateEnd, UpdateStart};
pub use used_secrets::{MaskFilter, MaskFingerprint, MaskSource, MaskSubject, MaskSummary, SecretOrigin, UsedSecret};
pub use users::{AccountSource, UserChange, UserRow};
pub use webhook_deliveries::{AttemptResult, ClaimedDelivery};
pub use webhooks::{NewWebhook, StoredWebhook};
pub use work_statistics::{ExecutionResults, HostCounts, WorkStatistics};
pub use worker_leases::{NewLease, TaskLease};

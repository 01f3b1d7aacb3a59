//! Access to the manager's PostgreSQL database. This is the only crate that contains SQL.
//!
//! Each subject has a directory with a file for each resource, and functions are named object first, verb last
//! (`execution_get`). Connections go through the node's local proxy, which routes them to the current primary. During a
//! failover, callers wait and then reconnect. The JSON that clients read is built by one SQL view per resource
//! ([`Resource`]), and decodes into a type of the model ([`View`]).
//!
//! A connection that is lost during a commit is an *unknown outcome* ([`StoreError::UnknownOutcome`]). It is never
//! assumed to be a success or a failure; only a [`request_transaction`] can look it up. This crate does not depend on
//! HTTP, workflows or Raft.

#[macro_use]
mod from_row;
#[macro_use]
mod executions;

mod agents;
mod catalog;
mod cluster;
mod connection;
mod deployments;
mod directories;
mod error;
mod list;
mod references;
mod schema;
mod secrets;
mod snapshots;
mod users;
mod webhooks;

pub use agents::agent_sessions::{AgentEndpoints, AgentHeartbeat};
pub use agents::heal_facts::{InstanceFacts, StoredHealRecord};
pub use agents::heal_rounds::{HealCheck, HealKey, HealRecordChange, HealRound};
pub use agents::host_changes::{HostCache, HostChanges};
pub use agents::metric_visibility::SeriesOwner;
pub use agents::policies::{MetricSource, PolicyConditions, PolicyDeployment};
pub use agents::{AgentChange, AgentRow};
pub use catalog::blueprints::{BlueprintChange, NewBlueprint, PlanRead, StoredBlueprint};
pub use catalog::file_cleanups::{FileCleanup, FileUsage, ResourceWithFiles};
pub use catalog::file_references::FileReferences;
pub use catalog::filters::NewFilter;
pub use catalog::plugins::{NewPlugin, PluginHost, PluginPatch, PluginRow};
pub use catalog::plugins_updates::{
    ActivePluginsUpdate, BlueprintDeployment, DeploymentPluginsState, NewPluginsUpdate, PluginsUpdateTarget,
};
pub use catalog::sites::{Location, NewSite, SiteChange};
pub use cluster::clock::ClockState;
pub use cluster::hold::{HeldExecution, HeldPolicies, HeldSchedule, HeldWork};
pub use cluster::idempotency_keys::{IdempotencyKey, StoredResponse};
pub use cluster::maintenance::RequestPreconditions;
pub use cluster::pending_work::WorkKind;
pub use cluster::primary_changes::PrimaryChange;
pub use cluster::retention::{ExpiringRows, ExpiryCursor};
pub use cluster::settings::StoredSetting;
pub use cluster::work_statistics::{ExecutionResults, HostCounts, WorkStatistics};
pub use connection::batcher::QueryBatcher;
pub use connection::commit_markers::MarkerExpiry;
pub use connection::json_text::JsonText;
pub use connection::pool::{Store, StoreOptions};
pub use connection::probe::{ActiveExecution, Heartbeat, ProbeSession, ServerFacts};
pub use connection::retry::{Transient, request_retry, retry_on_unavailable};
pub use connection::{check_only, request_transaction};
pub use deployments::children::{COMPONENT_LABEL, ComponentChild, NodeInstances};
pub use deployments::dependencies::{ComputedDependency, DependencyWrite, NewDependency};
pub use deployments::deployment_groups::{GroupChange, GroupMember, GroupMembers};
pub use deployments::evaluation::{DeploymentInfo, InstanceRow, NodeRow, TenantUser};
pub use deployments::given_values::{GivenRecord, GivenValues};
pub use deployments::health_records::{Assessor, HealthAssessment, HealthChange, HealthRecord, StaleDeployments};
pub use deployments::modifications::NewModification;
pub use deployments::node_instances::InstancePatch;
pub use deployments::on_demand::Disconnection;
pub use deployments::previews::{StoredPreview, UpdateReview};
pub use deployments::protection::{PROTECTION_LABEL, Protections};
pub use deployments::rollbacks::RollbackMarks;
pub use deployments::updates::{
    NewUpdate, PlannedChanges, Rename, SideEffects, StoredUpdate, UpdateDetails, UpdateEnd, UpdateStart,
};
pub use deployments::{DeploymentChange, NewDeployment, NewInstance, NewNode};
pub use directories::{
    DirectoryActivity, DirectoryCommit, DirectoryCounters, DirectoryHead, DirectoryLease, DirectoryMirror,
    DirectoryRequest, HistoryConditions, ObjectLocation, ReplacedVersion, StoredObject,
};
pub use error::StoreError;
pub use executions::approvals::{ApprovalRule, Decision};
pub use executions::execution_groups::{ExecutionGroupChange, GroupExecution, GroupProgress, NewExecutionGroup};
pub use executions::execution_ownership::{
    ClaimFilter, ClaimableExecution, ClaimedExecution, DeclaredWorkflow, DeploymentRows, FoldedNode, StoreNotification,
    UnclaimedWork,
};
pub use executions::graphs::{InstanceChange, InstanceCheckResult, Progress, StoredGraph, StoredOperation, Transition};
pub use executions::masked::Masked;
pub use executions::plugin_graphs::{RecordedOperation, UnstoredOperationCounts};
pub use executions::remote_tasks::{RemoteTask, TaskOffer};
pub use executions::rollouts::FinishedUpdate;
pub use executions::schedules::{BacklogEntry, DueOccurrence, Occurrence, ScheduleSpec, StoredSchedule};
pub use executions::steps::{ExecutionEnd, NewGraph, StepCommit};
pub use executions::worker_leases::{NewLease, TaskLease};
pub use executions::{ExecutionRow, NewExecution};
pub use list::health::HealthFacts;
pub use list::health_page::HealthPage;
pub use list::{FilterRule, LabelOperator, ListQuery, NestedItem, Operator, Page, Resource, TrackedList, View};
pub use schema::SchemaRelease;
pub use schema::identity::{DatabaseActivity, DatabaseIdentity, IdentityCheck, IdentityGuard, IdentityRow};
pub use schema::recovered::RecoveredStore;
pub use schema::tables;
pub use secrets::encrypted_values::{EncryptedValueKind, EncryptedValueLocation};
pub use secrets::secrets_providers::{NewProvider, ProviderRow};
pub use secrets::used_secrets::{
    MaskFilter, MaskFingerprint, MaskSource, MaskSubject, MaskSummary, SecretOrigin, UsedSecret,
};
pub use secrets::{NewSecret, SecretChange, SecretRow, SecretSource};
pub use snapshots::dump::{DumpReader, FileOwner, TableSchema};
pub use snapshots::restore::TableRows;
pub use snapshots::{NewSnapshot, NewSnapshotJob, SnapshotJob, SnapshotTask};
pub use users::access::{TenantScope, Visibility};
pub use users::audit::{AuditCursor, AuditRecord, KeyedAuditRecord};
pub use users::authority::{
    Authority, FilterKey, ObjectAuthority, ObjectId, WritableAccount, WritableCluster, WritableResource, WritableScope,
    WritableTenant,
};
pub use users::external_identities::{ExternalIdentity, ExternalLogin, LoginRefusal};
pub use users::identity_providers::StoredLdapSettings;
pub use users::ldap_accounts::{LdapAccount, LdapPerson};
pub use users::limited_accounts::{AccountOwner, TokenLimit};
pub use users::tenants::Member;
pub use users::tokens::{CONSOLE_SESSION, ExecutionTokenRow, NewToken, TokenRow};
pub use users::{AccountSource, UserChange, UserRow};
pub use webhooks::hook_events::ClaimedHookEvent;
pub use webhooks::webhook_deliveries::{AttemptResult, ClaimedDelivery};
pub use webhooks::{NewWebhook, StoredWebhook};

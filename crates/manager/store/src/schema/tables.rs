//! The list of all tables, which says how snapshots, retention and clock repair treat each one.
//!
//! Tests compare the list with the database. The file `schema.txt` of this crate shows the columns and indexes.

/// The mechanism that limits the size of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// The rows are objects that users create and delete, or belong to one such object in a bounded number.
    Objects,
    /// The table has a fixed number of rows, or rows only for work in progress.
    Fixed,
    /// The owning module prunes or merges the rows without any setting.
    Pruned,
    /// The rows are deleted with their execution, deployment or log bundle.
    Parent,
    /// The rows expire through [`crate::ExpiringRows`] or [`crate::Store::executions_expire`].
    Retention,
}

/// The classification of a table.
#[derive(Debug, Clone, Copy)]
pub struct Table {
    /// The name, with the schema unless that is `public`.
    pub name: &'static str,
    /// Whether a snapshot contains the rows, and its restore replaces them.
    pub is_in_snapshots: bool,
    pub bound: Bound,
    /// The time columns that [`crate::Store::clock_repair`] or the scheduler moves back after a clock was ahead.
    pub repaired_times: &'static [&'static str],
    /// The time columns that a user has chosen, or whose readers allow for a time in the future.
    pub tolerated_times: &'static [&'static str],
}

/// Declares a table that snapshots contain. It must be in the schema `public`.
const fn user_data(name: &'static str, bound: Bound) -> Table {
    Table {
        name,
        is_in_snapshots: true,
        bound,
        repaired_times: &[],
        tolerated_times: &[],
    }
}

/// Declares a table that snapshots omit. A new one must be outside `public`, or the previous release would dump it.
const fn cluster_data(name: &'static str, bound: Bound) -> Table {
    Table {
        is_in_snapshots: false,
        ..user_data(name, bound)
    }
}

impl Table {
    const fn repaired(mut self, columns: &'static [&'static str]) -> Self {
        self.repaired_times = columns;
        self
    }

    const fn tolerated(mut self, columns: &'static [&'static str]) -> Self {
        self.tolerated_times = columns;
        self
    }
}

pub const TABLES: &[Table] = &[
    user_data("agents", Bound::Objects).repaired(&["last_seen", "broker_checked_at", "broker_seen_at", "refused_at"]),
    cluster_data("audit_log", Bound::Retention),
    user_data("blueprints", Bound::Objects),
    user_data("blueprints_filters", Bound::Objects),
    cluster_data("change_feed", Bound::Fixed).repaired(&["until"]),
    cluster_data("changes", Bound::Pruned).repaired(&["at"]),
    user_data("deleted_private_deployments", Bound::Objects),
    user_data("deployment_group_members", Bound::Objects),
    user_data("deployment_groups", Bound::Objects),
    user_data("deployment_modifications", Bound::Retention),
    user_data("deployment_updates", Bound::Retention),
    user_data("deployments", Bound::Objects),
    user_data("deployments_filters", Bound::Objects),
    cluster_data("drill_probes", Bound::Fixed),
    // Triggers count the events that a restore writes.
    cluster_data("event_counts", Bound::Parent),
    user_data("events", Bound::Parent),
    user_data("execution_admissions", Bound::Parent).tolerated(&["decided_at"]),
    user_data("execution_groups", Bound::Retention),
    user_data("execution_schedules", Bound::Objects)
        .repaired(&["next_occurrence"])
        .tolerated(&["since", "until"]),
    cluster_data("execution_secrets", Bound::Pruned),
    cluster_data("execution_takeovers", Bound::Parent).repaired(&["at"]),
    user_data("executions", Bound::Retention)
        .repaired(&["created_at", "ended_at", "occurrence", "started_at", "resumed_at"])
        .tolerated(&["scheduled_for"]),
    user_data("external_identities", Bound::Objects).repaired(&["last_login_at", "valid_until"]),
    user_data("given_values", Bound::Objects),
    cluster_data("identity_providers", Bound::Objects),
    cluster_data("installation", Bound::Fixed),
    user_data("inter_deployment_dependencies", Bound::Objects),
    cluster_data("log_bundle_parts", Bound::Parent),
    cluster_data("log_bundles", Bound::Retention).repaired(&["created_at"]),
    cluster_data("login_attempts", Bound::Retention).repaired(&["forgotten_at"]),
    cluster_data("maintenance", Bound::Fixed),
    user_data("node_instances", Bound::Objects),
    user_data("nodes", Bound::Objects),
    user_data("operations", Bound::Parent),
    cluster_data("permission_changes", Bound::Objects),
    cluster_data("plugin_states", Bound::Retention),
    user_data("plugins", Bound::Objects),
    user_data("plugins_update_parts", Bound::Parent),
    user_data("plugins_updates", Bound::Parent),
    user_data("policy_firings", Bound::Objects).repaired(&["fired_at"]),
    user_data("policy_pauses", Bound::Objects),
    cluster_data("provider_context", Bound::Fixed),
    cluster_data("refinery_schema_history", Bound::Fixed),
    cluster_data("remote_tasks", Bound::Fixed),
    cluster_data("restoration", Bound::Fixed),
    user_data("secrets", Bound::Objects),
    user_data("secrets_providers", Bound::Objects),
    cluster_data("settings", Bound::Objects),
    user_data("sites", Bound::Objects),
    cluster_data("snapshots", Bound::Objects),
    cluster_data("switches", Bound::Retention),
    user_data("tasks_graphs", Bound::Parent),
    user_data("tenant_groups", Bound::Objects),
    user_data("tenant_users", Bound::Objects),
    user_data("tenants", Bound::Objects),
    user_data("tokens", Bound::Retention).repaired(&["created_at", "expires_at"]),
    // Runtime properties may contain the former values of secrets for as long as their deployment exists.
    user_data("used_secrets", Bound::Parent),
    user_data("complete_masks", Bound::Parent),
    user_data("user_group_members", Bound::Objects),
    user_data("user_groups", Bound::Objects),
    user_data("users", Bound::Objects).tolerated(&["locked_until"]),
    user_data("webhooks", Bound::Objects),
    // A snapshot contains the working directories as files.
    cluster_data("directories.deletions", Bound::Pruned),
    cluster_data("directories.heads", Bound::Objects),
    cluster_data("directories.incomplete_commits", Bound::Objects),
    cluster_data("directories.last_collection", Bound::Fixed),
    cluster_data("directories.leases", Bound::Fixed),
    cluster_data("directories.objects", Bound::Pruned),
    cluster_data("directories.state", Bound::Fixed).tolerated(&["collected_at"]),
    cluster_data("directories.versions", Bound::Pruned).repaired(&["created_at"]),
    cluster_data("health.agent_contacts", Bound::Objects).tolerated(&["due_at"]),
    cluster_data("health.assessments", Bound::Fixed),
    cluster_data("health.clock", Bound::Fixed)
        .repaired(&["latest"])
        .tolerated(&["horizon", "probed_at"]),
    cluster_data("health.deployments", Bound::Objects),
    cluster_data("health.execution_counts", Bound::Pruned),
    cluster_data("health.execution_results", Bound::Pruned),
    cluster_data("health.heal_records", Bound::Objects),
    cluster_data("health.heal_rounds", Bound::Fixed),
    cluster_data("health.heartbeat", Bound::Fixed),
    cluster_data("health.hook_events", Bound::Pruned).tolerated(&["created_at", "next_attempt_at"]),
    cluster_data("health.hook_managers", Bound::Fixed),
    cluster_data("health.host_changes", Bound::Pruned),
    cluster_data("health.policy_errors", Bound::Objects),
    cluster_data("health.probes", Bound::Fixed),
    cluster_data("health.schedule_backlog", Bound::Fixed).tolerated(&["seen_at", "polled_at"]),
    cluster_data("health.stale_marks", Bound::Pruned),
    cluster_data("health.summaries", Bound::Objects).tolerated(&["execution_key"]),
    cluster_data("health.summary_counts", Bound::Objects),
    cluster_data("health.webhook_deliveries", Bound::Pruned)
        .repaired(&["created_at"])
        .tolerated(&["next_attempt_at"]),
    cluster_data("recovery.held_executions", Bound::Fixed),
    cluster_data("recovery.hold", Bound::Fixed),
    cluster_data("recovery.identity", Bound::Fixed),
    cluster_data("requests.commit_markers", Bound::Pruned),
    cluster_data("requests.file_cleanups", Bound::Fixed).repaired(&["due_at"]),
    cluster_data("requests.id_locks", Bound::Fixed),
    cluster_data("requests.idempotency_keys", Bound::Pruned).repaired(&["expires_at"]),
    cluster_data("upgrades.state", Bound::Fixed),
];

//! API behaviour without faults, on a standalone API, the shared manager or in-process managers.

mod advised_commands;
mod agent_workflows;
mod approvals;
mod atomic_requests;
mod audit_actions;
mod audit_forms;
mod audit_log;
pub(crate) mod backlogs;
mod bad_input;
mod blueprint_slips;
mod cfy;
mod compatibility;
mod component_changes;
mod component_consent;
pub(crate) mod composition;
mod consul;
mod deletion_consent;
mod deletion_protection;
mod deployment_health;
mod deployments;
mod dry_runs;
pub(crate) mod every_route;
mod execution_commands;
pub(crate) mod execution_groups;
mod execution_tokens;
mod failed_executions;
mod file_server;
mod files_command;
mod given_values;
mod hooks;
mod idempotency_keys;
mod included_fields;
mod instance_batches;
mod isolation;
mod late_starts;
mod limited_tokens;
mod lost_definitions;
mod manual_blueprints;
mod manual_tasks;
mod memory_limits;
mod official_plugins;
mod operations;
mod parsers;
mod permissions;
mod pipelines;
mod plan_cache;
mod plugin_builds;
mod plugin_sources;
mod plugins;
mod plugins_across_tenants;
mod previews;
mod privilege_escalation;
mod progress;
mod property_context;
mod recursive_uninstall;
mod reference_races;
mod references;
mod reinstalls;
mod request_memory;
pub(crate) mod resources;
mod revocation;
pub(crate) mod rollouts;
mod rule_limits;
pub(crate) mod runtime_properties;
mod scale_in;
mod script_sources;
mod secret_masks;
mod secret_readers;
mod secret_routes;
mod shared_resources;
mod side_effects;
mod snapshot_uploads;
mod ssh_host_keys;
mod status_port;
mod tenant_lifecycle;
mod tenant_visibility;
mod tokens;
mod tutorial;
mod unfinished_components;
mod unusual_input;
mod update_consent;
mod update_equivalence;
mod update_results;
mod update_values;
pub(crate) mod updates;
mod url_imports;
mod user_deletion;
mod users;
pub(crate) mod wagons;
pub(crate) mod webhooks;
mod workdirs;
mod worker_routes;
mod workflows;

/// Returns the `node_templates` of one node that runs `create.sh` on the manager. `options` has the operation's other
/// keys, in YAML's flow style.
fn node_with_create_script(name: &str, options: &str) -> String {
    format!(
        "node_templates:
  {name}:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {{implementation: create.sh, executor: central_deployment_agent, {options}}}
"
    )
}

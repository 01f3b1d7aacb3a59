//! Determines the object of a request's audit entry, and the tenant to which that object belongs.

use conclave_model::{AuditSubject, JsonObject};

/// The owner of the objects below a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditOwner {
    /// The objects belong to no single tenant. The request's tenant is only the one that its user had selected.
    Cluster,
    /// The objects belong to the request's tenant.
    RequestTenant,
    /// The objects are tenants.
    NamedTenant,
}

impl AuditOwner {
    /// Returns `None` for a path that is not classified. A test rejects that for a route that changes something.
    #[must_use]
    pub fn of(route_path: &str) -> Option<Self> {
        // These routes change several tenants.
        if ["/secrets/share/import", "/snapshots/{id}/restore"].contains(&route_path) {
            return Some(Self::Cluster);
        }
        match collection(route_path) {
            "audit" | "backups" | "brokers" | "cluster" | "cluster-status" | "config" | "db-nodes" | "ldap"
            | "license" | "maintenance" | "managers" | "oidc" | "permissions" | "provider" | "ssl" | "status"
            | "tokens" | "user" | "user-groups" | "users" => Some(Self::Cluster),
            "agents"
            | "blueprints"
            | "deployment-groups"
            | "deployment-modifications"
            | "deployment-updates"
            | "deployments"
            | "events"
            | "execution-groups"
            | "execution-schedules"
            | "executions"
            | "filters"
            | "log-bundles"
            | "node-instances"
            | "operations"
            | "plugins"
            | "plugins-updates"
            | "secrets"
            | "secrets-providers"
            | "sites"
            | "snapshots"
            | "tasks_graphs"
            | "webhooks" => Some(Self::RequestTenant),
            "tenants" => Some(Self::NamedTenant),
            _ => None,
        }
    }
}

fn collection(route_path: &str) -> &str {
    route_path.split('/').nth(1).unwrap_or_default()
}

/// Returns the kind of object, such as `user_groups`.
pub(crate) fn kind(route_path: &str) -> String {
    collection(route_path).replace('-', "_")
}

/// Returns the object of a request. If the path has no ID, the object is the one that the recorded fields name.
pub(crate) fn subject(
    route_path: &str,
    path_id: Option<&str>,
    request_tenant: Option<&str>,
    fields: &JsonObject,
) -> AuditSubject {
    let id_field = match collection(route_path) {
        "cluster" => Some("master"),
        "secrets-providers" => Some("name"),
        "tenants" => Some("tenant_name"),
        "user-groups" => Some("group_name"),
        "users" => Some("username"),
        _ => None,
    };
    let id = path_id.or_else(|| fields.get(id_field?)?.as_str());
    let tenant = match AuditOwner::of(route_path) {
        Some(AuditOwner::Cluster) => None,
        Some(AuditOwner::NamedTenant) => id,
        Some(AuditOwner::RequestTenant) | None => request_tenant,
    };
    AuditSubject {
        id: id.map(str::to_owned),
        tenant_name: tenant.map(str::to_owned),
    }
}

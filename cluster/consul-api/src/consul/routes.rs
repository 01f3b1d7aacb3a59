//! The route table: paths, methods, required access and body size limits (docs/reference/consul.md#conventions).

use http::Method;

use super::access::RequiredAccess;
use super::error::MAX_BODY_BYTES;
use super::snapshot::MAX_ARCHIVE_BYTES;

/// A combination of path and method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    KvGet,
    KvPut,
    KvDelete,
    Txn,
    SessionCreate,
    SessionDestroy,
    SessionRenew,
    SessionInfo,
    SessionList,
    SessionNode,
    StatusLeader,
    StatusPeers,
    AgentSelf,
    AgentMembers,
    AgentVersion,
    AgentMetrics,
    AgentMembership,
    AgentReload,
    AgentMaintenance,
    AgentServices,
    AgentService,
    ServiceRegister,
    ServiceDeregister,
    ServiceMaintenance,
    ServiceHealthById,
    ServiceHealthByName,
    AgentChecks,
    CheckRegister,
    CheckDeregister,
    CheckPass,
    CheckWarn,
    CheckFail,
    CheckUpdate,
    Datacenters,
    CatalogNodes,
    CatalogServices,
    CatalogService,
    CatalogNode,
    CatalogRegister,
    CatalogDeregister,
    HealthNode,
    HealthChecks,
    HealthState,
    HealthService,
    RaftConfiguration,
    RaftRemovePeer,
    RaftTransferLeader,
    AutopilotHealth,
    AutopilotConfiguration,
    SnapshotSave,
    SnapshotRestore,
    TokenSelf,
    Acl,
    EmptyList,
}

impl Endpoint {
    /// Returns the access that a caller needs.
    pub(super) fn required_access(self) -> RequiredAccess {
        match self {
            // These endpoints expose only what the public cluster status shows.
            Self::StatusLeader
            | Self::StatusPeers
            | Self::AgentSelf
            | Self::AgentMembers
            | Self::AgentVersion
            | Self::AgentMetrics
            | Self::Datacenters
            | Self::RaftConfiguration
            | Self::AutopilotHealth
            | Self::AutopilotConfiguration
            | Self::EmptyList
            | Self::TokenSelf
            | Self::Acl => RequiredAccess::Public,
            // The handler itself rejects a read of a single key without a token.
            Self::KvGet
            | Self::SessionInfo
            | Self::SessionList
            | Self::SessionNode
            | Self::AgentServices
            | Self::AgentService
            | Self::AgentChecks
            | Self::ServiceHealthById
            | Self::ServiceHealthByName
            | Self::CatalogNodes
            | Self::CatalogServices
            | Self::CatalogService
            | Self::CatalogNode
            | Self::HealthNode
            | Self::HealthChecks
            | Self::HealthState
            | Self::HealthService => RequiredAccess::Filtered,
            Self::KvPut
            | Self::KvDelete
            | Self::Txn
            | Self::SessionCreate
            | Self::SessionDestroy
            | Self::SessionRenew
            | Self::ServiceRegister
            | Self::ServiceDeregister
            | Self::ServiceMaintenance
            | Self::CheckRegister
            | Self::CheckDeregister
            | Self::CheckPass
            | Self::CheckWarn
            | Self::CheckFail
            | Self::CheckUpdate
            | Self::CatalogRegister
            | Self::CatalogDeregister => RequiredAccess::Scoped,
            Self::AgentMembership
            | Self::AgentReload
            | Self::AgentMaintenance
            | Self::RaftRemovePeer
            | Self::RaftTransferLeader
            | Self::SnapshotSave
            | Self::SnapshotRestore => RequiredAccess::Management,
        }
    }

    /// Returns the maximum size of the request body.
    pub(super) fn max_body_bytes(self) -> usize {
        match self {
            Self::SnapshotRestore => MAX_ARCHIVE_BYTES,
            // Transactions encode their values as base64.
            Self::Txn => 2 * MAX_BODY_BYTES,
            _ => MAX_BODY_BYTES,
        }
    }
}

/// A path below `/v1/` with its methods. A path that ends in a slash matches any suffix.
type Route = (&'static str, &'static [(Method, Endpoint)]);

const ROUTES: [Route; 57] = [
    (
        "kv",
        &[
            (Method::GET, Endpoint::KvGet),
            (Method::PUT, Endpoint::KvPut),
            (Method::DELETE, Endpoint::KvDelete),
        ],
    ),
    (
        "kv/",
        &[
            (Method::GET, Endpoint::KvGet),
            (Method::PUT, Endpoint::KvPut),
            (Method::DELETE, Endpoint::KvDelete),
        ],
    ),
    ("txn", &[(Method::PUT, Endpoint::Txn)]),
    ("session/create", &[(Method::PUT, Endpoint::SessionCreate)]),
    ("session/destroy/", &[(Method::PUT, Endpoint::SessionDestroy)]),
    ("session/renew/", &[(Method::PUT, Endpoint::SessionRenew)]),
    ("session/info/", &[(Method::GET, Endpoint::SessionInfo)]),
    ("session/list", &[(Method::GET, Endpoint::SessionList)]),
    ("session/node/", &[(Method::GET, Endpoint::SessionNode)]),
    ("status/leader", &[(Method::GET, Endpoint::StatusLeader)]),
    ("status/peers", &[(Method::GET, Endpoint::StatusPeers)]),
    ("agent/self", &[(Method::GET, Endpoint::AgentSelf)]),
    ("agent/members", &[(Method::GET, Endpoint::AgentMembers)]),
    ("agent/version", &[(Method::GET, Endpoint::AgentVersion)]),
    ("agent/metrics", &[(Method::GET, Endpoint::AgentMetrics)]),
    ("agent/join/", &[(Method::PUT, Endpoint::AgentMembership)]),
    ("agent/leave", &[(Method::PUT, Endpoint::AgentMembership)]),
    ("agent/force-leave/", &[(Method::PUT, Endpoint::AgentMembership)]),
    ("agent/reload", &[(Method::PUT, Endpoint::AgentReload)]),
    ("agent/maintenance", &[(Method::PUT, Endpoint::AgentMaintenance)]),
    ("agent/services", &[(Method::GET, Endpoint::AgentServices)]),
    ("agent/service/register", &[(Method::PUT, Endpoint::ServiceRegister)]),
    (
        "agent/service/deregister/",
        &[(Method::PUT, Endpoint::ServiceDeregister)],
    ),
    (
        "agent/service/maintenance/",
        &[(Method::PUT, Endpoint::ServiceMaintenance)],
    ),
    ("agent/service/", &[(Method::GET, Endpoint::AgentService)]),
    (
        "agent/health/service/id/",
        &[(Method::GET, Endpoint::ServiceHealthById)],
    ),
    (
        "agent/health/service/name/",
        &[(Method::GET, Endpoint::ServiceHealthByName)],
    ),
    ("agent/checks", &[(Method::GET, Endpoint::AgentChecks)]),
    ("agent/check/register", &[(Method::PUT, Endpoint::CheckRegister)]),
    ("agent/check/deregister/", &[(Method::PUT, Endpoint::CheckDeregister)]),
    ("agent/check/pass/", &[(Method::PUT, Endpoint::CheckPass)]),
    ("agent/check/warn/", &[(Method::PUT, Endpoint::CheckWarn)]),
    ("agent/check/fail/", &[(Method::PUT, Endpoint::CheckFail)]),
    ("agent/check/update/", &[(Method::PUT, Endpoint::CheckUpdate)]),
    ("catalog/datacenters", &[(Method::GET, Endpoint::Datacenters)]),
    ("catalog/nodes", &[(Method::GET, Endpoint::CatalogNodes)]),
    ("catalog/services", &[(Method::GET, Endpoint::CatalogServices)]),
    ("catalog/service/", &[(Method::GET, Endpoint::CatalogService)]),
    ("catalog/node/", &[(Method::GET, Endpoint::CatalogNode)]),
    ("catalog/register", &[(Method::PUT, Endpoint::CatalogRegister)]),
    ("catalog/deregister", &[(Method::PUT, Endpoint::CatalogDeregister)]),
    ("health/node/", &[(Method::GET, Endpoint::HealthNode)]),
    ("health/checks/", &[(Method::GET, Endpoint::HealthChecks)]),
    ("health/state/", &[(Method::GET, Endpoint::HealthState)]),
    ("health/service/", &[(Method::GET, Endpoint::HealthService)]),
    (
        "operator/raft/configuration",
        &[(Method::GET, Endpoint::RaftConfiguration)],
    ),
    ("operator/raft/peer", &[(Method::DELETE, Endpoint::RaftRemovePeer)]),
    (
        "operator/raft/transfer-leader",
        &[(Method::POST, Endpoint::RaftTransferLeader)],
    ),
    ("operator/autopilot/health", &[(Method::GET, Endpoint::AutopilotHealth)]),
    (
        "operator/autopilot/configuration",
        &[(Method::GET, Endpoint::AutopilotConfiguration)],
    ),
    (
        "snapshot",
        &[
            (Method::GET, Endpoint::SnapshotSave),
            (Method::PUT, Endpoint::SnapshotRestore),
        ],
    ),
    ("acl/token/self", &[(Method::GET, Endpoint::TokenSelf)]),
    (
        "acl/",
        &[
            (Method::GET, Endpoint::Acl),
            (Method::PUT, Endpoint::Acl),
            (Method::POST, Endpoint::Acl),
            (Method::DELETE, Endpoint::Acl),
        ],
    ),
    ("query", &[(Method::GET, Endpoint::EmptyList)]),
    ("coordinate/datacenters", &[(Method::GET, Endpoint::EmptyList)]),
    ("coordinate/nodes", &[(Method::GET, Endpoint::EmptyList)]),
    ("event/list", &[(Method::GET, Endpoint::EmptyList)]),
];

/// The route that matches a path.
pub(super) struct RouteMatch<'a> {
    pub(super) methods: &'static [(Method, Endpoint)],
    /// The part of the path after the route's prefix, not yet decoded.
    pub(super) path_suffix: &'a str,
}

/// Looks up a path that starts with `/v1/`. An exact match takes precedence over the longest prefix.
pub(super) fn find_route(path: &str) -> Option<RouteMatch<'_>> {
    let path = path.strip_prefix("/v1/")?;
    let exact = ROUTES
        .iter()
        .find(|(pattern, _)| *pattern == path)
        .map(|(_, methods)| (methods, ""));
    let longest_prefix = || {
        let matching = ROUTES
            .iter()
            .filter(|(pattern, _)| pattern.ends_with('/') && path.starts_with(pattern));
        let (pattern, methods) = matching.max_by_key(|(pattern, _)| pattern.len())?;
        Some((methods, &path[pattern.len()..]))
    };
    let (methods, path_suffix) = exact.or_else(longest_prefix)?;
    Some(RouteMatch { methods, path_suffix })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_resolve_to_endpoints() {
        let resolve = |path, method: Method| {
            let found = find_route(path)?;
            let endpoint = found
                .methods
                .iter()
                .find(|(route_method, _)| *route_method == method)?
                .1;
            Some((endpoint, found.path_suffix))
        };
        assert_eq!(resolve("/v1/kv//a//b/", Method::PUT), Some((Endpoint::KvPut, "/a//b/")));
        assert_eq!(resolve("/v1/kv/", Method::GET), Some((Endpoint::KvGet, "")));
        assert_eq!(
            resolve("/v1/agent/service/register", Method::PUT),
            Some((Endpoint::ServiceRegister, ""))
        );
        assert_eq!(
            resolve("/v1/agent/service/a%2Fb", Method::GET),
            Some((Endpoint::AgentService, "a%2Fb"))
        );
        assert_eq!(
            resolve("/v1/agent/service/deregister/scope/name", Method::PUT),
            Some((Endpoint::ServiceDeregister, "scope/name"))
        );
        assert_eq!(
            resolve("/v1/acl/token/self", Method::GET),
            Some((Endpoint::TokenSelf, ""))
        );
        assert!(find_route("/v1/nothing").is_none());
        assert!(find_route("/v2/kv/a").is_none());
    }
}

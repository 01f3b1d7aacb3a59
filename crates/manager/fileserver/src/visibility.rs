//! File visibility: a caller sees the files of the resources that are visible to them in the database.

use std::collections::HashMap;

use conclave_auth::Permission;
use conclave_auth::Principal;
use conclave_filesync::FilePath;
use conclave_model::TenantName;
use conclave_store::{RequestPreconditions, Resource, TenantScope};

use crate::FileServer;
use crate::error::FileServerError;
use crate::resource_path::{ReadAccess, ResourceKind, ResourcePath};
use crate::visibility_cache::VisibilityQuery;

/// The permission required to read a tenant's files.
const READ_PERMISSION: Permission = Permission::FileServerAuth;

/// The entries that a caller may see in a directory that they may list.
pub(crate) struct VisibilityFilter {
    /// Whether each known resource in the directory is visible, by name.
    known: HashMap<String, bool>,
    /// Whether entries that match no known resource are visible.
    unknown_visible: bool,
    /// Whether the directory belongs to a single resource that exists in the database.
    pub(crate) exists_in_database: bool,
}

impl VisibilityFilter {
    /// Returns a filter that allows every entry.
    pub(crate) fn allow_all() -> Self {
        Self {
            known: HashMap::new(),
            unknown_visible: true,
            exists_in_database: false,
        }
    }

    /// Returns whether a direct child of the directory is visible.
    pub(crate) fn allows(&self, child: &FilePath) -> bool {
        self.allows_name(&String::from_utf8_lossy(child.name()))
    }

    fn allows_name(&self, name: &str) -> bool {
        self.known.get(name).copied().unwrap_or(self.unknown_visible)
    }
}

impl FileServer {
    /// Returns the filter for what the principal may see at a path, or an error if the path itself is not visible.
    pub(crate) async fn visibility_filter(
        &self,
        principal: &Principal,
        preconditions: RequestPreconditions,
        target: &ResourcePath,
    ) -> Result<VisibilityFilter, FileServerError> {
        if let Some(tenant) = target.tenant().filter(|_| !preconditions.tenant_exists) {
            return Err(FileServerError::NotFound(format!("the tenant {tenant}")));
        }
        match &target.read_access {
            ReadAccess::Public | ReadAccess::Authenticated => {}
            ReadAccess::Administrators => principal.authorize(Permission::SnapshotDownload, None)?,
            ReadAccess::InTenant(tenant) => principal.authorize(READ_PERMISSION, Some(&tenant.as_str().into()))?,
            ReadAccess::Resource(kind, name) => {
                let filter = self.resource_filter(principal, preconditions.revision, kind, name.as_deref());
                let filter = filter.await?;
                match name {
                    None => return Ok(filter),
                    Some(name) if filter.allows_name(name) => {
                        return Ok(VisibilityFilter {
                            exists_in_database: filter.known.contains_key(name),
                            ..VisibilityFilter::allow_all()
                        });
                    }
                    Some(_) => return Err(FileServerError::NotFound(target.path.to_string())),
                }
            }
        }
        Ok(VisibilityFilter::allow_all())
    }

    async fn resource_filter(
        &self,
        principal: &Principal,
        revision: i64,
        kind: &ResourceKind,
        name: Option<&str>,
    ) -> Result<VisibilityFilter, FileServerError> {
        let (resource, tenant) = match kind {
            ResourceKind::Plugins => (Resource::PLUGINS, None),
            ResourceKind::Blueprints(tenant) => (Resource::BLUEPRINTS, Some(tenant.as_str())),
            ResourceKind::Deployments(tenant) => (Resource::DEPLOYMENTS, Some(tenant.as_str())),
        };
        let query = |scope| VisibilityQuery {
            revision,
            resource,
            scope,
            tenant: tenant.map(TenantName::from),
            name: name.map(str::to_owned),
        };
        let Some(tenant) = tenant else {
            let query = query(principal.visible_scope(READ_PERMISSION));
            let known = self.visibility_cache.get(&self.store, query).await?;
            return Ok(VisibilityFilter {
                known,
                unknown_visible: false,
                exists_in_database: false,
            });
        };
        let tenant = &TenantName::from(tenant);
        let allowed = principal.authorize(READ_PERMISSION, Some(tenant));
        // Plugins store secrets in a deployment's files.
        if resource == Resource::DEPLOYMENTS && !principal.is_execution_in(tenant) {
            principal.authorize(Permission::DeploymentFilesGet, Some(tenant))?;
            if !principal.can_upload_code(tenant) {
                let reason = "only a user who may upload code can access the files of deployments";
                return Err(conclave_auth::AuthError::Forbidden(reason.into()).into());
            }
        }
        let scope = TenantScope::VisibleTo {
            tenants: allowed.iter().map(|()| tenant.to_owned()).collect(),
            user: principal.user.username.clone(),
        };
        let known = self.visibility_cache.get(&self.store, query(scope)).await?;
        match allowed {
            // Plugins write a deployment's files before it is created and after it is deleted.
            Ok(()) => Ok(VisibilityFilter {
                known,
                unknown_visible: resource == Resource::DEPLOYMENTS,
                exists_in_database: false,
            }),
            // Users without the permission in this tenant can still read its global blueprints.
            Err(_) if resource == Resource::BLUEPRINTS && known.values().any(|is_visible| *is_visible) => {
                Ok(VisibilityFilter {
                    known,
                    unknown_visible: false,
                    exists_in_database: false,
                })
            }
            Err(rejected) => Err(rejected.into()),
        }
    }
}

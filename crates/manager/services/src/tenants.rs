//! Tenants and their members.

use conclave_auth::Permission;
use conclave_model::{CreateTenant, GetData, New, Tenant, TenantMembership, TenantName};
use conclave_store::{Member, Resource, ResourceWithFiles, TenantScope, WritableTenant};

use crate::permissions::check_role;
use crate::{Error, Result, Session};

impl Session {
    pub async fn tenant_get(&self, name: TenantName, options: GetData) -> Result<Tenant> {
        self.principal.authorize(Permission::TenantGet, Some(&name))?;
        let resource = Resource::TENANTS.with_data(options._get_data);
        Ok(self.store.resource_get(resource, &TenantScope::All, &name).await?)
    }

    pub async fn tenant_create(&self, name: New<TenantName>, request: CreateTenant) -> Result<Tenant> {
        if !request.rabbitmq_password.expose().is_empty() {
            return Err(Error::bad_request(
                "rabbitmq_password is not supported: tenants have no broker account; each agent has its own",
            ));
        }
        self.store.tenant_create(&self.writable_cluster()?, &name).await?;
        self.read(&name).await
    }

    pub async fn tenant_delete(&self, name: TenantName) -> Result<Tenant> {
        if name.0 == "default_tenant" {
            return Err(Error::bad_request("the default tenant cannot be deleted"));
        }
        let tenant = self.read(&name).await?;
        self.store.tenant_delete(&self.writable_cluster()?, &name).await?;
        // The files are removed so that a new tenant with the same name starts empty.
        self.remove_files_on_commit(vec![ResourceWithFiles::Tenant { id: name.0 }])
            .await?;
        Ok(tenant)
    }

    /// Returns the member that a request names, if the caller has the permission for its kind in that tenant.
    fn member<'r>(
        &self,
        request: &'r TenantMembership,
        [for_user, for_group]: [Permission; 2],
    ) -> Result<(WritableTenant, Member<'r>)> {
        let (member, permission) = match (&request.username, &request.group_name) {
            (Some(name), None) => (Member::User(name), for_user),
            (None, Some(name)) => (Member::Group(name), for_group),
            _ => return Err(Error::bad_request("one of username and group_name is expected")),
        };
        let tenant = self.principal.authorize_in(permission, &request.tenant_name)?;
        request
            .role
            .as_ref()
            .map(|role| check_role(role, "tenant_role"))
            .transpose()?;
        Ok((tenant, member))
    }

    pub async fn member_add(&self, request: TenantMembership) -> Result<Tenant> {
        let (tenant, member) = self.member(&request, [Permission::TenantAddUser, Permission::TenantAddGroup])?;
        let role = request.role.as_deref().unwrap_or("user");
        self.store.member_add(&tenant, member, role).await?;
        self.get(request.tenant_name).await
    }

    pub async fn member_update(&self, request: TenantMembership) -> Result<Tenant> {
        let (tenant, member) = self.member(&request, [Permission::TenantUpdateUser, Permission::TenantUpdateGroup])?;
        let role = request
            .role
            .as_ref()
            .ok_or_else(|| Error::bad_request("role is missing"))?;
        self.store.member_update(&tenant, member, role).await?;
        self.get(request.tenant_name).await
    }

    pub async fn member_remove(&self, request: TenantMembership) -> Result<Tenant> {
        let (tenant, member) = self.member(&request, [Permission::TenantRemoveUser, Permission::TenantRemoveGroup])?;
        self.store.member_remove(&tenant, member).await?;
        self.get(request.tenant_name).await
    }
}

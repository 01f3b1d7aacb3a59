//! Users and groups of users.

use std::collections::BTreeMap;

use conclave_auth::Permission;
use conclave_auth::{PASSWORD_LENGTHS, hash_password};
use conclave_model::{
    ActivateUser, Activation, CountOr, CreateUser, CreateUserGroup, GetData, GroupMembership, GroupName, TenantRoles,
    UpdateUser, UpdateUserGroup, User, UserGroup, Username, non_empty,
};
use conclave_store::{AccountSource, Resource, StoreError, TenantScope, UserChange, UserRow, check_only};

use crate::permissions::check_role;
use crate::{Error, Result, Session};

impl Session {
    /// Returns a user that can be administered, which a limited account cannot.
    pub(crate) async fn user_row(&self, name: &Username) -> Result<UserRow> {
        let user = self.store.user_find(name).await?.filter(|user| user.owner.is_none());
        Ok(user.ok_or_else(|| StoreError::not_found("User", name))?)
    }

    fn is_caller(&self, name: &str) -> bool {
        self.username().to_lowercase() == name.to_lowercase()
    }

    pub async fn user_get(&self, name: Username, options: GetData) -> Result<User> {
        if !self.is_caller(&name) {
            self.authorize(Permission::UserGet)?;
        } else if let Some(owner) = &self.principal.user.owner {
            return self.limited_account_get(&owner.username, options).await;
        }
        let resource = Resource::USERS.with_data(options._get_data);
        let name = self.user_row(&name).await?.username;
        Ok(self.store.resource_get(resource, &TenantScope::All, &name).await?)
    }

    /// Describes the caller's limited account: its owner, with the account's name and roles.
    async fn limited_account_get(&self, owner: &Username, options: GetData) -> Result<User> {
        let mut tenants = BTreeMap::new();
        for (tenant, roles) in &self.principal.user.tenants {
            let roles = TenantRoles {
                direct: roles.first().cloned(),
                roles: roles.clone(),
            };
            tenants.insert(tenant.to_string(), roles);
        }
        let (tenants, groups) = match options._get_data {
            true => (CountOr::Data(tenants), CountOr::Data(Vec::new())),
            false => (CountOr::Count(i64::from(!tenants.is_empty())), CountOr::Count(0)),
        };
        Ok(User {
            username: self.username().clone(),
            role: "default".to_owned(),
            tenants,
            groups,
            group_system_roles: BTreeMap::new(),
            ..self.read(owner).await?
        })
    }

    pub async fn user_get_self(&self, options: GetData) -> Result<User> {
        self.user_get(self.username().to_owned(), options).await
    }

    pub async fn user_create(&self, request: CreateUser) -> Result<User> {
        let role = check_role(request.role.as_deref().unwrap_or("default"), "system_role")?;
        self.store
            .user_create(
                &self.writable_cluster()?,
                &request.username,
                &validate_and_hash(request.password.expose()).await?,
                role,
            )
            .await?;
        self.read(&request.username).await
    }

    pub async fn user_update(&self, name: Username, request: UpdateUser) -> Result<User> {
        let account = if self.is_caller(&name) && request.role.is_none() {
            self.principal.own_account()?
        } else {
            let cluster = self.authorize_cluster(Permission::UserUpdate)?;
            cluster.account(self.user_row(&name).await?.id)
        };
        let user = self.user_row(&name).await?;
        match (request.password, request.role, request.show_getting_started) {
            (Some(_), ..) if user.source() == AccountSource::Oidc => {
                return Err(Error::illegal_action(format!(
                    "`{name}` logs in with single sign-on, and cannot have a password"
                )));
            }
            (Some(_), ..) if user.source() == AccountSource::Ldap => {
                return Err(Error::illegal_action(format!(
                    "the password of `{name}` is managed by the LDAP server: change it there"
                )));
            }
            // A console session is a token too, so this check is not left to the console.
            (Some(_), ..) if user.id == self.user_id() && !self.is_password_login => {
                return Err(Error::forbidden(
                    "changing your own password requires the current one: authenticate with it instead of a token, or \
                     choose \"Change password\" in the console's user menu",
                ));
            }
            (Some(password), None, None) => {
                let change = UserChange::Password(validate_and_hash(password.expose()).await?);
                self.store.user_update(&account, &change).await?;
            }
            (None, Some(role), None) => {
                check_role(&role, "system_role")?;
                reject_bootstrap_admin(&user, "have another role")?;
                let cluster = self.authorize_cluster(Permission::UserUpdate)?;
                self.store.user_role_set(&cluster, user.id, &role).await?;
            }
            (None, None, Some(show)) => {
                self.store
                    .user_update(&account, &UserChange::GettingStarted(show))
                    .await?
            }
            _ => {
                return Err(Error::bad_request(
                    "one of password, role and show_getting_started is expected",
                ));
            }
        }
        self.read(&user.username).await
    }

    pub async fn user_activate(&self, name: Username, request: ActivateUser) -> Result<User> {
        let user = self.user_row(&name).await?;
        let is_active = request.action == Activation::Activate;
        reject_bootstrap_admin(&user, "be deactivated")?;
        if !is_active && user.id == self.user_id() {
            return Err(Error::bad_request(
                "you can't deactivate yourself: ask another administrator",
            ));
        }
        if !self
            .store
            .user_activate(&self.writable_cluster()?, user.id, is_active)
            .await?
        {
            let status = if is_active { "active" } else { "inactive" };
            return Err(Error::conflict(format!("user `{}` is already {status}", user.username)));
        }
        self.read(&user.username).await
    }

    pub async fn user_unlock(&self, name: Username) -> Result<User> {
        let user = self.user_row(&name).await?;
        if !self.store.user_unlock(&self.writable_cluster()?, user.id).await? {
            return Err(Error::conflict(format!("user `{}` is already unlocked", user.username)));
        }
        self.read(&user.username).await
    }

    pub async fn user_delete(&self, name: Username) -> Result<User> {
        let row = self.user_row(&name).await?;
        reject_bootstrap_admin(&row, "be deleted")?;
        if row.id == self.user_id() {
            return Err(Error::bad_request("you can't delete yourself"));
        }
        let user = self.read(&row.username).await?;
        self.store.user_delete(&self.writable_cluster()?, row.id).await?;
        Ok(user)
    }

    pub async fn user_group_get(&self, name: GroupName, options: GetData) -> Result<UserGroup> {
        let name = self.store.user_group_name(&name).await?;
        let resource = Resource::USER_GROUPS.with_data(options._get_data);
        Ok(self.store.resource_get(resource, &TenantScope::All, &name).await?)
    }

    pub async fn user_group_create(&self, request: CreateUserGroup) -> Result<UserGroup> {
        let role = check_role(request.role.as_deref().unwrap_or("default"), "system_role")?;
        self.store
            .user_group_create(
                &self.writable_cluster()?,
                &request.group_name,
                role,
                non_empty(request.ldap_group_dn.as_deref()),
            )
            .await?;
        self.map_group(&request.group_name, request.oidc_group).await?;
        self.read(&request.group_name).await
    }

    pub async fn user_group_update(&self, name: GroupName, request: UpdateUserGroup) -> Result<UserGroup> {
        if request.role.is_none() && request.oidc_group.is_none() {
            return Err(Error::bad_request("role or oidc_group is expected"));
        }
        let role = request
            .role
            .as_deref()
            .map(|role| check_role(role, "system_role"))
            .transpose()?;
        let name = self.store.user_group_name(&name).await?;
        if let Some(role) = role {
            self.store
                .user_group_update(&self.writable_cluster()?, &name, role)
                .await?;
        }
        self.map_group(&name, request.oidc_group).await?;
        self.read(&name).await
    }

    /// Sets the provider's group of a user group, if the request names one. An empty name removes the mapping.
    async fn map_group(&self, name: &GroupName, oidc_group: Option<String>) -> Result<()> {
        let Some(oidc_group) = oidc_group else { return Ok(()) };
        let cluster = self.writable_cluster()?;
        Ok(self
            .store
            .user_group_map(&cluster, name, non_empty(Some(oidc_group.as_str())))
            .await?)
    }

    pub async fn user_group_delete(&self, name: GroupName) -> Result<UserGroup> {
        let name = self.store.user_group_name(&name).await?;
        let group = self.read(&name).await?;
        self.store.user_group_delete(&self.writable_cluster()?, &name).await?;
        Ok(group)
    }

    pub async fn user_group_add(&self, request: GroupMembership) -> Result<UserGroup> {
        self.store
            .user_group_add(&self.writable_cluster()?, &request.group_name, &request.username)
            .await?;
        self.user_group_get(request.group_name, GetData::default()).await
    }

    pub async fn user_group_remove(&self, request: GroupMembership) -> Result<UserGroup> {
        self.store
            .user_group_remove(&self.writable_cluster()?, &request.group_name, &request.username)
            .await?;
        self.user_group_get(request.group_name, GetData::default()).await
    }
}

/// Rejects an action on the bootstrap administrator, so that one user always has full permissions.
pub(crate) fn reject_bootstrap_admin(user: &UserRow, action: &str) -> Result<()> {
    if user.id == 0 {
        return Err(Error::bad_request(format!(
            "`{}`, the first administrator, can't {action}",
            user.username
        )));
    }
    Ok(())
}

async fn validate_and_hash(password: &str) -> Result<String> {
    if !PASSWORD_LENGTHS.contains(&password.chars().count()) {
        let (min, max) = PASSWORD_LENGTHS.into_inner();
        return Err(Error::bad_request(format!(
            "a password must have {min} to {max} characters"
        )));
    }
    check_only::stop().await;
    let password = password.to_owned();
    Ok(tokio::task::spawn_blocking(move || hash_password(&password)).await?)
}

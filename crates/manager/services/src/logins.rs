//! API tokens and LDAP, the ways to log in other than with a stored password.

use conclave_auth::Permission;
use conclave_auth::{ApiToken, LdapError, LdapSettings};
use conclave_model::{CreateToken, Ldap, LdapLink, TenantName, TenantRole, Token, TokenId, Username, non_empty};
use conclave_runtime::clock;
use conclave_store::{AccountSource, NewToken, StoreError, TokenLimit};
use conclave_types::Feature;

use crate::expiry::parse_expiry;
use crate::{Error, Result, Session};

impl Session {
    /// Returns whether the caller is limited to their own tokens.
    pub fn has_own_tokens_only(&self) -> bool {
        self.authorize(Permission::ManageOthersTokens).is_err()
    }

    pub async fn token_get(&self, id: TokenId) -> Result<Token> {
        let token: Token = self.read(&id).await?;
        if self.has_own_tokens_only() && token.username != *self.username() {
            return Err(StoreError::not_found("Token", id).into());
        }
        Ok(token)
    }

    /// Creates a token. Only this response contains its full value, because only a hash of the secret is stored.
    pub async fn token_create(&self, request: CreateToken) -> Result<Token> {
        let account = self.principal.own_account()?;
        let limit = match (request.tenant_name, request.role) {
            (Some(tenant), role) => Some(self.token_limit(tenant, role).await?),
            (None, Some(_)) => return Err(Error::bad_request("role: a token with a role also needs tenant_name")),
            (None, None) => None,
        };
        let expires_at = request
            .expiration_date
            .map(|text| parse_expiry(&text, clock::now()))
            .transpose();
        let token = ApiToken::random();
        let new = NewToken {
            id: token.id().into(),
            secret_hash: token.secret_hash(),
            description: request.description,
            expires_at: expires_at.map_err(|reason| Error::bad_request(format!("expiration_date: {reason}")))?,
        };
        let stored = match &limit {
            Some(limit) => self.store.limited_token_create(&account, limit, &new).await?,
            None => self.store.token_create(&account, &new).await?,
        };
        Ok(Token {
            value: token.value(),
            ..stored
        })
    }

    /// Returns the limit of a new token, if the caller has at least this role in the tenant.
    async fn token_limit(&self, tenant: TenantName, role: Option<TenantRole>) -> Result<TokenLimit> {
        if !self.cluster.supports(Feature::LimitedTokens) {
            return Err(Error::illegal_action(
                "a token cannot be limited until the upgrade is finalized; see `conclave status`",
            ));
        }
        let username = self.username();
        let Some(highest) = self.principal.user.highest_role(&tenant) else {
            return Err(Error::forbidden(format!(
                "user `{username}` has no role in the tenant {tenant}"
            )));
        };
        let role = role.unwrap_or_else(|| highest.clone());
        if role > highest {
            return Err(Error::forbidden(format!(
                "a token cannot have the role {role}, because user `{username}` has only the role {highest} in the \
                 tenant {tenant}"
            )));
        }
        if !self.store.tenant_exists(&tenant).await? {
            return Err(StoreError::not_found("Tenant", &tenant).into());
        }
        Ok(TokenLimit { tenant, role })
    }

    pub async fn token_delete(&self, id: TokenId) -> Result<()> {
        let account = self.principal.own_account()?;
        if self.has_own_tokens_only() {
            return Ok(self.store.token_delete(&account, &id).await?);
        }
        let cluster = self.authorize_cluster(Permission::ManageOthersTokens)?;
        Ok(self.store.token_revoke(&cluster, &id).await?)
    }

    pub async fn identity_providers(&self) -> Result<String> {
        let sources = [
            Some(AccountSource::Local),
            self.ldap.is_enabled().await?.then_some(AccountSource::Ldap),
            self.oidc.is_enabled().await?.then_some(AccountSource::Oidc),
        ];
        let names: Vec<&str> = sources.into_iter().flatten().map(AccountSource::name).collect();
        Ok(names.join(","))
    }

    pub async fn ldap_status(&self) -> Result<&'static str> {
        Ok(if self.ldap.is_enabled().await? {
            "enabled"
        } else {
            "disabled"
        })
    }

    pub async fn ldap_enable(&self, request: Ldap) -> Result<Ldap> {
        let text = |value: &Option<String>| non_empty(value.clone());
        let settings = LdapSettings {
            server: text(&request.ldap_server).unwrap_or_default(),
            ca_cert: text(&request.ldap_ca_cert),
            username: text(&request.ldap_username),
            password: request
                .ldap_password
                .clone()
                .filter(|password| !password.expose().is_empty()),
            domain: text(&request.ldap_domain),
            base_dn: text(&request.ldap_base_dn),
            dn_extra: text(&request.ldap_dn_extra),
            group_dn: text(&request.ldap_group_dn),
            bind_format: text(&request.ldap_bind_format),
            user_filter: text(&request.ldap_user_filter),
            group_member_filter: text(&request.ldap_group_member_filter),
            attribute_uid: text(&request.ldap_attribute_uid),
            attribute_group_membership: text(&request.ldap_attribute_group_membership),
            is_active_directory: request.ldap_is_active_directory.unwrap_or_default(),
            nested_levels: request.ldap_nested_levels.unwrap_or(1),
            token_hours: request.ldap_token_hours,
        };
        match self.ldap.enable(&self.writable_cluster()?, &settings).await {
            Ok(()) => Ok(request),
            Err(LdapError::Store(error)) => Err(error.into()),
            Err(LdapError::Secret(error)) => Err(error.into()),
            Err(other) => Err(Error::bad_request(format!("{other}; nothing has changed"))),
        }
    }

    pub async fn ldap_link_get(&self, name: Username) -> Result<LdapLink> {
        let user = self.user_row(&name).await?;
        match self.store.external_identity_get(user.id).await? {
            Some(identity) if user.source() == AccountSource::Ldap => Ok(LdapLink {
                username: user.username,
                subject: identity.subject,
            }),
            _ => Err(Error::not_found(format!(
                "user `{name}` is not linked to an LDAP entry"
            ))),
        }
    }

    /// Lets the entry that now has an account's name take over that account.
    pub async fn ldap_unlink(&self, name: Username) -> Result<LdapLink> {
        let link = self.ldap_link_get(name).await?;
        let user = self.store.user_id(&link.username).await?;
        self.store.ldap_account_unlink(&self.writable_cluster()?, user).await?;
        Ok(link)
    }

    pub async fn ldap_disable(&self) -> Result<()> {
        Ok(self.ldap.disable(&self.writable_cluster()?).await?)
    }
}

//! The settings of single sign-on, and the links between accounts and people at the provider.

use conclave_auth::OidcError;
use conclave_model::{CreateOidcLink, OidcLink, OidcSettings, Username};
use conclave_store::{AccountSource, UserRow};

use crate::users::reject_bootstrap_admin;
use crate::{Error, Result, Session};

impl From<OidcError> for Error {
    fn from(error: OidcError) -> Self {
        match error {
            OidcError::Store(error) => error.into(),
            OidcError::Secret(error) => error.into(),
            OidcError::NotConfigured => Self::not_found(error.to_string()),
            _ => Self::bad_request(format!("{error}; nothing has changed")),
        }
    }
}

impl Session {
    pub async fn oidc_get(&self) -> Result<OidcSettings> {
        Ok(self.oidc.settings().await?)
    }

    pub async fn oidc_enable(&self, request: OidcSettings) -> Result<OidcSettings> {
        self.oidc.enable(&self.writable_cluster()?, request).await?;
        self.oidc_get().await
    }

    pub async fn oidc_disable(&self) -> Result<()> {
        Ok(self.oidc.disable(&self.writable_cluster()?).await?)
    }

    async fn link_of(&self, user: &UserRow) -> Result<OidcLink> {
        let username = user.username.clone();
        let identity = self.store.external_identity_get(user.id).await?;
        let identity = identity.filter(|_| user.source() != AccountSource::Ldap);
        let identity =
            identity.ok_or_else(|| Error::not_found(format!("user `{username}` is not linked to a provider")))?;
        Ok(OidcLink {
            username,
            issuer: identity.issuer,
            subject: identity.subject,
        })
    }

    pub async fn oidc_link_get(&self, name: Username) -> Result<OidcLink> {
        self.link_of(&self.user_row(&name).await?).await
    }

    /// Lets a person log in to an existing account, which keeps what it owns.
    pub async fn oidc_link(&self, name: Username, request: CreateOidcLink) -> Result<OidcLink> {
        let user = self.user_row(&name).await?;
        reject_bootstrap_admin(&user, "log in through a provider")?;
        let identity = self.oidc.identity(request.subject).await?;
        // Repeating the request must not end the user's sessions.
        if self.store.external_identity_get(user.id).await?.as_ref() != Some(&identity) {
            let cluster = self.writable_cluster()?;
            self.store
                .external_identity_set(&cluster, user.id, Some(&identity))
                .await?;
        }
        self.link_of(&user).await
    }

    /// Turns a linked account into a local one that has no password yet.
    pub async fn oidc_unlink(&self, name: Username) -> Result<OidcLink> {
        let user = self.user_row(&name).await?;
        let link = self.link_of(&user).await?;
        self.store
            .external_identity_set(&self.writable_cluster()?, user.id, None)
            .await?;
        Ok(link)
    }
}

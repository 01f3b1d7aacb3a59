//! Decides whether a client gets the value of a secret, and hands that value out.

use conclave_auth::Principal;
use conclave_executor::Recipient;
use conclave_secrets::{SecretContent, SecretError};
use conclave_store::SecretRow;

use crate::{Result, Session};

impl Session {
    /// Like `can_access_hidden`. The operations of a deployment also have access to the secrets that they created.
    pub(crate) async fn may_use_hidden(&self, secret: &SecretRow) -> Result<bool> {
        match &self.principal.execution {
            _ if self.can_access_hidden(secret) => Ok(true),
            Some((execution, _)) => Ok(self.store.secret_is_of_deployment(secret, *execution).await?),
            None => Ok(false),
        }
    }

    /// Returns whether the caller may request the value of a secret that it can see.
    pub(crate) async fn may_read_value(&self, secret: &SecretRow) -> Result<bool> {
        if !self.principal.can_reach_with_code(secret) {
            return Ok(false);
        }
        Ok(!secret.is_hidden || self.may_use_hidden(secret).await?)
    }

    /// Returns the value of a secret that the caller may read. Every value that goes from a secret into a response
    /// passes through this function: for a single secret, an export, and `get_secret` in any evaluation.
    pub(crate) async fn reveal_secret(&self, secret: &SecretRow) -> Result<Option<SecretContent>, SecretError> {
        let content = self.secrets.content(secret).await?;
        self.revealed.add(secret);
        Ok(content)
    }
}

#[async_trait::async_trait]
impl Recipient for Session {
    fn principal(&self) -> &Principal {
        &self.principal
    }

    async fn reveal(&self, secret: &SecretRow) -> Result<Option<SecretContent>, SecretError> {
        self.reveal_secret(secret).await
    }
}

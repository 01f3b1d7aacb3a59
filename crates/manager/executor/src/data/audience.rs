//! The recipient of evaluated values, which decides which secrets they may contain.

use std::sync::Arc;

use conclave_auth::Principal;
use conclave_secrets::{SecretContent, SecretError};
use conclave_store::SecretRow;
use conclave_types::ExecutionId;

/// The client that gets the result of an evaluation.
#[async_trait::async_trait]
pub trait Recipient: Send + Sync {
    fn principal(&self) -> &Principal;

    /// Returns the value of a secret that the client may read.
    async fn reveal(&self, secret: &SecretRow) -> Result<Option<SecretContent>, SecretError>;
}

/// The recipient of evaluated values. A secret that it may not read is masked before any function receives it.
#[derive(Clone)]
pub enum Audience {
    /// The manager itself, which must not show the values to a user.
    Manager,
    /// The operations of an execution. The secrets that they receive join their deployment's mask.
    Execution(ExecutionId),
    /// The caller of a request.
    Caller(Arc<dyn Recipient>),
    /// The caller of a request for outputs or capabilities. Unlike with [`Self::Caller`], an execution also gets the
    /// real values of another tenant's global deployment.
    SectionReader(Arc<dyn Recipient>),
    /// Every user who can see the deployment. This audience reads no secret.
    AnyReader,
    /// Every user who can upload code to the tenant. This audience reads no hidden or private secret.
    AnyUploader,
}

impl Audience {
    pub(super) fn recipient(&self) -> Option<&dyn Recipient> {
        match self {
            Self::Caller(recipient) | Self::SectionReader(recipient) => Some(&**recipient),
            Self::Manager | Self::Execution(_) | Self::AnyReader | Self::AnyUploader => None,
        }
    }

    pub(super) fn execution(&self) -> Option<ExecutionId> {
        if let Self::Execution(id) = self {
            return Some(*id);
        }
        let (id, _) = self.recipient()?.principal().execution.as_ref()?;
        Some(*id)
    }

    pub(super) fn may_read(&self, secret: &SecretRow) -> bool {
        match self {
            Self::Manager | Self::Execution(_) => true,
            Self::Caller(recipient) | Self::SectionReader(recipient) => {
                let caller = recipient.principal();
                let has_access = !secret.is_hidden || caller.can_access_protected(secret);
                caller.is_entitled_execution() || has_access && caller.can_reach_with_code(secret)
            }
            Self::AnyReader => false,
            Self::AnyUploader => secret.owner_if_protected().is_none(),
        }
    }
}

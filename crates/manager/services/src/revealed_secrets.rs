//! Collects the secrets whose values a request shows to its client, for the audit log.

use std::collections::BTreeSet;
use std::sync::Arc;

use conclave_model::TenantName;
use conclave_store::SecretRow;
use parking_lot::Mutex;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RevealedKind {
    Secret,
    /// A secret whose value the caller has requested but may not read. The response has an empty value.
    WithheldSecret,
    /// The connection parameters of a secrets provider.
    Provider,
}

impl RevealedKind {
    #[must_use]
    pub fn action(self) -> &'static str {
        match self {
            Self::Secret | Self::WithheldSecret => "read secret value",
            Self::Provider => "read provider credentials",
        }
    }

    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::Secret | Self::WithheldSecret => "secrets",
            Self::Provider => "secrets_providers",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevealedSecret {
    pub kind: RevealedKind,
    /// The secret's own tenant, which differs from the request's for a global secret.
    pub tenant: TenantName,
    pub name: String,
}

/// The secrets of one request. Clones share the list.
#[derive(Clone, Default)]
pub struct RevealedSecrets(Arc<Mutex<BTreeSet<RevealedSecret>>>);

impl RevealedSecrets {
    pub(crate) fn add(&self, secret: &SecretRow) {
        self.insert(RevealedKind::Secret, &secret.tenant, &secret.key);
    }

    pub(crate) fn add_withheld(&self, secret: &SecretRow) {
        self.insert(RevealedKind::WithheldSecret, &secret.tenant, &secret.key);
    }

    pub(crate) fn add_provider(&self, tenant: &TenantName, name: &str) {
        self.insert(RevealedKind::Provider, tenant, name);
    }

    fn insert(&self, kind: RevealedKind, tenant: &TenantName, name: &str) {
        self.0.lock().insert(RevealedSecret {
            kind,
            tenant: tenant.clone(),
            name: name.to_owned(),
        });
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    #[must_use]
    pub fn take(&self) -> BTreeSet<RevealedSecret> {
        std::mem::take(&mut self.0.lock())
    }
}

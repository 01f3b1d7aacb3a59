//! Maps tenants to operating system accounts.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use conclave_runtime::account::{Account, AccountError};
use parking_lot::{Mutex, MutexGuard};

/// The tenant that cannot be deleted.
pub const DEFAULT_TENANT: &str = "default_tenant";

/// The accounts that tenants' processes run under.
#[derive(Debug)]
pub struct TenantAccounts {
    default: Account,
    /// The accounts that the operator has chosen. `None` means that all tenants share the default account.
    configured: Option<BTreeMap<String, String>>,
    cache: Mutex<HashMap<String, Account>>,
}

impl TenantAccounts {
    /// The pseudo-tenant for code that all tenants share, such as global plugins. It is not a valid tenant name.
    pub const SHARED_CODE: &str = "+shared";

    /// Runs all tenants under one account, as on a host that belongs to one deployment.
    pub fn single(account: Account) -> Self {
        Self {
            default: account,
            configured: None,
            cache: Mutex::default(),
        }
    }

    /// Runs `default_tenant` under `default`, and every other tenant under its `configured` account or a new one.
    pub fn separate(default: Account, configured: BTreeMap<String, String>) -> Self {
        Self {
            configured: Some(configured),
            ..Self::single(default)
        }
    }

    /// Returns whether this machine serves several tenants, as a manager does. An agent's host belongs to one.
    pub fn are_separate(&self) -> bool {
        self.configured.is_some()
    }

    pub(crate) fn default_account(&self) -> &Account {
        &self.default
    }

    /// Returns a tenant's account. The first call for a tenant may create it, and blocks; see [`Self::load`].
    ///
    /// # Errors
    /// Fails if the account does not exist and cannot be created.
    pub fn get(&self, tenant: &str) -> io::Result<Account> {
        if let Some(account) = self.lock().get(tenant) {
            return Ok(account.clone());
        }
        let found = match self.configured.as_ref().map(|configured| configured.get(tenant)) {
            Some(Some(name)) => Account::for_children(name),
            Some(None) if tenant != DEFAULT_TENANT => Account::for_tenant(&account_name(tenant)),
            _ => Ok(self.default.clone()),
        };
        let add_hint = |error| {
            io::Error::other(format!(
                "tenant {tenant} has no account (see `accounts.tenants`): {error}"
            ))
        };
        let account = found.map_err(add_hint)?;
        self.lock().insert(tenant.to_owned(), account.clone());
        Ok(account)
    }

    /// Like [`Self::get`], without blocking.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn load(self: &Arc<Self>, tenant: &str) -> io::Result<Account> {
        let cached = self.lock().get(tenant).cloned();
        if let Some(account) = cached {
            return Ok(account);
        }
        let accounts = Arc::clone(self);
        let tenant = tenant.to_owned();
        tokio::task::spawn_blocking(move || accounts.get(&tenant)).await?
    }

    /// Returns the account that was created for this tenant alone, if one exists. This function blocks.
    pub(super) fn find_dedicated(&self, tenant: &str) -> io::Result<Option<Account>> {
        let name = account_name(tenant);
        let mut configured = self.configured.iter().flat_map(BTreeMap::values);
        if configured.any(|account| *account == name) {
            return Ok(None);
        }
        match Account::for_children(&name) {
            Ok(account) => Ok(account.ids().is_some().then_some(account)),
            Err(AccountError::Unknown(_)) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Account>> {
        self.cache.lock()
    }
}

/// Returns the account name for a tenant. Names are limited to 32 lower-case characters, so a hash distinguishes
/// similar tenants.
fn account_name(tenant: &str) -> String {
    let readable: String = tenant.chars().filter(char::is_ascii_alphanumeric).take(12).collect();
    let hash = blake3::hash(tenant.as_bytes()).to_hex();
    format!("conclave-{}-{}", readable.to_ascii_lowercase(), &hash[..10])
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn similar_tenants_get_different_valid_names() {
        let long = "a".repeat(200);
        let names = ["Team.A", "team.a", "team-a", "shared", "+shared", &long, &long[1..]].map(account_name);
        assert_eq!(names.iter().collect::<HashSet<_>>().len(), names.len());
        let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        assert!(names.iter().all(|name| name.len() <= 32 && name.chars().all(is_valid)));
        assert!(names[0].starts_with("conclave-teama-"));
    }
}

//! Checks a user's permissions at the time that work starts on behalf of that user.

use conclave_auth::Principal;
use conclave_store::{Store, StoreError};

/// Returns the reason why a user may no longer use a permission in a tenant, if there is one.
pub(crate) async fn permission_denial(
    store: &Store,
    username: &str,
    tenant: &str,
    permission: &str,
) -> Result<Option<String>, StoreError> {
    let Some(user) = store.user_find(username).await?.filter(|user| user.active) else {
        return Ok(Some(format!("user `{username}` is not active")));
    };
    let principal = Principal { user, execution: None };
    Ok(principal
        .authorize(permission, Some(tenant))
        .err()
        .map(|error| error.to_string()))
}

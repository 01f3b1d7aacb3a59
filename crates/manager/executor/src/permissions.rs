//! Checks a user's permissions at the time that work starts on behalf of that user.

use conclave_auth::{Permission, Principal};
use conclave_model::DeploymentId;
use conclave_store::{Store, StoreError, TenantUser, WritableResource};

/// The reason for rejecting a request whose side effects reach a deployment that the user cannot see.
pub const AFFECTS_PRIVATE_DEPLOYMENT: &str =
    "this would also change another user's private deployment, so only that user or a manager of the tenant can do it";

/// Returns the proof that a user may use a permission on a deployment now.
///
/// # Errors
/// [`StoreError::Forbidden`] if the user is not active, lacks the permission or cannot see the deployment.
pub async fn authorize_on_behalf(
    store: &Store,
    owner: &TenantUser,
    permission: Permission,
    deployment: &DeploymentId,
) -> Result<WritableResource<DeploymentId>, StoreError> {
    let principal = Principal::of_user(store, &owner.user).await?;
    let checked = principal.authorize_change(store, permission, &owner.tenant, deployment);
    checked.await.map_err(|error| match error {
        StoreError::NotFound(_) => StoreError::Forbidden(format!("user `{}` cannot see the deployment", owner.user)),
        other => other,
    })
}

//! Sets a user's password with a node's own keys, for an operator who has lost it.

use anyhow::{Context, Result, ensure};
use conclave_auth::hash_password;
use conclave_config::NodeConfig;
use conclave_net::NodeIdentity;
use conclave_store::AccountSource;
use conclave_store::UserChange;

use crate::open_store;

/// Sets the password of a local user, revokes the user's sessions and tokens, and unlocks and activates the user.
///
/// # Errors
/// Fails if the user does not exist or logs in through LDAP or single sign-on, or if this node cannot write to the
/// database.
pub async fn reset_password(
    config: &NodeConfig,
    identity: &NodeIdentity,
    username: &str,
    password: &str,
) -> Result<()> {
    let store = open_store(config, identity)?;
    let user = store
        .user_find(&username.into())
        .await
        .context("failed to reach the database; is this node running?")?;
    if let conclave_store::DatabaseIdentity::Marked(row) = store.identity().await? {
        ensure!(
            row.cluster_id == identity.cluster_id,
            "the database belongs to another cluster"
        );
    }
    let user = user.filter(|user| user.owner.is_none());
    let user = user.with_context(|| format!("there is no user {username}"))?;
    ensure!(
        user.source() != AccountSource::Ldap,
        "{username} logs in with LDAP: change the password there"
    );
    ensure!(
        user.source() != AccountSource::Oidc,
        "{username} logs in with single sign-on and has no password: reset that of admin"
    );
    #[expect(clippy::disallowed_methods, reason = "only root on a node can open its database")]
    let operator = conclave_auth::operator_authority();
    store
        .user_update(
            &operator.account(user.id),
            &UserChange::Password(hash_password(password)),
        )
        .await?;
    store.user_unlock(&operator, user.id).await?;
    store.user_activate(&operator, user.id, true).await?;
    Ok(())
}

//! Sites: the locations of deployments.

use crate::connection::Transaction;
use crate::users::access::{check_visibility_not_wider, reserve_id, row_visible_condition, widen_visibility};
use crate::{Resource, Store, StoreError, Visibility, WritableResource, WritableTenant};
use conclave_model::{DeploymentId, SiteName, TenantName};

/// Latitude and longitude, in degrees.
pub type Location = (f64, f64);

/// A site to store.
#[derive(Debug, Clone)]
pub struct NewSite {
    pub tenant: WritableTenant,
    /// Site name, unique within the tenant.
    pub name: SiteName,
    /// Coordinates, if they were specified.
    pub location: Option<Location>,
    pub visibility: Visibility,
}

/// Changes to a site. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Default)]
pub struct SiteChange {
    /// New name. The site's deployments stay assigned to it.
    pub name: Option<String>,
    /// New coordinates. `Some(None)` clears them.
    pub location: Option<Option<Location>>,
    pub visibility: Option<Visibility>,
}

fn already_exists_error(name: &str, tenant: &TenantName) -> StoreError {
    StoreError::Conflict(format!("site with name={name} already exists on tenant `{tenant}`"))
}

impl Store {
    /// Stores a site.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the name is taken.
    pub async fn site_create(&self, new: &NewSite) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        reserve_id(
            &transaction,
            Resource::SITES,
            new.tenant.name(),
            &new.name,
            new.visibility,
        )
        .await?;
        let sql = "INSERT INTO sites (tenant_name, name, visibility, latitude, longitude, created_by)
            VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT DO NOTHING";
        let (latitude, longitude) = new.location.unzip();
        let visibility = new.visibility.as_str();
        let creator = new.tenant.user_id();
        let inserted = transaction
            .write(
                sql,
                &[
                    new.tenant.name(),
                    &new.name,
                    &visibility,
                    &latitude,
                    &longitude,
                    &creator,
                ],
            )
            .await?;
        if inserted == 0 {
            return Err(already_exists_error(&new.name, new.tenant.name()));
        }
        transaction.commit().await
    }

    /// Applies the fields of `change` that are set.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the new name is taken. A visibility change can fail like [`Store::visibility_set`].
    pub async fn site_update(
        &self,
        target: &WritableResource<SiteName>,
        change: &SiteChange,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        if let Some(visibility) = change.visibility {
            widen_visibility(&transaction, target, visibility).await?;
        }
        if let Some(location) = change.location {
            let (latitude, longitude) = location.unzip();
            let sql = "UPDATE sites SET latitude = $3, longitude = $4 WHERE tenant_name = $1 AND name = $2";
            transaction
                .write(sql, &[&target.tenant(), &target.id(), &latitude, &longitude])
                .await?;
        }
        if let Some(name) = change.name.as_deref().filter(|name| *name != target.key()) {
            rename(&transaction, target, name).await?;
        }
        transaction.commit().await
    }

    /// Deletes a site. Its deployments are left without a site.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the site does not exist.
    pub async fn site_delete(&self, target: &WritableResource<SiteName>) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        let sql = "DELETE FROM sites WHERE tenant_name = $1 AND name = $2";
        let deleted = client.write(sql, &[&target.tenant(), &target.id()]).await?;
        match deleted {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }

    /// Assigns a deployment to a site, or clears its site. The site must be visible to the user with row ID `user`.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the deployment or site does not exist; [`StoreError::Illegal`] if the deployment is
    /// more visible than the site.
    pub async fn deployment_site_set(
        &self,
        target: &WritableResource<DeploymentId>,
        site: Option<&SiteName>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        let find = "SELECT visibility FROM deployments WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let row = transaction.read_opt(find, &[&target.tenant(), &target.id()]).await?;
        let row = row.ok_or_else(|| target.not_found())?;
        let deployment = (target.tenant(), target.id(), Visibility::from_stored(row.get(0)));
        assign_site(&transaction, deployment, target.user_id(), site.map(SiteName::as_str)).await?;
        transaction.commit().await
    }
}

/// Renames a site.
async fn rename(
    transaction: &Transaction<'_>,
    target: &WritableResource<SiteName>,
    name: &str,
) -> Result<(), StoreError> {
    let find = "SELECT visibility FROM sites WHERE tenant_name = $1 AND name = $2 FOR UPDATE";
    let row = transaction.read_opt(find, &[&target.tenant(), &target.id()]).await?;
    let row = row.ok_or_else(|| target.not_found())?;
    reserve_id(
        transaction,
        Resource::SITES,
        target.tenant(),
        name,
        Visibility::from_stored(row.get(0)),
    )
    .await?;
    let sql = "UPDATE sites SET name = $3 WHERE tenant_name = $1 AND name = $2";
    let renamed = transaction.execute(sql, &[&target.tenant(), &target.id(), &name]).await;
    renamed.map(drop).map_err(|error| match StoreError::from_write(error) {
        StoreError::Conflict(_) => already_exists_error(name, target.tenant()),
        other => other,
    })
}

/// Implements [`Store::deployment_site_set`] within a transaction. The deployment is given as its tenant, ID and
/// visibility.
pub(crate) async fn assign_site(
    transaction: &Transaction<'_>,
    (tenant, id, visibility): (&TenantName, &DeploymentId, Visibility),
    user: i32,
    site: Option<&str>,
) -> Result<(), StoreError> {
    let mut site_tenant: Option<String> = None;
    if let Some(site) = site {
        let find = format!(
            "SELECT tenant_name, visibility FROM sites s
            WHERE name = $2 AND {} ORDER BY tenant_name <> $1 LIMIT 1 FOR SHARE",
            row_visible_condition("s", "$1", "(SELECT u.username FROM users u WHERE u.id = $3)")
        );
        let row = transaction.read_opt(&find, &[&tenant, &site, &user]).await?;
        let row = row.ok_or_else(|| StoreError::not_found(Resource::SITES.name(), site))?;
        check_visibility_not_wider(id, visibility, ("site", site), Visibility::from_stored(row.get(1)))?;
        site_tenant = Some(row.get(0));
    }
    let sql = "UPDATE deployments SET site_tenant = $3, site_name = $4 WHERE tenant_name = $1 AND id = $2";
    transaction
        .write(sql, &[&tenant, &id, &site_tenant, &site])
        .await
        .map(drop)
}

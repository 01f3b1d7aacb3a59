//! Sites: places where deployments are.

use crate::access::{claim, fit, seen_row, widen};
use crate::connection::Transaction;
use crate::{Own, Resource, Store, StoreError, Visibility};

/// Degrees: latitude, then longitude.
pub type Location = (f64, f64);

/// A site to store.
#[derive(Debug, Clone)]
pub struct NewSite {
    /// Its tenant.
    pub tenant: String,
    /// Its name, unique in the tenant.
    pub name: String,
    /// Where it is, if somebody has said so.
    pub location: Option<Location>,
    /// Who sees it.
    pub visibility: Visibility,
    /// The user's row.
    pub creator: i32,
}

/// What changes of a site; what is `None` stays.
#[derive(Debug, Clone, Default)]
pub struct SiteChange {
    /// Another name. Its deployments go along.
    pub name: Option<String>,
    /// Another place, or that nobody knows it any more.
    pub location: Option<Option<Location>>,
    /// Who sees it.
    pub visibility: Option<Visibility>,
}

fn exists(name: &str, tenant: &str) -> StoreError {
    StoreError::Conflict(format!("site with name={name} already exists on tenant `{tenant}`"))
}

impl Store {
    /// Stores a site.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the name is taken.
    pub async fn site_create(&self, new: &NewSite) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        claim(&transaction, Resource::SITES, &new.tenant, &new.name, new.visibility).await?;
        let sql = "INSERT INTO sites (tenant_name, name, visibility, latitude, longitude, created_by)
            VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT DO NOTHING";
        let (latitude, longitude) = new.location.unzip();
        let (visibility, creator) = (new.visibility.as_str(), new.creator);
        let made = transaction
            .execute(
                sql,
                &[&new.tenant, &new.name, &visibility, &latitude, &longitude, &creator],
            )
            .await;
        if made.map_err(StoreError::writing)? == 0 {
            return Err(exists(&new.name, &new.tenant));
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Changes what is given of a site.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] when the new name is taken; as [`Store::visibility_set`] when it is to be seen by others.
    pub async fn site_update(&self, own: &Own, change: &SiteChange) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        if let Some(visibility) = change.visibility {
            widen(&transaction, own, visibility).await?;
        }
        if let Some(location) = change.location {
            let (latitude, longitude) = location.unzip();
            let sql = "UPDATE sites SET latitude = $3, longitude = $4 WHERE tenant_name = $1 AND name = $2";
            let moved = transaction
                .execute(sql, &[&own.tenant(), &own.id(), &latitude, &longitude])
                .await;
            moved.map_err(StoreError::writing)?;
        }
        if let Some(name) = change.name.as_deref().filter(|name| *name != own.id()) {
            rename(&transaction, own, name).await?;
        }
        transaction.commit().await.map_err(StoreError::writing)
    }

    /// Deletes a site. Its deployments are nowhere from then on.
    ///
    /// # Errors
    /// [`StoreError::NotFound`].
    pub async fn site_delete(&self, own: &Own) -> Result<(), StoreError> {
        let client = self.client().await?;
        let sql = "DELETE FROM sites WHERE tenant_name = $1 AND name = $2";
        let deleted = client.execute(sql, &[&own.tenant(), &own.id()]).await;
        match deleted.map_err(StoreError::writing)? {
            0 => Err(own.unknown()),
            _ => Ok(()),
        }
    }

    /// Puts a deployment at a site that the user of this row sees, or nowhere.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] for either; [`StoreError::Illegal`] when some see the deployment who don't see the site.
    pub async fn deployment_site_set(&self, own: &Own, user: i32, site: Option<&str>) -> Result<(), StoreError> {
        let mut client = self.client().await?;
        let transaction = client.transaction().await.map_err(StoreError::reading)?;
        let find = "SELECT visibility FROM deployments WHERE tenant_name = $1 AND id = $2 FOR UPDATE";
        let row = transaction.query_opt(find, &[&own.tenant(), &own.id()]).await;
        let row = row.map_err(StoreError::reading)?.ok_or_else(|| own.unknown())?;
        let deployment = (own.tenant(), own.id(), Visibility::stored(row.get(0)));
        place(&transaction, deployment, user, site).await?;
        transaction.commit().await.map_err(StoreError::writing)
    }
}

/// Renames a site.
async fn rename(transaction: &Transaction<'_>, own: &Own, name: &str) -> Result<(), StoreError> {
    let find = "SELECT visibility FROM sites WHERE tenant_name = $1 AND name = $2 FOR UPDATE";
    let row = transaction.query_opt(find, &[&own.tenant(), &own.id()]).await;
    let row = row.map_err(StoreError::reading)?.ok_or_else(|| own.unknown())?;
    claim(
        transaction,
        Resource::SITES,
        own.tenant(),
        name,
        Visibility::stored(row.get(0)),
    )
    .await?;
    let sql = "UPDATE sites SET name = $3 WHERE tenant_name = $1 AND name = $2";
    let renamed = transaction.execute(sql, &[&own.tenant(), &own.id(), &name]).await;
    renamed.map(drop).map_err(|error| match StoreError::writing(error) {
        StoreError::Conflict(_) => exists(name, own.tenant()),
        other => other,
    })
}

/// Puts a deployment, of which it is told the tenant, the id and who sees it, at a site; see [`Store::deployment_site_set`].
pub(crate) async fn place(
    transaction: &Transaction<'_>,
    (tenant, id, visibility): (&str, &str, Visibility),
    user: i32,
    site: Option<&str>,
) -> Result<(), StoreError> {
    let mut site_tenant: Option<String> = None;
    if let Some(site) = site {
        let find = format!(
            "SELECT tenant_name, visibility FROM sites s WHERE name = $2 AND {} ORDER BY tenant_name <> $1 LIMIT 1 FOR SHARE",
            seen_row("s", "$1", "(SELECT u.username FROM users u WHERE u.id = $3)")
        );
        let row = transaction.query_opt(&find, &[&tenant, &site, &user]).await;
        let row = row.map_err(StoreError::reading)?;
        let row = row.ok_or_else(|| StoreError::unknown(Resource::SITES.name(), site))?;
        fit(id, visibility, ("site", site), Visibility::stored(row.get(1)))?;
        site_tenant = Some(row.get(0));
    }
    let sql = "UPDATE deployments SET site_tenant = $3, site_name = $4 WHERE tenant_name = $1 AND id = $2";
    let placed = transaction.execute(sql, &[&tenant, &id, &site_tenant, &site]).await;
    placed.map(drop).map_err(StoreError::writing)
}

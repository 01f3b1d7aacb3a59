//! Secrets providers: external services from which secret values are read.

use crate::users::access::{reserve_id, row_visible_condition, widen_visibility};
use crate::{Resource, Store, StoreError, TenantUser, Visibility, WritableResource, WritableTenant};
use conclave_model::{ProviderName, TenantName};

/// A provider to store.
#[derive(Debug, Clone)]
pub struct NewProvider {
    pub tenant: WritableTenant,
    /// Provider name, unique within the tenant.
    pub name: ProviderName,
    /// `local`, `vault` or `cloudify`.
    pub kind: String,
    /// Connection parameters, as encrypted JSON.
    pub connection: Option<Vec<u8>>,
    pub visibility: Visibility,
}

/// A stored provider.
#[derive(Debug, Clone)]
pub struct ProviderRow {
    /// Row ID.
    pub row: i64,
    /// The owning tenant. For a global provider, it may differ from the caller's tenant.
    pub tenant: TenantName,
    pub name: String,
    /// `local`, `vault` or `cloudify`.
    pub kind: String,
    /// Connection parameters, as encrypted JSON.
    pub connection: Option<Vec<u8>>,
    pub visibility: Visibility,
}

impl ProviderRow {
    /// Returns whether the provider holds the values of its secrets.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.kind != "local"
    }
}

pub(crate) fn provider_from_row(row: &tokio_postgres::Row) -> ProviderRow {
    from_row! { row => ProviderRow,
        name, connection, row: row.get("row_id"), tenant: row.get("tenant_name"), kind: row.get("type"),
        visibility: Visibility::from_stored(row.get("provider_visibility"))
    }
}

impl Store {
    /// Stores a provider.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the name is taken.
    pub async fn provider_create(&self, new: &NewProvider) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        let resource = Resource::SECRETS_PROVIDERS;
        reserve_id(&transaction, resource, new.tenant.name(), &new.name, new.visibility).await?;
        let sql = "INSERT INTO secrets_providers (tenant_name, name, type, connection, visibility, created_by)
            VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT DO NOTHING";
        let inserted = transaction
            .write(
                sql,
                &[
                    new.tenant.name(),
                    &new.name,
                    &new.kind,
                    &new.connection,
                    &new.visibility.as_str(),
                    &new.tenant.user_id(),
                ],
            )
            .await?;
        if inserted == 0 {
            let name = &new.name;
            let tenant = new.tenant.name();
            return Err(StoreError::Conflict(format!(
                "secrets provider with name={name} already exists on tenant `{tenant}`"
            )));
        }
        transaction.commit().await
    }

    /// Returns the provider with this name that is visible to a user in a tenant.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the provider does not exist or is not visible.
    pub async fn provider_get(&self, reader: &TenantUser, name: &ProviderName) -> Result<ProviderRow, StoreError> {
        let client = self.client().await?;
        let sql = format!(
            "SELECT s.row_id, s.tenant_name, s.name, s.type, s.connection, s.visibility AS provider_visibility
            FROM secrets_providers s WHERE s.name = $3 AND {} ORDER BY s.tenant_name <> $1 LIMIT 1",
            row_visible_condition("s", "$1", "$2")
        );
        let row = client.read_opt(&sql, &[&reader.tenant, &reader.user, &name]).await?;
        let row = row.ok_or_else(|| StoreError::not_found("SecretsProvider", name))?;
        Ok(provider_from_row(&row))
    }

    /// Returns the providers of one type, in all tenants.
    pub async fn providers_of_type(&self, kind: &str) -> Result<Vec<ProviderRow>, StoreError> {
        let sql = "SELECT row_id, tenant_name, name, type, connection, visibility AS provider_visibility
            FROM secrets_providers WHERE type = $1";
        let rows = self.client().await?.read(sql, &[&kind]).await?;
        Ok(rows.iter().map(provider_from_row).collect())
    }

    /// Returns the providers that have secrets, in all tenants.
    pub async fn providers_in_use(&self) -> Result<Vec<ProviderRow>, StoreError> {
        let sql = "SELECT row_id, tenant_name, name, type, connection, visibility AS provider_visibility
            FROM secrets_providers p, LATERAL (SELECT FROM secrets WHERE provider_row_id = p.row_id LIMIT 1) used";
        let rows = self.client().await?.read(sql, &[]).await?;
        Ok(rows.iter().map(provider_from_row).collect())
    }

    /// Updates the given fields of a provider.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the provider does not exist. A visibility change can fail like
    /// [`Store::visibility_set`].
    pub async fn provider_update(
        &self,
        target: &WritableResource<ProviderName>,
        kind: Option<&str>,
        connection: Option<&[u8]>,
        visibility: Option<Visibility>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        if let Some(visibility) = visibility {
            widen_visibility(&transaction, target, visibility).await?;
        }
        let sql = "UPDATE secrets_providers SET type = coalesce($3, type), connection = coalesce($4, connection),
                updated_at = now()
            WHERE tenant_name = $1 AND name = $2";
        let changed = transaction
            .write(sql, &[&target.tenant(), &target.id(), &kind, &connection])
            .await?;
        if changed == 0 {
            return Err(target.not_found());
        }
        transaction.commit().await
    }

    /// Deletes a provider that no secret uses.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the provider does not exist; [`StoreError::Conflict`] if secrets use it.
    pub async fn provider_delete(&self, target: &WritableResource<ProviderName>) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        let sql = "DELETE FROM secrets_providers WHERE tenant_name = $1 AND name = $2";
        let deleted = client.write(sql, &[&target.tenant(), &target.id()]).await?;
        match deleted {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }
}

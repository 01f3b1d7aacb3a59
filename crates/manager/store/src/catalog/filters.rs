//! Saved filters.

use conclave_model::FilterId;
use serde_json::Value;

use crate::users::access::{reserve_id, widen_visibility};
use crate::{FilterKey, Resource, Store, StoreError, Visibility, WritableResource, WritableTenant};

/// A filter to store.
#[derive(Debug, Clone)]
pub struct NewFilter {
    pub tenant: WritableTenant,
    /// Filter ID, unique per tenant and filtered resource type.
    pub id: FilterId,
    pub visibility: Visibility,
    /// Filter rules in API format.
    pub rules: Value,
}

impl Store {
    /// Stores a filter. `resource` selects blueprint filters or deployment filters.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the ID is taken.
    pub async fn filter_create(&self, resource: Resource, new: &NewFilter) -> Result<(), StoreError> {
        let mut client = self.writer(&new.tenant).await?;
        let transaction = client.transaction().await?;
        reserve_id(&transaction, resource, new.tenant.name(), &new.id, new.visibility).await?;
        let sql = format!(
            "INSERT INTO {} (tenant_name, id, visibility, rules, created_by) VALUES ($1, $2, $3, $4, $5)
            ON CONFLICT DO NOTHING",
            resource.table()
        );
        let visibility = new.visibility.as_str();
        let inserted = transaction
            .write(
                &sql,
                &[
                    new.tenant.name(),
                    &new.id,
                    &visibility,
                    &new.rules,
                    &new.tenant.user_id(),
                ],
            )
            .await?;
        if inserted == 0 {
            return Err(StoreError::Conflict(format!(
                "filter with id={} already exists on tenant `{}`",
                new.id,
                new.tenant.name()
            )));
        }
        transaction.commit().await
    }

    /// Updates a filter. New rules replace the existing rules of the same types; rules of other types are kept.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the filter no longer exists. A visibility change can fail like
    /// [`Store::visibility_set`].
    pub async fn filter_update(
        &self,
        target: &WritableResource<FilterKey>,
        rules: Option<&Value>,
        visibility: Option<Visibility>,
    ) -> Result<(), StoreError> {
        let mut client = self.writer(target).await?;
        let transaction = client.transaction().await?;
        if let Some(visibility) = visibility {
            widen_visibility(&transaction, target, visibility).await?;
        }
        let sql = format!(
            "UPDATE {} SET updated_at = now(),
                rules = coalesce((SELECT jsonb_agg(rule) FROM jsonb_array_elements(rules) rule
                    WHERE rule -> 'type' NOT IN (SELECT new -> 'type' FROM jsonb_array_elements($3) new)), '[]')
                        || coalesce($3, '[]')
                WHERE tenant_name = $1 AND id = $2",
            target.resource().table()
        );
        let changed = transaction
            .write(&sql, &[&target.tenant(), &target.key(), &rules])
            .await?;
        if changed == 0 {
            return Err(target.not_found());
        }
        transaction.commit().await
    }

    /// Deletes a filter.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the filter does not exist.
    pub async fn filter_delete(&self, target: &WritableResource<FilterKey>) -> Result<(), StoreError> {
        let client = self.writer(target).await?;
        let sql = format!(
            "DELETE FROM {} WHERE tenant_name = $1 AND id = $2",
            target.resource().table()
        );
        let deleted = client.write(&sql, &[&target.tenant(), &target.key()]).await?;
        match deleted {
            0 => Err(target.not_found()),
            _ => Ok(()),
        }
    }
}

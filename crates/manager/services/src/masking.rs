//! Masks the secrets in the runtime properties that responses contain
//! (docs/applications/secrets.md#secrets-in-runtime-properties).

use std::collections::HashMap;

use conclave_executor::PropertyMask;
use conclave_model::{Modification, NodeInstance, TenantName};
use serde_json::Value;

use crate::{Result, Session};

/// An object that contains runtime properties.
pub trait HasRuntimeProperties {
    /// Returns the object's tenant, and the part that contains the properties.
    fn properties(&mut self) -> (&TenantName, &mut Value);
}

impl HasRuntimeProperties for NodeInstance {
    fn properties(&mut self) -> (&TenantName, &mut Value) {
        (&self.owner.tenant_name, &mut self.runtime_properties)
    }
}

impl HasRuntimeProperties for Modification {
    fn properties(&mut self) -> (&TenantName, &mut Value) {
        (&self.owner.tenant_name, &mut self.node_instances)
    }
}

impl Session {
    pub(crate) async fn property_mask(&self, tenant: &TenantName) -> Result<PropertyMask> {
        Ok(PropertyMask::load(&self.store, &self.secrets, Some(&self.principal), tenant).await?)
    }

    /// Masks what the caller may not see in these objects.
    pub async fn mask_properties<T: HasRuntimeProperties>(&self, objects: &mut [T]) -> Result<()> {
        let properties = objects.iter_mut().map(T::properties);
        self.mask_all(properties.map(|(tenant, value)| (tenant.clone(), value)).collect())
            .await
    }

    /// Masks the node instances in events of the change stream.
    pub async fn mask_changed_instances(&self, changes: Vec<&mut Value>) -> Result<()> {
        let mut properties = Vec::new();
        for change in changes {
            let tenant = TenantName(change["tenant_name"].as_str().unwrap_or_default().to_owned());
            properties.extend(
                change
                    .pointer_mut("/object/runtime_properties")
                    .map(|value| (tenant, value)),
            );
        }
        self.mask_all(properties).await
    }

    async fn mask_all(&self, properties: Vec<(TenantName, &mut Value)>) -> Result<()> {
        let mut masks = HashMap::new();
        for (tenant, value) in properties {
            if !masks.contains_key(&tenant) {
                masks.insert(tenant.clone(), self.property_mask(&tenant).await?);
            }
            masks[&tenant].apply(value);
        }
        Ok(())
    }

    pub(crate) async fn masked<T: HasRuntimeProperties>(&self, mut object: T) -> Result<T> {
        self.mask_properties(std::slice::from_mut(&mut object)).await?;
        Ok(object)
    }
}

//! A short-lived cache of which resources a caller may see, for clients that download many files of one resource.
//!
//! Its key includes the database revision that the request's authentication has read. Every commit changes that, so a
//! revocation applies to the next request (docs/development/decisions/0060).

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::time::Duration;

use conclave_model::TenantName;
use conclave_store::{Resource, Store, StoreError, TenantScope};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;

/// A restored database repeats earlier revisions, so no entry may last as long as a restore takes.
const TTL: Duration = Duration::from_secs(1);
const MAX_ENTRIES: u64 = 1024;

/// The arguments of [`Store::visibility_by_id`] at one revision of the database.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct VisibilityQuery {
    pub(crate) revision: i64,
    pub(crate) resource: Resource,
    pub(crate) scope: TenantScope,
    pub(crate) tenant: Option<TenantName>,
    pub(crate) name: Option<String>,
}

impl Hash for VisibilityQuery {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.revision, &self.tenant, &self.name).hash(state);
    }
}

/// Recent results of visibility queries. Cheap to clone.
#[derive(Clone)]
pub struct VisibilityCache(Cache<VisibilityQuery, HashMap<String, bool>>);

impl Default for VisibilityCache {
    fn default() -> Self {
        let cache = Cache::builder().eviction_policy(EvictionPolicy::lru());
        Self(cache.max_capacity(MAX_ENTRIES).time_to_live(TTL).build())
    }
}

impl VisibilityCache {
    /// Returns whether each matching resource is visible, by name.
    pub(crate) async fn get(&self, store: &Store, query: VisibilityQuery) -> Result<HashMap<String, bool>, StoreError> {
        if let Some(known) = self.0.get(&query) {
            return Ok(known);
        }
        let (tenant, name) = (query.tenant.as_ref(), query.name.as_deref());
        let known = store
            .visibility_by_id(query.resource, &query.scope, tenant, name)
            .await?;
        // The result for a whole directory has no bound on its size.
        if name.is_some() {
            self.0.insert(query, known.clone());
        }
        Ok(known)
    }
}

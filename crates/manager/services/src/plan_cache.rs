//! Caches the parsed plans from which deployments are created. Each use asks the database whether the caller can see
//! the blueprint and whether it has changed.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use conclave_blueprint::Plan;
use conclave_model::{BlueprintId, TenantName};
use conclave_store::PlanRead;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;

use crate::blueprints::{invalid_blueprint, parse_plan};
use crate::{Error, Result, Session};

/// Maximum size of all cached plans together, measured as JSON.
const MAX_JSON_BYTES: u64 = 2 << 20;

pub(crate) struct CachedPlan {
    version: String,
    json_bytes: usize,
    pub(crate) plan: Plan,
    /// Whether planning a deployment has needed the keys of the secrets.
    pub(crate) uses_secrets: AtomicBool,
}

/// The most recently used plans. The key has the tenant that uses a blueprint; a global one may belong to another.
pub struct PlanCache(Cache<(TenantName, BlueprintId), Arc<CachedPlan>>);

impl Default for PlanCache {
    fn default() -> Self {
        let plans = Cache::builder()
            .eviction_policy(EvictionPolicy::lru())
            .weigher(|_, plan: &Arc<CachedPlan>| u32::try_from(plan.json_bytes).unwrap_or(u32::MAX))
            .max_capacity(MAX_JSON_BYTES);
        Self(plans.build())
    }
}

impl Session {
    /// Returns the current plan of a blueprint that the caller can see.
    pub(crate) async fn cached_plan(&self, id: &BlueprintId) -> Result<Arc<CachedPlan>> {
        let reader = self.reader()?;
        let key = (reader.tenant.clone(), id.clone());
        let cached = self.plans.0.get(&key);
        let known_version = cached.as_ref().map(|plan| plan.version.as_str());
        let read = self.store.blueprint_plan_if_changed(&reader, id, known_version).await?;
        match read {
            PlanRead::Invalid => Err(invalid_blueprint(id)),
            PlanRead::Unchanged => cached.ok_or_else(|| Error::internal("the database returned no plan")),
            PlanRead::Changed { version, json } => {
                let json_bytes = json.len();
                let plan = parse_plan(id, json).await?;
                let parsed = Arc::new(CachedPlan {
                    version,
                    json_bytes,
                    plan,
                    uses_secrets: AtomicBool::new(false),
                });
                self.plans.0.insert(key, Arc::clone(&parsed));
                // Moka evicts only after 64 writes, which with large plans would exceed the limit several times.
                self.plans.0.run_pending_tasks();
                Ok(parsed)
            }
        }
    }
}

//! Caches the parsed plans from which deployments are created. Each use asks the database whether the caller can see
//! the blueprint and whether it has changed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use conclave_blueprint::Plan;
use conclave_model::{BlueprintId, TenantName};
use conclave_store::PlanRead;
use parking_lot::Mutex;

use crate::blueprints::{invalid_blueprint, parse_plan};
use crate::{Error, Result, Session};

/// Maximum size of all cached plans together, measured as JSON.
const MAX_JSON_BYTES: usize = 2 << 20;

pub(crate) struct CachedPlan {
    /// The tenant that uses the blueprint. A global blueprint may belong to another one.
    tenant: TenantName,
    blueprint: BlueprintId,
    version: String,
    json_bytes: usize,
    pub(crate) plan: Plan,
    /// Whether planning a deployment has needed the keys of the secrets.
    pub(crate) uses_secrets: AtomicBool,
}

impl CachedPlan {
    fn is_for(&self, tenant: &TenantName, blueprint: &BlueprintId) -> bool {
        self.tenant == *tenant && self.blueprint == *blueprint
    }
}

/// The most recently parsed plans, oldest first.
#[derive(Default)]
pub struct PlanCache(Mutex<VecDeque<Arc<CachedPlan>>>);

impl PlanCache {
    fn get(&self, tenant: &TenantName, blueprint: &BlueprintId) -> Option<Arc<CachedPlan>> {
        self.0
            .lock()
            .iter()
            .find(|plan| plan.is_for(tenant, blueprint))
            .cloned()
    }

    fn insert(&self, new: &Arc<CachedPlan>) {
        let mut plans = self.0.lock();
        plans.retain(|plan| !plan.is_for(&new.tenant, &new.blueprint));
        if new.json_bytes > MAX_JSON_BYTES {
            return;
        }
        plans.push_back(Arc::clone(new));
        while plans.iter().map(|plan| plan.json_bytes).sum::<usize>() > MAX_JSON_BYTES {
            plans.pop_front();
        }
    }
}

impl Session {
    /// Returns the current plan of a blueprint that the caller can see.
    pub(crate) async fn cached_plan(&self, id: &BlueprintId) -> Result<Arc<CachedPlan>> {
        let reader = self.reader()?;
        let cached = self.plans.get(&reader.tenant, id);
        let known_version = cached.as_ref().map(|plan| plan.version.as_str());
        let read = self.store.blueprint_plan_if_changed(&reader, id, known_version).await?;
        match read {
            PlanRead::Invalid => Err(invalid_blueprint(id)),
            PlanRead::Unchanged => cached.ok_or_else(|| Error::internal("the database returned no plan")),
            PlanRead::Changed { version, json } => {
                let json_bytes = json.len();
                let plan = parse_plan(id, json).await?;
                let parsed = Arc::new(CachedPlan {
                    tenant: reader.tenant,
                    blueprint: id.clone(),
                    version,
                    json_bytes,
                    plan,
                    uses_secrets: AtomicBool::new(false),
                });
                self.plans.insert(&parsed);
                Ok(parsed)
            }
        }
    }
}

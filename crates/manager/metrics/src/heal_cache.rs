//! Caches the database's facts for the auto-heal decision, so that a round reads only the deployments that changed.

use std::collections::{BTreeMap, BTreeSet};

use conclave_policies::healing::HostState;
use conclave_store::{HostCache, InstanceFacts, Store, StoreError, StoredHealRecord};

#[derive(Default)]
pub(crate) struct HealFacts {
    pub(crate) records: Vec<StoredHealRecord>,
    /// The instances are sorted by deployment and host.
    pub(crate) instances: Vec<InstanceFacts>,
}

#[derive(Default)]
pub(crate) struct HealCache {
    deployments: HostCache<HealFacts>,
    /// The deployments of which the cache has all instances, and not only the hosts of agents.
    watched: BTreeSet<i64>,
    /// The deployments that the last refresh has read.
    fresh: BTreeSet<i64>,
}

impl HealCache {
    /// Returns the records, the instances of the `watched` deployments, and all other hosts with an agent.
    pub(crate) async fn refresh(&mut self, store: &Store, watched: &[i64]) -> Result<HealFacts, StoreError> {
        let watched: BTreeSet<i64> = watched.iter().copied().collect();
        let mut changes = self.deployments.changes_with_contacts(store).await?;
        let mut outdated = self.unsettled_deployments();
        outdated.extend(&changes.deployments);
        outdated.extend(watched.symmetric_difference(&self.watched));
        changes.deployments = outdated.iter().copied().collect();

        let mut facts: BTreeMap<i64, HealFacts> = BTreeMap::new();
        if !outdated.is_empty() {
            // The records come first, so that the instances reflect every heal that they show as ended.
            for record in store.heal_records(&changes.deployments).await? {
                facts.entry(record.key.deployment).or_default().records.push(record);
            }
            let complete: Vec<i64> = outdated.intersection(&watched).copied().collect();
            for instance in store.heal_instances(&complete, &changes.deployments).await? {
                facts.entry(instance.deployment).or_default().instances.push(instance);
            }
        }
        let unix_time = changes.unix_time;
        self.deployments.apply(changes, facts);
        self.watched = watched;
        self.fresh = outdated;
        Ok(self.facts_at(unix_time))
    }

    /// Returns whether the last refresh has read a deployment from the database.
    pub(crate) fn is_fresh(&self, deployment: i64) -> bool {
        self.fresh.contains(&deployment)
    }

    /// Returns the deployments that each round reads: those whose facts depend on running operations, and those for
    /// which a heal may start or uninstall a host.
    fn unsettled_deployments(&self) -> BTreeSet<i64> {
        use HostState::{Backoff, Healing, Silent, Waiting};
        let mut unsettled = BTreeSet::new();
        for facts in self.deployments.items() {
            let busy = facts.instances.iter().find(|instance| instance.is_busy);
            unsettled.extend(busy.map(|instance| instance.deployment));
            for stored in &facts.records {
                if matches!(stored.record.state, Silent | Waiting | Backoff | Healing) {
                    unsettled.insert(stored.key.deployment);
                }
            }
        }
        unsettled
    }

    fn facts_at(&self, unix_time: f64) -> HealFacts {
        let mut all = HealFacts::default();
        for facts in self.deployments.items() {
            all.records.extend_from_slice(&facts.records);
            all.instances.extend_from_slice(&facts.instances);
        }
        for instance in &mut all.instances {
            let elapsed = (unix_time - instance.read_at).max(0.0);
            instance.agent_age = instance.agent_age.map(|age| age + elapsed);
            instance.firing_age = instance.firing_age.map(|age| age + elapsed);
        }
        all
    }
}

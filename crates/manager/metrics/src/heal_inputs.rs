//! Combines the database's facts and this manager's points into the inputs of the auto-heal decision.

use std::collections::HashMap;
use std::sync::Arc;

use conclave_policies::healing::{Host, MetricStatus, Record, Watch};
use conclave_policies::{Firing, Point, Policy};
use conclave_store::{HealKey, HealRecordChange, InstanceFacts, PolicyDeployment, StoredHealRecord};

use crate::firing::MIN_FIRING_INTERVAL;
use crate::watch::{DeploymentWatch, PolicyFiring, Watches};

/// The policy and the instance behind a [`Watch`].
pub(crate) struct Subject {
    pub(crate) key: HealKey,
    pub(crate) deployment: Arc<PolicyDeployment>,
    pub(crate) previous: Record,
    policy: Arc<Policy>,
    instance: String,
    node: String,
    service: String,
}

impl Subject {
    pub(crate) fn firing(&self) -> PolicyFiring {
        let point = Point {
            node_id: self.instance.as_str().into(),
            service: self.service.as_str().into(),
            state: Some("triggering_state".into()),
            ..Point::default()
        };
        PolicyFiring {
            deployment: Arc::clone(&self.deployment),
            firing: Firing::new(&self.policy, &self.node, &self.key.host, &point),
        }
    }
}

#[derive(Default)]
pub(crate) struct HealInputs {
    pub(crate) hosts: Vec<Host>,
    /// The subject of each watch of each host.
    pub(crate) subjects: Vec<Vec<Subject>>,
    /// The records of hosts and policies that no longer exist.
    obsolete: HashMap<HealKey, StoredHealRecord>,
}

impl HealInputs {
    /// `instances` contains all instances of the deployments in `complete`, which is sorted.
    pub(crate) fn new(
        watches: &Watches,
        complete: &[i64],
        instances: &[InstanceFacts],
        records: Vec<StoredHealRecord>,
    ) -> Self {
        let mut inputs = Self {
            obsolete: records.into_iter().map(|stored| (stored.key.clone(), stored)).collect(),
            ..Self::default()
        };
        let watch_of = |row: i64| {
            watches
                .deployments
                .get(&row)
                .filter(|_| complete.binary_search(&row).is_ok())
        };
        for on_host in instances.chunk_by(|one, other| one.deployment == other.deployment && one.host == other.host) {
            inputs.add_host(watches, watch_of(on_host[0].deployment), on_host);
        }
        inputs
            .obsolete
            .retain(|key, _| watch_of(key.deployment).is_some() || watches.has_no_host_policy(key.deployment));
        inputs
    }

    fn add_host(&mut self, watches: &Watches, deployment: Option<&DeploymentWatch>, instances: &[InstanceFacts]) {
        let Some(facts) = instances.iter().find(|instance| instance.id == instance.host) else {
            return;
        };
        let contacts = instances
            .iter()
            .filter_map(|instance| deployment?.contacts.contact(&instance.id));
        let latest = contacts.max_by(|one, other| one.arrived_at.total_cmp(&other.arrived_at));
        let mut host = Host {
            tenant: facts.tenant.clone(),
            site: facts.site.clone(),
            deployment: facts.deployment,
            should_run: facts.is_started && !facts.is_stopped && !facts.is_foreign,
            is_installed: instances.iter().all(|instance| instance.is_started),
            is_busy: facts.is_busy,
            heartbeat: facts.heartbeat,
            agent_age: facts.agent_age,
            metric_age: latest.map(|contact| watches.now - contact.arrived_at),
            metric_interval: latest.and_then(|contact| contact.interval),
            tracked_for: deployment.map_or(0.0, |watch| watches.now - watch.loaded_at),
            connected_for: facts.needs_broker.then_some(watches.now - watches.last_gap),
            firing_age: facts.firing_age,
            watches: Vec::new(),
        };
        let mut subjects = Vec::new();
        if let Some(deployment) = deployment {
            let policies = 0..deployment.contacts.policies().len();
            let watched = policies.filter_map(|index| self.watch(watches.now, deployment, index, facts, instances));
            (host.watches, subjects) = watched.unzip();
        }
        self.hosts.push(host);
        self.subjects.push(subjects);
    }

    /// Returns the watch of a policy on a host, if the policy has a member there.
    fn watch(
        &mut self,
        now: f64,
        deployment: &DeploymentWatch,
        policy_index: usize,
        host: &InstanceFacts,
        instances: &[InstanceFacts],
    ) -> Option<(Watch, Subject)> {
        let policy = &deployment.contacts.policies()[policy_index];
        let should_run = |member: &InstanceFacts| !member.is_stopped && (member.is_started || !policy.needs_started);
        let next_due = |member: &InstanceFacts| deployment.contacts.next_due(policy_index, &member.id);
        let status = |member: &InstanceFacts| next_due(member).map_or(MetricStatus::Unseen, |due| due.status(now));
        let members = instances
            .iter()
            .filter(|instance| policy.nodes.contains(&instance.node));
        let member = members.max_by_key(|member| (should_run(member), status(member)))?;
        let key = HealKey {
            deployment: host.deployment,
            group_name: policy.group.clone(),
            policy: policy.name.clone(),
            host: host.id.clone(),
        };
        let mut watch = Watch {
            timeout: next_due(member).map(|due| due.timeout).or(policy.silence_timeout())?,
            interval: policy.interval.max(MIN_FIRING_INTERVAL),
            should_run: should_run(member) && !host.is_stopped && !host.is_foreign,
            is_forced: policy.triggers.first().is_some_and(|trigger| trigger.force),
            metric: status(member),
            ..Watch::default()
        };
        if let Some(stored) = self.obsolete.remove(&key) {
            watch.is_paused = stored.is_paused;
            watch.is_release_requested = stored.is_release_requested;
            // Another cluster may have completed the heal.
            watch.heal = stored.heal.filter(|_| !host.is_foreign);
            watch.record = stored.record;
        }
        let subject = Subject {
            key,
            deployment: Arc::clone(&deployment.deployment),
            previous: watch.record.clone(),
            policy: Arc::clone(policy),
            instance: member.id.clone(),
            node: member.node.clone(),
            service: next_due(member).map(|due| due.service.clone()).unwrap_or_default(),
        };
        watch.record.set_services(policy.services());
        Some((watch, subject))
    }

    pub(crate) fn watches(&self) -> impl Iterator<Item = (&Watch, &Subject)> {
        let watches = self.hosts.iter().flat_map(|host| &host.watches);
        watches.zip(self.subjects.iter().flatten())
    }

    /// Returns the differences from the stored records.
    pub(crate) fn changes(&self) -> Vec<HealRecordChange> {
        let deletion = |key: &HealKey| HealRecordChange {
            key: key.clone(),
            record: None,
            is_release_handled: false,
        };
        let mut changes: Vec<_> = self.obsolete.keys().map(deletion).collect();
        for (watch, subject) in self.watches() {
            if watch.record != subject.previous || watch.is_release_requested {
                changes.push(HealRecordChange {
                    key: subject.key.clone(),
                    record: Some(watch.record.clone()),
                    is_release_handled: watch.is_release_requested,
                });
            }
        }
        changes
    }
}

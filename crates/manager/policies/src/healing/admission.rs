//! Limits the number of concurrent heals.

use std::collections::{BTreeMap, BTreeSet};

use super::{Heal, Host, HostState};

const MAX_PER_TENANT: usize = 3;
/// A tenant without a running heal is exempt from this limit, so that other tenants cannot block it.
const MAX_PER_CLUSTER: usize = 10;
/// An older heal no longer counts, because it may never end.
const SLOT_TIMEOUT: f64 = 1800.0;

/// Returns the due heals that may start now.
pub(super) fn admit(now: f64, hosts: &mut [Host], mut due: Vec<Heal>) -> Vec<Heal> {
    let mut running: BTreeMap<String, usize> = BTreeMap::new();
    for host in hosts.iter() {
        let mut starts = host.watches.iter().filter_map(|watch| watch.record.healing_since);
        if starts.any(|start| now - start < SLOT_TIMEOUT) {
            *running.entry(host.tenant.clone()).or_default() += 1;
        }
    }
    let mut in_cluster: usize = running.values().sum();
    let mut deployments = BTreeSet::new();
    due.sort_by_key(|heal| hosts[heal.host].watches[heal.watch].record.attempts);
    let mut admitted = Vec::new();
    for heal in due {
        let host = &mut hosts[heal.host];
        let record = &mut host.watches[heal.watch].record;
        let in_tenant = running.entry(host.tenant.clone()).or_default();
        // Retries leave one slot for a host that has just died.
        let limit = MAX_PER_TENANT - usize::from(record.attempts > 0);
        let has_slot = *in_tenant == 0 || (*in_tenant < limit && in_cluster < MAX_PER_CLUSTER);
        if !has_slot {
            record.show(HostState::Waiting, "the limit on concurrent heals is reached");
        } else if deployments.insert(host.deployment) {
            *in_tenant += 1;
            in_cluster += 1;
            admitted.push(heal);
        }
    }
    admitted
}

//! Evaluates the policies of one deployment. Times are in seconds on any monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::rule::RuleState;
use crate::{Point, Policy};

/// Seconds after which a policy fires again if its condition persists. The database may have rejected the earlier
/// firing for a temporary reason.
const REFIRE_INTERVAL_SECS: f64 = 5.0;

/// The properties of a node instance that policies use.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Instance {
    /// The ID of the instance's node.
    pub node: String,
    /// The instance that hosts this one, or this instance itself if it has no host.
    pub host: String,
    /// Whether the instance is in the `started` state.
    pub is_started: bool,
}

/// One firing of a policy.
#[derive(Debug, Clone)]
pub struct Firing {
    pub policy: Arc<Policy>,
    /// The node instance that caused the firing.
    pub instance: String,
    /// The rate-limit key for the policy's interval, shared by all policies. It is the host, so that everything that
    /// fails with a host is healed once, or empty for the whole deployment.
    pub subject: String,
    /// The event that is passed to the triggers.
    pub event: Value,
}

impl Firing {
    /// Returns the firing that `point` causes. Its instance belongs to `node` and runs on `host`.
    #[must_use]
    pub fn new(policy: &Arc<Policy>, node: &str, host: &str, point: &Point<'_>) -> Self {
        let mut event = json!(point);
        event["node_name"] = json!(node);
        event["host"] = json!(host);
        event["failing_node"] = json!(point.node_id);
        event["diagnose"] = json!(policy.rule.diagnosis());
        let is_for_group = policy.operates_on_group && policy.silence_timeout().is_none();
        Self {
            policy: Arc::clone(policy),
            instance: point.node_id.to_string(),
            subject: if is_for_group { String::new() } else { host.to_owned() },
            event,
        }
    }
}

/// Evaluates the policies of one deployment and holds their state.
#[derive(Debug, Clone)]
pub struct Engine {
    instances: BTreeMap<String, Instance>,
    policies: Vec<PolicyState>,
}

#[derive(Debug, Clone)]
struct PolicyState {
    policy: Arc<Policy>,
    hosts: usize,
    /// The instances that the policy monitors. Only these have entries, so incoming points cannot grow the map.
    members: BTreeMap<String, MemberState>,
    group_state: RuleState,
}

#[derive(Debug, Clone, Default)]
struct MemberState {
    rule_state: RuleState,
    fired_at: Option<f64>,
}

impl MemberState {
    fn fire(&mut self, now: f64, policy: &Arc<Policy>, instance: &Instance, point: &Point<'_>) -> Option<Firing> {
        if self.fired_at.is_some_and(|at| now - at < REFIRE_INTERVAL_SECS) {
            return None;
        }
        self.fired_at = Some(now);
        Some(Firing::new(policy, &instance.node, &instance.host, point))
    }
}

impl Engine {
    /// Creates an engine that has no instances yet.
    #[must_use]
    pub fn new(policies: Vec<Policy>) -> Self {
        let state = |policy| PolicyState {
            policy: Arc::new(policy),
            hosts: 0,
            members: BTreeMap::new(),
            group_state: RuleState::default(),
        };
        Self {
            instances: BTreeMap::new(),
            policies: policies.into_iter().map(state).collect(),
        }
    }

    /// Discards the instances and all windows.
    pub fn reset(&mut self) {
        self.set_instances(BTreeMap::new());
        for state in &mut self.policies {
            state.group_state = RuleState::default();
        }
    }

    /// Replaces the deployment's instances.
    pub fn set_instances(&mut self, instances: BTreeMap<String, Instance>) {
        for state in &mut self.policies {
            let policy = &state.policy;
            let mut previous = std::mem::take(&mut state.members);
            let mut hosts = BTreeSet::new();
            for (id, instance) in instances
                .iter()
                .filter(|(_, instance)| policy.nodes.contains(&instance.node))
            {
                hosts.insert(&instance.host);
                if instance.is_started || !policy.needs_started {
                    let member = previous.remove(id).unwrap_or_default();
                    state.members.insert(id.clone(), member);
                }
            }
            state.hosts = hosts.len();
        }
        self.instances = instances;
    }

    /// Processes a point and returns the resulting firings.
    pub fn process_point(&mut self, now: f64, point: &Point<'_>) -> Vec<Firing> {
        let Some(instance) = self.instances.get(&*point.node_id) else {
            return Vec::new();
        };
        let mut firings = Vec::new();
        for PolicyState {
            policy,
            hosts,
            members,
            group_state,
        } in &mut self.policies
        {
            let Some(member) = members.get_mut(&*point.node_id) else {
                continue;
            };
            let rule_state = if policy.operates_on_group {
                group_state
            } else {
                &mut member.rule_state
            };
            if let Some(point) = policy
                .rule
                .process_point(rule_state, now, point, (&instance.host, *hosts))
            {
                firings.extend(member.fire(now, policy, instance, &point));
            }
        }
        firings
    }
}

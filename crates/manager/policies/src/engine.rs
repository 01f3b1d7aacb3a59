//! Evaluates the policies of one deployment. Times are in seconds on any monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::rule::{PolicyRule, RuleState};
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
    /// Whether the host has an agent. If so, the instance is expected to report metrics, even if it never has.
    pub has_agent: bool,
}

/// One firing of a policy.
#[derive(Debug, Clone)]
pub struct Firing {
    pub policy: Arc<Policy>,
    /// The node instance that caused the firing.
    pub instance: String,
    /// The host of that instance.
    pub host: String,
    /// The rate-limit key for the policy's interval, shared by all policies. It is the host, so that everything that
    /// fails with a host is healed once, or empty for the whole deployment.
    pub subject: String,
    /// The event that is passed to the triggers.
    pub event: Value,
    /// The timeout in seconds that expired, if the policy fired because no points arrived.
    pub silence: Option<f64>,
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
    /// The time since which the instance is expected to report.
    expected_since: Option<f64>,
    /// For each pattern that a point has matched: the time of the last point, the seconds within which the next one is
    /// due, and the service name.
    last_seen: BTreeMap<usize, (f64, f64, String)>,
    fired_at: Option<f64>,
}

impl MemberState {
    fn fire(
        &mut self,
        now: f64,
        policy: &Arc<Policy>,
        instance: &Instance,
        point: &Point<'_>,
        silence: Option<f64>,
    ) -> Option<Firing> {
        if self.fired_at.is_some_and(|at| now - at < REFIRE_INTERVAL_SECS) {
            return None;
        }
        self.fired_at = Some(now);
        let mut event = json!(point);
        event["node_name"] = json!(instance.node);
        event["host"] = json!(instance.host);
        event["failing_node"] = json!(point.node_id);
        event["diagnose"] = json!(policy.rule.diagnosis());
        let subject = if policy.operates_on_group && silence.is_none() {
            String::new()
        } else {
            instance.host.clone()
        };
        Some(Firing {
            policy: Arc::clone(policy),
            instance: point.node_id.to_string(),
            host: instance.host.clone(),
            subject,
            event,
            silence,
        })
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

    /// Replaces the deployment's instances. An instance that is new or has restarted gets a full timeout for its first
    /// report.
    pub fn set_instances(&mut self, now: f64, instances: BTreeMap<String, Instance>) {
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
                    let mut member = previous.remove(id).unwrap_or_default();
                    member.expected_since =
                        (instance.is_started && instance.has_agent).then(|| member.expected_since.unwrap_or(now));
                    state.members.insert(id.clone(), member);
                }
            }
            state.hosts = hosts.len();
        }
        self.instances = instances;
    }

    /// Processes a point and returns the resulting firings. A stale point counts as a sign of life, but its value is
    /// ignored.
    pub fn process_point(&mut self, now: f64, point: &Point<'_>, is_stale: bool) -> Vec<Firing> {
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
            if let PolicyRule::Silence(patterns, timeout) = &policy.rule {
                for (index, _) in patterns
                    .iter()
                    .enumerate()
                    .filter(|(_, pattern)| pattern.is_match(&point.service))
                {
                    member.last_seen.insert(
                        index,
                        (now, point.ttl.unwrap_or(*timeout).max(1.0), point.service.to_string()),
                    );
                }
            }
            let rule_state = if policy.operates_on_group {
                group_state
            } else {
                &mut member.rule_state
            };
            if !is_stale
                && let Some(point) = policy
                    .rule
                    .process_point(rule_state, now, point, (&instance.host, *hosts))
            {
                firings.extend(member.fire(now, policy, instance, &point, None));
            }
        }
        firings
    }

    /// Returns firings for the instances whose points are overdue.
    pub fn tick(&mut self, now: f64) -> Vec<Firing> {
        let mut firings = Vec::new();
        for PolicyState { policy, members, .. } in &mut self.policies {
            let PolicyRule::Silence(_, timeout) = policy.rule else {
                continue;
            };
            for (id, member) in members {
                let never_reported = member
                    .expected_since
                    .filter(|_| member.last_seen.is_empty())
                    .map(|since| (since, timeout, String::new()));
                let overdue = member
                    .last_seen
                    .values()
                    .chain(&never_reported)
                    .find(|(at, within, _)| now - at >= *within)
                    .cloned();
                if let Some(((_, within, service), instance)) = overdue.zip(self.instances.get(id)) {
                    let point = Point {
                        node_id: id.into(),
                        service: service.into(),
                        state: Some("triggering_state".into()),
                        ..Point::default()
                    };
                    firings.extend(member.fire(now, policy, instance, &point, Some(within)));
                }
            }
        }
        firings
    }
}

//! The policies of one deployment at work. Times are seconds of any clock that never goes back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::rule::{Memory, Rule};
use crate::{Point, Policy};

/// What goes on being so is said again after so many seconds: the record may have had reasons to wait.
const REPEAT: f64 = 5.0;

/// A node instance, as far as policies care.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Instance {
    /// Its node.
    pub node: String,
    /// The instance that it runs on; itself when there is none.
    pub host: String,
    /// Whether that is its state.
    pub is_started: bool,
    /// Whether its host has one: it is expected to report then, also if it never has.
    pub has_agent: bool,
}

/// That a policy fires.
#[derive(Debug, Clone)]
pub struct Firing {
    /// Which.
    pub policy: Arc<Policy>,
    /// For which instance.
    pub instance: String,
    /// And its host.
    pub host: String,
    /// What its interval is counted for, over all policies: the host, so that all that fails with it is healed once, or the whole deployment.
    pub subject: String,
    /// What triggers see.
    pub event: Value,
    /// For how many seconds nothing was heard, when that is why.
    pub silence: Option<f64>,
}

/// See the module.
#[derive(Debug, Clone)]
pub struct Engine {
    instances: BTreeMap<String, Instance>,
    watches: Vec<Watch>,
}

#[derive(Debug, Clone)]
struct Watch {
    policy: Arc<Policy>,
    hosts: usize,
    /// The instances that it looks at, and no others: what is sent cannot make it grow.
    members: BTreeMap<String, Member>,
    of_group: Memory,
}

#[derive(Debug, Clone, Default)]
struct Member {
    memory: Memory,
    /// Since when it is expected to report.
    expected: Option<f64>,
    /// For each pattern that it was heard of: when, within how many seconds the next is due, and by which service.
    heard: BTreeMap<usize, (f64, f64, String)>,
    fired: Option<f64>,
}

impl Member {
    fn fire(
        &mut self,
        now: f64,
        policy: &Arc<Policy>,
        instance: &Instance,
        point: &Point<'_>,
        silence: Option<f64>,
    ) -> Option<Firing> {
        if self.fired.is_some_and(|at| now - at < REPEAT) {
            return None;
        }
        self.fired = Some(now);
        let mut event = json!(point);
        event["node_name"] = json!(instance.node);
        event["host"] = json!(instance.host);
        event["failing_node"] = json!(point.node_id);
        event["diagnose"] = json!(policy.rule.diagnose());
        let subject = if policy.is_on_group && silence.is_none() {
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
    /// One that knows of no instance yet.
    #[must_use]
    pub fn new(policies: Vec<Policy>) -> Self {
        let watch = |policy| Watch {
            policy: Arc::new(policy),
            hosts: 0,
            members: BTreeMap::new(),
            of_group: Memory::default(),
        };
        Self {
            instances: BTreeMap::new(),
            watches: policies.into_iter().map(watch).collect(),
        }
    }

    /// The deployment has these instances now. One that is new here, or has started again, has a whole timeout to be heard in.
    pub fn set_instances(&mut self, now: f64, instances: BTreeMap<String, Instance>) {
        for watch in &mut self.watches {
            let (policy, mut before) = (&watch.policy, std::mem::take(&mut watch.members));
            let mut hosts = BTreeSet::new();
            for (id, instance) in instances
                .iter()
                .filter(|(_, instance)| policy.nodes.contains(&instance.node))
            {
                hosts.insert(&instance.host);
                if instance.is_started || !policy.needs_started {
                    let mut member = before.remove(id).unwrap_or_default();
                    member.expected =
                        (instance.is_started && instance.has_agent).then(|| member.expected.unwrap_or(now));
                    watch.members.insert(id.clone(), member);
                }
            }
            watch.hosts = hosts.len();
        }
        self.instances = instances;
    }

    /// Takes a point. One that `is_stale` is a sign of life, and its value is passed over.
    pub fn take(&mut self, now: f64, point: &Point<'_>, is_stale: bool) -> Vec<Firing> {
        let Some(instance) = self.instances.get(&*point.node_id) else {
            return Vec::new();
        };
        let mut firings = Vec::new();
        for Watch {
            policy,
            hosts,
            members,
            of_group,
        } in &mut self.watches
        {
            let Some(member) = members.get_mut(&*point.node_id) else {
                continue;
            };
            if let Rule::Silence(patterns, timeout) = &policy.rule {
                for (place, _) in patterns
                    .iter()
                    .enumerate()
                    .filter(|(_, pattern)| pattern.is_match(&point.service))
                {
                    member.heard.insert(
                        place,
                        (now, point.ttl.unwrap_or(*timeout).max(1.0), point.service.to_string()),
                    );
                }
            }
            let memory = if policy.is_on_group {
                of_group
            } else {
                &mut member.memory
            };
            if !is_stale && let Some(point) = policy.rule.take(memory, now, point, (&instance.host, *hosts)) {
                firings.extend(member.fire(now, policy, instance, &point, None));
            }
        }
        firings
    }

    /// Looks for silence.
    pub fn tick(&mut self, now: f64) -> Vec<Firing> {
        let mut firings = Vec::new();
        for Watch { policy, members, .. } in &mut self.watches {
            let Rule::Silence(_, timeout) = policy.rule else {
                continue;
            };
            for (id, member) in members {
                let never = member
                    .expected
                    .filter(|_| member.heard.is_empty())
                    .map(|since| (since, timeout, String::new()));
                let overdue = member
                    .heard
                    .values()
                    .chain(&never)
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

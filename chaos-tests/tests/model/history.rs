//! What the users of one run have requested, and the executions that they have seen.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::Execution;
use crate::consent::Consent;
use crate::scenario::{Change, Deployment};

#[derive(Default)]
pub struct History {
    /// The latest known state of every execution, also of deleted deployments.
    pub executions: BTreeMap<String, Execution>,
    /// Every error that an execution has had, also before a resume.
    pub errors: BTreeMap<String, BTreeSet<String>>,
    /// The consent of each request, by the ID of its execution.
    pub consents: BTreeMap<String, Consent>,
    /// The deployment, the workflow and the consent of each schedule.
    pub schedules: Vec<(Deployment, &'static str, Consent)>,
    /// The change of each update, by the ID of its execution.
    pub changes: BTreeMap<String, Change>,
    /// The updates that users have killed, until the last steps resume them.
    pub killed_updates: BTreeSet<String>,
    /// The keys of the labels that users have added.
    pub labels: BTreeMap<Deployment, Vec<String>>,
}

impl History {
    /// Stores an execution, and returns whether its status is new.
    pub fn observe(&mut self, execution: &Execution) -> bool {
        let errors = self.errors.entry(execution.id.clone()).or_default();
        errors.extend(execution.error.clone());
        let earlier = self.executions.insert(execution.id.clone(), execution.clone());
        earlier.is_none_or(|earlier| (&earlier.status, earlier.ended_at) != (&execution.status, execution.ended_at))
    }

    /// Returns the consent of the request that has started an execution, or else those of the schedules that may have.
    pub fn consents_of(&self, execution: &Execution) -> Vec<&Consent> {
        if let Some(consent) = self.consents.get(&execution.id) {
            return vec![consent];
        }
        let mut consents = Vec::new();
        for (deployment, workflow, consent) in &self.schedules {
            if deployment.id() == execution.deployment() && *workflow == execution.workflow_id {
                consents.push(consent);
            }
        }
        consents
    }

    /// Returns the updates that may have left their deployment between two versions.
    pub fn interrupted_updates(&self) -> impl Iterator<Item = &Execution> {
        let killed = self.killed_updates.iter().filter_map(|id| self.executions.get(id));
        killed.filter(|execution| execution.status == "cancelled")
    }

    pub fn has_reported(&self, execution: &str, instance: &str) -> bool {
        let mut errors = self.errors.get(execution).into_iter().flatten();
        errors.any(|error| error.contains(instance))
    }
}

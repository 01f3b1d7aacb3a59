//! The resources that really exist. Only the stand-in operations change them, and each call is judged as it happens.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::Deserialize;

use crate::scenario::{NodeKind, Operation, SHARED_SERVICE};
use crate::violation::{Checked, Invariant};

/// One call of a stand-in operation.
#[derive(Debug, Clone, Deserialize)]
pub struct Call {
    pub tenant: String,
    pub execution: String,
    pub deployment: String,
    pub node: String,
    pub kind: NodeKind,
    pub instance: String,
    pub operation: Operation,
    /// The container in `create`, and the target in an operation of a relationship.
    pub peer: Option<Peer>,
    pub value: String,
}

#[derive(Debug, Clone, Deserialize)]
pub struct Peer {
    pub instance: String,
    pub kind: NodeKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Injected {
    Nothing,
    Failure,
    FailureAfterEffect,
}

/// How far the manager can know that a resource exists. It may repeat a `create` whose success it has not seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Creation {
    ReportedAsFailed,
    /// A cancellation may have discarded the result.
    ReportedAsSucceeded,
    /// The manager has called the next operation of the install.
    Acknowledged,
}

#[derive(Debug, Clone)]
pub struct Resource {
    pub deployment: String,
    pub node: String,
    pub kind: NodeKind,
    pub container: Option<String>,
    pub value: String,
    pub is_running: bool,
    pub is_broken: bool,
    pub created_by: String,
    pub created_at: Timestamp,
    /// The latest execution that has failed to delete the resource.
    pub failed_delete: Option<String>,
    creation: Creation,
}

#[derive(Debug, Clone)]
pub struct Deletion {
    pub instance: String,
    pub resource: Resource,
    pub execution: String,
    pub at: Timestamp,
}

#[derive(Debug, Clone, Default)]
pub struct Ledger {
    /// The resources by the ID of their instance.
    pub resources: BTreeMap<String, Resource>,
    /// Every attempt to delete an existing resource.
    pub deletions: Vec<Deletion>,
    /// The number of calls other than status checks.
    pub changes: usize,
    pub has_cancellations: bool,
    /// The established connections as pairs of source and target, with the kind of the target.
    links: BTreeMap<(String, String), NodeKind>,
}

impl Ledger {
    /// Applies a call, and returns whether the operation succeeds.
    pub fn apply(&mut self, call: &Call, injected: Injected, now: Timestamp) -> Checked<bool> {
        if call.operation != Operation::CheckStatus {
            self.changes += 1;
        }
        let is_possible = match call.operation {
            Operation::Create => self.create(call, injected, now).map(|()| true)?,
            Operation::Delete => self.delete(call, injected, now).map(|()| true)?,
            Operation::Establish => self.establish(call, injected).map(|()| true)?,
            Operation::Unlink => {
                // Workflows may ignore a failed `unlink`, so the attempt is all that a consumer can expect.
                self.links.remove(&link_of(call));
                true
            }
            _ => self.operate(call, injected),
        };
        Ok(is_possible && injected == Injected::Nothing)
    }

    pub fn break_resources(&mut self, node: &str) {
        for resource in self.resources.values_mut().filter(|resource| resource.node == node) {
            resource.is_broken = true;
        }
    }

    /// Returns the instance of the host on which a resource is, if that host exists.
    pub fn host_of(&self, resource: &Resource) -> Option<&str> {
        let (instance, container) = self.resources.get_key_value(resource.container.as_ref()?)?;
        match container.kind {
            NodeKind::Host => Some(instance),
            _ => self.host_of(container),
        }
    }

    /// Removes a resource as a user does by hand after the manager has reported that it left one behind.
    pub fn clean_up(&mut self, instance: &str) {
        self.resources.remove(instance);
        self.links.retain(|(source, _), _| source != instance);
    }

    fn create(&mut self, call: &Call, injected: Injected, now: Timestamp) -> Checked {
        let instance = &call.instance;
        if let Some(existing) = self.resources.get(instance) {
            let may_repeat = match existing.creation {
                Creation::ReportedAsFailed => true,
                Creation::ReportedAsSucceeded => self.has_cancellations,
                Creation::Acknowledged => false,
            };
            if !may_repeat || existing.failed_delete.is_some() {
                return Invariant::CreatedTwice.violated(format!("{instance} is created although it exists"));
            }
        }
        let container = call.peer.as_ref().map(|peer| peer.instance.clone());
        if let Some(container) = container.as_ref().filter(|id| !self.resources.contains_key(*id)) {
            let detail = format!("{instance} is created in {container}, which does not exist");
            return Invariant::MissingDependency.violated(detail);
        }
        let creation = match injected {
            Injected::Nothing => Creation::ReportedAsSucceeded,
            Injected::FailureAfterEffect => Creation::ReportedAsFailed,
            Injected::Failure => return Ok(()),
        };
        let resource = Resource {
            deployment: call.deployment.clone(),
            node: call.node.clone(),
            kind: call.kind,
            container,
            value: call.value.clone(),
            is_running: false,
            is_broken: false,
            created_by: call.execution.clone(),
            created_at: now,
            failed_delete: None,
            creation,
        };
        self.resources.insert(instance.clone(), resource);
        Ok(())
    }

    fn delete(&mut self, call: &Call, injected: Injected, now: Timestamp) -> Checked {
        let instance = &call.instance;
        let Some(resource) = self.resources.get_mut(instance) else {
            return Ok(());
        };
        resource.failed_delete = Some(call.execution.clone());
        self.deletions.push(Deletion {
            instance: instance.clone(),
            resource: resource.clone(),
            execution: call.execution.clone(),
            at: now,
        });
        let consumers = self.consumers_of(call);
        if !consumers.is_empty() {
            return Invariant::DeletedUnderConsumer.violated(format!("{instance} is deleted under {consumers:?}"));
        }
        if injected == Injected::Failure {
            return Ok(());
        }
        let mut removed = vec![instance.clone()];
        for (id, other) in &self.resources {
            if self.host_of(other) == Some(instance) {
                removed.push(id.clone());
            }
        }
        for id in removed {
            self.clean_up(&id);
        }
        Ok(())
    }

    /// Returns the instances that still need the resource that a call deletes.
    fn consumers_of(&self, call: &Call) -> BTreeSet<&str> {
        let mut consumers = BTreeSet::new();
        for (id, resource) in &self.resources {
            if resource.container.as_ref() == Some(&call.instance) && resource.failed_delete.is_none() {
                consumers.insert(id.as_str());
            }
        }
        let is_last_shared_service = call.node == SHARED_SERVICE && self.shared_services() == 1;
        for ((source, target), kind) in &self.links {
            if *target == call.instance || *kind == NodeKind::SharedResource && is_last_shared_service {
                consumers.insert(source.as_str());
            }
        }
        consumers
    }

    fn shared_services(&self) -> usize {
        let resources = self.resources.values();
        resources.filter(|resource| resource.node == SHARED_SERVICE).count()
    }

    fn establish(&mut self, call: &Call, injected: Injected) -> Checked {
        let (source, target) = link_of(call);
        let kind = call.peer.as_ref().unwrap().kind;
        let has_target = match kind {
            NodeKind::Service | NodeKind::Host => self.resources.contains_key(&target),
            NodeKind::SharedResource => self.shared_services() > 0,
            NodeKind::Component => true,
        };
        if !has_target {
            let detail = format!("{source} is connected to {target}, which does not exist");
            return Invariant::MissingDependency.violated(detail);
        }
        if !self.resources.contains_key(&source) {
            let detail = format!("{source}, which does not exist, is connected to {target}");
            return Invariant::MissingDependency.violated(detail);
        }
        if injected == Injected::Nothing {
            self.links.insert((source, target), kind);
        }
        Ok(())
    }

    /// Runs an operation on an existing resource. Only `stop` succeeds without one.
    fn operate(&mut self, call: &Call, injected: Injected) -> bool {
        let Some(resource) = self.resources.get_mut(&call.instance) else {
            return call.operation == Operation::Stop;
        };
        // `restart` calls `start` whatever the state is, so that call proves nothing after a failed `create`.
        let continues_install = matches!(call.operation, Operation::Configure | Operation::Start);
        if continues_install && resource.creation == Creation::ReportedAsSucceeded {
            resource.creation = Creation::Acknowledged;
        }
        if injected == Injected::Failure {
            return false;
        }
        match call.operation {
            Operation::Start => resource.is_running = true,
            Operation::Stop => resource.is_running = false,
            Operation::Update => resource.value.clone_from(&call.value),
            Operation::Heal => resource.is_broken = false,
            Operation::CheckStatus => return !resource.is_broken,
            _ => {}
        }
        true
    }
}

fn link_of(call: &Call) -> (String, String) {
    (call.instance.clone(), call.peer.as_ref().unwrap().instance.clone())
}

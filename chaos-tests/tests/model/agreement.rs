//! Compares what the manager reports about idle deployments with the ledger and with the users' requests.

use crate::blueprint::{PropertyContext, expected_name, expected_schedule, expected_url, expected_value};
use crate::client::{Client, Health, Instance, Schedule, StoredDeployment, Update};
use crate::history::History;
use crate::ledger::{Ledger, Resource};
use crate::scenario::{Blueprint, Deployment, Feature, Region, Scenario, name_of};
use crate::violation::{Checked, Invariant};

const STATES_WITH_RESOURCE: [&str; 5] = ["created", "configuring", "configured", "starting", "started"];
const STATES_WITHOUT_RESOURCE: [&str; 2] = ["uninitialized", "deleted"];

/// Everything that the manager reports about one tenant.
pub struct Report {
    pub deployments: Vec<StoredDeployment>,
    pub instances: Vec<Instance>,
    pub health: Vec<Health>,
    pub updates: Vec<Update>,
    pub schedules: Vec<Schedule>,
}

impl Report {
    pub async fn read(client: &Client) -> Checked<Self> {
        Ok(Self {
            deployments: client.list().await?,
            instances: client.list().await?,
            health: client.list().await?,
            updates: client.list().await?,
            schedules: client.list().await?,
        })
    }

    pub fn deployment(&self, id: &str) -> Option<&StoredDeployment> {
        self.deployments.iter().find(|deployment| deployment.id == id)
    }

    pub fn instances_of<'r>(&'r self, deployment: &'r str) -> impl Iterator<Item = &'r Instance> {
        let instances = self.instances.iter();
        instances.filter(move |instance| instance.deployment_id == deployment)
    }

    fn instance(&self, id: &str) -> Option<&Instance> {
        self.instances.iter().find(|instance| instance.id == id)
    }
}

pub struct Agreement<'a> {
    pub scenario: &'a Scenario,
    pub history: &'a History,
    pub report: &'a Report,
    pub ledger: &'a mut Ledger,
}

impl Agreement<'_> {
    pub fn check(&mut self) -> Checked {
        self.check_orphans()?;
        self.check_states()?;
        self.check_health()?;
        if self.history.interrupted_updates().next().is_none() {
            self.check_settings()?;
            self.check_children()?;
            self.check_values()?;
        }
        Ok(())
    }

    /// The manager may give up a resource whose `delete` has failed, if its error names that instance.
    fn check_orphans(&mut self) -> Checked {
        for (id, resource) in self.ledger.resources.clone() {
            let state = self.report.instance(&id).map(|instance| instance.state.as_str());
            if state.is_some_and(|state| !STATES_WITHOUT_RESOURCE.contains(&state)) || self.goes_with_host(&resource) {
                continue;
            }
            let failed_delete = resource.failed_delete.as_ref();
            if !failed_delete.is_some_and(|execution| self.history.has_reported(execution, &id)) {
                let state = state.unwrap_or("gone");
                return Invariant::Orphaned.violated(format!("{id} exists, but its instance is {state}"));
            }
            self.ledger.clean_up(&id);
        }
        Ok(())
    }

    /// Returns whether a failed `delete` was left to that of the host, which has begun and not succeeded.
    fn goes_with_host(&self, resource: &Resource) -> bool {
        let host = self.ledger.host_of(resource).and_then(|id| self.report.instance(id));
        let is_being_removed = |host: &Instance| ["stopping", "stopped", "deleting"].contains(&host.state.as_str());
        resource.failed_delete.is_some() && host.is_some_and(is_being_removed)
    }

    fn has_stand_ins(&self, instance: &Instance) -> bool {
        self.scenario.node(&instance.node_id).unwrap().kind.has_resource()
    }

    fn check_states(&self) -> Checked {
        for instance in self.report.instances.iter().filter(|one| self.has_stand_ins(one)) {
            let Instance { id, state, .. } = instance;
            if STATES_WITH_RESOURCE.contains(&state.as_str()) && !self.ledger.resources.contains_key(id) {
                return Invariant::WrongState.violated(format!("{id} is {state}, but does not exist"));
            }
        }
        Ok(())
    }

    fn check_health(&self) -> Checked {
        for Health { id, status, .. } in &self.report.health {
            for instance in self.report.instances_of(id).filter(|one| self.has_stand_ins(one)) {
                let resource = self.ledger.resources.get(&instance.id);
                let contradiction = match (status.as_str(), resource) {
                    ("healthy", None) => "does not exist",
                    // A cancellation can discard the result of a `stop`.
                    ("healthy", Some(resource)) if !resource.is_running && !self.ledger.has_cancellations => {
                        "is not running"
                    }
                    ("not_installed", Some(_)) => "exists",
                    _ => continue,
                };
                return Invariant::WrongHealth
                    .violated(format!("{id} is {status}, but {} {contradiction}", instance.id));
            }
        }
        Ok(())
    }

    /// Returns the version and the region that the creation and the successful updates have asked for.
    fn requested_settings(&self, deployment: Deployment) -> (u8, Region) {
        let mut executions = Vec::new();
        for update in &self.report.updates {
            if update.deployment_id == deployment.id() && update.has_succeeded() {
                executions.push(&self.history.executions[update.execution_id.as_ref().unwrap()]);
            }
        }
        executions.sort_by_key(|execution| execution.ended_at);
        let mut version = 0;
        let mut region = deployment.given_region().unwrap_or_default();
        for execution in executions {
            let change = &self.history.changes[&execution.id];
            version = change.version.unwrap_or(version);
            region = change.region.unwrap_or(region);
        }
        (version, region)
    }

    /// An updated deployment must equal a new one with the same given inputs, and keep the labels that users added.
    fn check_settings(&self) -> Checked {
        for deployment in Deployment::ALL {
            let Some(stored) = self.report.deployment(&deployment.id()) else {
                continue;
            };
            let (version, region) = self.requested_settings(deployment);
            let label = |key: &str| {
                let labels = stored.labels.iter().filter(|label| label.key == key);
                Vec::from_iter(labels.map(|label| label.value.as_str())).join(", ")
            };
            let stored_region = stored.inputs.region.map(name_of).unwrap_or_default();
            let mut comparisons = vec![
                (
                    "blueprint",
                    stored.blueprint_id.clone(),
                    deployment.blueprint().id(version),
                ),
                ("input region", stored_region, name_of(region)),
                ("label region", label("region"), name_of(region)),
            ];
            // With runtime-only evaluation, the input keeps its function.
            if let Some(url) = stored.inputs.url.as_ref().and_then(|url| url.as_str()) {
                comparisons.push(("input url", url.to_owned(), expected_url(region)));
            }
            if self.scenario.has(Feature::DerivedName) {
                comparisons.push(("name", stored.display_name.clone(), expected_name(region)));
            }
            if self.scenario.has(Feature::DerivedParent) && deployment.blueprint() == Blueprint::App {
                comparisons.push(("parent", label("csys-obj-parent"), region.environment()));
            }
            if self.scenario.has(Feature::DefaultSchedule) {
                let is_own = |schedule: &&Schedule| schedule.deployment_id == stored.id && schedule.is_declared();
                let ids = Vec::from_iter(self.report.schedules.iter().filter(is_own).map(|one| one.id.as_str()));
                comparisons.push(("schedule", ids.join(", "), expected_schedule(version)));
            }
            for key in self.history.labels.get(&deployment).into_iter().flatten() {
                comparisons.push(("label of a user", label(key), "added".to_owned()));
            }
            for (setting, actual, expected) in comparisons {
                if actual != expected {
                    let detail = format!("the {setting} of {} is {actual:?} instead of {expected:?}", stored.id);
                    return Invariant::WrongSettings.violated(detail);
                }
            }
        }
        Ok(())
    }

    /// The child of a started component has its parent's version and region, unless the component says otherwise.
    fn check_children(&self) -> Checked {
        for component in &self.report.instances {
            let Some(child) = self.report.deployment(&component.id) else {
                continue;
            };
            if component.state != "started" || component.has_pending_changes() {
                continue;
            }
            let parent = self.report.deployment(&component.deployment_id).unwrap();
            let settings = |of: &StoredDeployment| (Blueprint::version_of(&of.blueprint_id), of.inputs.region);
            if settings(child) != settings(parent) {
                return Invariant::WrongSettings.violated(format!("the child {child:?} differs from {parent:?}"));
            }
        }
        Ok(())
    }

    fn check_values(&self) -> Checked {
        for instance in &self.report.instances {
            let Some(resource) = self.ledger.resources.get(&instance.id) else {
                continue;
            };
            if instance.state != "started" || instance.has_pending_changes() {
                continue;
            }
            let deployment = self.report.deployment(&instance.deployment_id).unwrap();
            let context = PropertyContext {
                version: Blueprint::version_of(&deployment.blueprint_id),
                region: deployment.inputs.region.unwrap(),
                deployment: &deployment.id,
                instance: &instance.id,
                container: resource.container.as_deref(),
            };
            let expected = expected_value(self.scenario.node(&instance.node_id).unwrap().property, &context);
            if resource.value != expected {
                let detail = format!(
                    "{} has the value {:?} instead of {expected:?}",
                    instance.id, resource.value
                );
                return Invariant::WrongValue.violated(detail);
            }
        }
        Ok(())
    }
}

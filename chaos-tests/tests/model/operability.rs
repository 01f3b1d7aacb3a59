//! Ends every run. Once operations no longer fail, each deployment must be repairable by the steps that the manual
//! gives, and must then accept an update, a scaling and its removal.

use serde_json::{Value, json};

use crate::agreement::Report;
use crate::client::{Answer, Instance, Modification, StoredBlueprint};
use crate::consent::Consent;
use crate::outputs;
use crate::requests::{User, execution_id};
use crate::run::Run;
use crate::scenario::{Blueprint, Change, Deployment, GROUP, NodeKind, Region, Reinstall, Start, Workflow};
use crate::settle::describe;
use crate::violation::{Checked, Invariant};

/// Runs the last steps, which leave the tenant empty.
pub async fn check(run: &Run<'_>) -> Checked {
    run.trace("the faults end".to_owned());
    run.operations.lock().end_faults();
    run.settle_and_check(true).await?;
    for deployment in Deployment::ALL {
        let user = run.user(0, deployment);
        if !user.exists().await? {
            continue;
        }
        if user.is_shared_deployment_usable().await? {
            user.repair().await?;
            user.check_updates().await?;
            user.check_scaling().await?;
            outputs::check(run, deployment).await?;
        } else {
            user.finish_interrupted_changes(false).await?;
        }
        user.require(&Workflow::Uninstall).await?;
        user.accepted("its deletion", user.delete().await?)?;
        run.settle_and_check(false).await?;
    }
    remove_the_rest(run).await
}

async fn remove_the_rest(run: &Run<'_>) -> Checked {
    let client = run.observer();
    let environments = Region::ALL.map(Region::environment);
    for stored in Report::read(client).await?.deployments {
        if !environments.contains(&stored.id) {
            return Invariant::Orphaned.violated(format!("the child {} has outlived its parent", stored.id));
        }
        let request = format!("DELETE /deployments/{}", stored.id);
        client.require(Invariant::NotOperable, &request, Value::Null).await?;
    }
    for blueprint in client.list::<StoredBlueprint>().await? {
        let request = format!("DELETE /blueprints/{}", blueprint.id);
        client.require(Invariant::NotOperable, &request, Value::Null).await?;
    }
    Ok(())
}

fn is_half_removed(instance: &Instance) -> bool {
    ["stopping", "stopped", "deleting"].contains(&instance.state.as_str())
}

impl User<'_> {
    async fn exists(&self) -> Checked<bool> {
        let report = Report::read(self.client).await?;
        Ok(report.deployment(&self.deployment.id()).is_some())
    }

    /// Returns whether this deployment needs no shared one, or that one is whole. Its own repair may need an uninstall,
    /// which is possible only after its consumers are gone.
    async fn is_shared_deployment_usable(&self) -> Checked<bool> {
        if self.deployment == Deployment::Shared || !self.run.scenario.begins_with(Deployment::Shared) {
            return Ok(true);
        }
        let shared = Deployment::Shared.id();
        let report = Report::read(self.client).await?;
        let owner = self.run.user(0, Deployment::Shared);
        let is_changing = owner.interrupted_update().is_some() || owner.has_unfinished_scaling().await?;
        if report.deployment(&shared).is_none() || is_changing || report.instances_of(&shared).any(is_half_removed) {
            return Ok(false);
        }
        if report.instances_of(&shared).any(|instance| instance.state != "started") {
            owner.require(&Workflow::Install).await?;
        }
        let report = Report::read(self.client).await?;
        let mut health = report.health.iter();
        Ok(health.any(|health| health.id == shared && health.status == "healthy"))
    }

    fn interrupted_update(&self) -> Option<String> {
        let history = self.run.history.borrow();
        let mut updates = history.interrupted_updates();
        let own = updates.find(|update| update.deployment() == self.deployment.id());
        own.map(|update| update.id.clone())
    }

    async fn has_unfinished_scaling(&self) -> Checked<bool> {
        let mut modifications = self.client.list::<Modification>().await?.into_iter();
        Ok(modifications.any(|one| one.deployment_id == self.deployment.id() && one.status == "started"))
    }

    /// Resumes a killed update, which may fail and roll back, and undoes an unfinished scaling.
    async fn finish_interrupted_changes(&self, must_succeed: bool) -> Checked {
        while let Some(execution) = self.interrupted_update() {
            // An update that was killed before its first change may be outdated. It then blocks nothing.
            let refusal = self.resume(&execution).await?.err();
            self.run.trace(format!(
                "{}: resume the update; refusal: {refusal:?}",
                self.deployment.id()
            ));
            self.run.history.borrow_mut().killed_updates.remove(&execution);
            self.run.settle_and_check(false).await?;
        }
        if self.has_unfinished_scaling().await? {
            self.run.trace(format!("{}: abort the scaling", self.deployment.id()));
            let entity = self.scalable_entity().await?;
            let parameters = json!({"scalable_entity_name": entity, "delta": 0, "abort_started": true});
            let answer = self.start_execution("scale", parameters, Start::Now).await?;
            let execution = execution_id(&self.accepted("the abort of its scaling", answer)?);
            let consent = Consent::for_everything();
            self.run
                .history
                .borrow_mut()
                .consents
                .insert(execution.clone(), consent);
            match must_succeed {
                true => self.await_success(&execution).await?,
                false => self.run.settle_and_check(false).await?,
            }
        }
        Ok(())
    }

    /// Returns the instances of this deployment and of its children.
    async fn instances(&self) -> Checked<Vec<Instance>> {
        let id = self.deployment.id();
        let mut instances = self.client.list::<Instance>().await?;
        let own = instances.iter().filter(|instance| instance.deployment_id == id);
        let own = Vec::from_iter(own.map(|instance| instance.id.clone()));
        instances.retain(|instance| instance.deployment_id == id || own.contains(&instance.deployment_id));
        Ok(instances)
    }

    async fn health_problem(&self) -> Checked<Option<String>> {
        let report = Report::read(self.client).await?;
        let health = report.health.iter().find(|health| health.id == self.deployment.id());
        let problem = health.filter(|health| health.status != "healthy");
        Ok(problem.map(|health| format!("{}: {}", health.status, health.reason.as_deref().unwrap_or_default())))
    }

    async fn repair(&self) -> Checked {
        self.finish_interrupted_changes(true).await?;
        if self.instances().await?.iter().any(is_half_removed) {
            self.require(&Workflow::Uninstall).await?;
        }
        // A deployment that was scaled in to nothing may also have been uninstalled.
        let instances = self.instances().await?;
        if instances.is_empty() || instances.iter().any(|instance| instance.state != "started") {
            self.require(&Workflow::Install).await?;
        }
        if self.instances().await?.iter().any(Instance::has_pending_changes) {
            self.require(&update(None)).await?;
        }
        if self.health_problem().await?.is_some() {
            self.require(&Workflow::Restart).await?;
            self.require(&Workflow::Heal(Reinstall::Allow)).await?;
        }
        match self.health_problem().await? {
            Some(problem) => {
                let detail = format!("all resources of {} run, but it is {problem}", self.deployment.id());
                Invariant::WrongHealth.violated(detail)
            }
            None => Ok(()),
        }
    }

    async fn check_updates(&self) -> Checked {
        let id = self.deployment.id();
        let changes = || self.run.operations.lock().ledger.changes;
        let changes_before = changes();
        self.require(&Workflow::Update(Change::default())).await?;
        if changes() != changes_before {
            return Invariant::NeedlessOperation.violated(format!("an update of {id} without changes runs operations"));
        }

        let report = Report::read(self.client).await?;
        let current = report.deployment(&id).unwrap().inputs.region;
        let other = Region::ALL.into_iter().find(|region| Some(*region) != current);
        self.require(&update(other)).await?;

        let report = Report::read(self.client).await?;
        let version = Blueprint::version_of(&report.deployment(&id).unwrap().blueprint_id);
        for child in report.instances_of(&id).filter_map(|one| report.deployment(&one.id)) {
            if child.inputs.region != other || child.blueprint_id != Blueprint::Child.id(version) {
                let detail = format!("the child {} has not followed the update of {id}: {child:?}", child.id);
                return Invariant::WrongSettings.violated(detail);
            }
        }
        Ok(())
    }

    /// Returns the first node of the current version that has resources, or its group. It tends to be a container.
    async fn scalable_entity(&self) -> Checked<Option<String>> {
        let report = Report::read(self.client).await?;
        let version = Blueprint::version_of(&report.deployment(&self.deployment.id()).unwrap().blueprint_id);
        let scenario = self.run.scenario;
        let mut nodes = scenario.nodes_of(self.deployment.blueprint());
        let first = nodes.find(|node| node.kind != NodeKind::SharedResource && scenario.is_present(node, version));
        Ok(first.map(|node| match node.is_grouped {
            true => GROUP.to_owned(),
            false => node.name.clone(),
        }))
    }

    async fn check_scaling(&self) -> Checked {
        if let Some(entity) = self.scalable_entity().await? {
            for delta in [1, -1] {
                let entity = entity.clone();
                self.require(&Workflow::Scale { entity, delta }).await?;
            }
        }
        Ok(())
    }

    fn accepted(&self, subject: &str, answer: Answer) -> Checked<Value> {
        let id = self.deployment.id();
        answer.or_else(|refusal| Invariant::NotOperable.violated(format!("{id} refuses {subject}: {refusal}")))
    }

    async fn require(&self, workflow: &Workflow) -> Checked {
        self.run.trace(format!("{}: {}", self.deployment.id(), json!(workflow)));
        let response = self.accepted(workflow.id(), self.start(workflow, Start::Now).await?)?;
        self.await_success(&execution_id(&response)).await
    }

    async fn await_success(&self, execution: &str) -> Checked {
        self.run.settle_and_check(false).await?;
        let execution = self.run.history.borrow().executions[execution].clone();
        match execution.has_succeeded() {
            true => Ok(()),
            false => Invariant::NotOperable.violated(describe(&execution)),
        }
    }
}

fn update(region: Option<Region>) -> Workflow {
    Workflow::Update(Change {
        region,
        reinstall: Reinstall::Allow,
        ..Change::default()
    })
}

//! Runs one scenario in an empty tenant, and checks the invariants after each step.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::try_join_all;
use parking_lot::Mutex;
use serde_json::json;

use crate::agreement::{Agreement, Report};
use crate::client::{Client, Execution};
use crate::history::History;
use crate::manager::Manager;
use crate::requests::User;
use crate::scenario::{
    Blueprint, Control, Deployment, Feature, Line, NodeKind, Region, Request, Scenario, UserStep, VERSIONS,
};
use crate::stand_in::Operations;
use crate::violation::{Checked, Invariant, Violation};
use crate::{blueprint, consent, operability};

pub struct Failure {
    pub violation: Violation,
    /// The scenario, without the lines that did not run.
    pub scenario: Scenario,
    pub trace: Vec<String>,
}

/// Returns the trace of a scenario that passes.
pub async fn run(manager: &Manager, scenario: &Scenario) -> Result<Vec<String>, Failure> {
    let tenant = manager.take_empty_tenant().await;
    let run = Run {
        scenario,
        operations: manager.stand_ins.open(&tenant),
        history: RefCell::default(),
        users: manager.users(&tenant),
        begun_lines: Cell::new(0),
        judged_deletions: Cell::new(0),
    };
    let outcome = run.all_steps(&manager.stand_ins.script(&tenant)).await;
    manager.stand_ins.close(&tenant);
    let trace = std::mem::take(&mut run.operations.lock().trace);
    let Err(violation) = outcome else {
        manager.return_empty_tenant(tenant);
        return Ok(trace);
    };
    let mut lines = scenario.lines.clone();
    let unused = lines.split_off(run.begun_lines.get());
    lines.extend(
        unused
            .into_iter()
            .filter(|line| matches!(line, Line::Feature(_) | Line::Node(_))),
    );
    Err(Failure {
        violation,
        scenario: Scenario { lines },
        trace,
    })
}

pub struct Run<'s> {
    pub scenario: &'s Scenario,
    pub operations: Arc<Mutex<Operations>>,
    pub history: RefCell<History>,
    users: Vec<Client>,
    begun_lines: Cell<usize>,
    judged_deletions: Cell<usize>,
}

/// Adding a label replaces all labels, so its client could undo a concurrent update itself. A creation resets what is
/// expected of its deployment, so its place among the requests must be known.
fn may_race(step: &UserStep) -> bool {
    !matches!(step.request, Request::AddLabel(_) | Request::Create)
}

impl Run<'_> {
    pub fn observer(&self) -> &Client {
        &self.users[0]
    }

    pub fn user(&self, number: u8, deployment: Deployment) -> User<'_> {
        User {
            run: self,
            client: &self.users[usize::from(number)],
            deployment,
        }
    }

    pub fn trace(&self, line: String) {
        self.operations.lock().trace.push(line);
    }

    async fn all_steps(&self, script: &str) -> Checked {
        self.upload_blueprints(script).await?;
        self.create_deployments().await?;
        let lines = &self.scenario.lines;
        let mut racing = Vec::new();
        for (position, line) in lines.iter().enumerate() {
            self.begun_lines.set(position + 1);
            match line {
                Line::Feature(_) | Line::Node(_) => {}
                Line::Control(control) => {
                    self.trace(json!(control).to_string());
                    self.operations.lock().control(control);
                    if matches!(control, Control::Release | Control::AwaitSchedules) {
                        self.settle_and_check(*control == Control::AwaitSchedules).await?;
                    }
                }
                Line::User(step) => {
                    racing.push(self.perform(step));
                    let has_partner = matches!(lines.get(position + 1), Some(Line::User(next)) if may_race(next));
                    if !(step.races && may_race(step) && has_partner) {
                        try_join_all(std::mem::take(&mut racing)).await?;
                        self.settle_and_check(false).await?;
                    }
                }
            }
        }
        Box::pin(operability::check(self)).await
    }

    async fn upload_blueprints(&self, script: &str) -> Checked {
        let has_component = self.scenario.nodes().any(|node| node.kind == NodeKind::Component);
        for blueprint in Blueprint::ALL {
            let is_used = match blueprint {
                Blueprint::App => true,
                Blueprint::Child => has_component,
                Blueprint::Shared => self.scenario.begins_with(Deployment::Shared),
            };
            for version in (0..VERSIONS).filter(|version| is_used && self.scenario.uses_version(*version)) {
                let mut files = blueprint::render(self.scenario, blueprint, version);
                files.insert(blueprint::SCRIPT_NAME, script.to_owned());
                self.upload(&blueprint.id(version), files).await?;
            }
        }
        Ok(())
    }

    async fn upload(&self, id: &str, files: BTreeMap<&str, String>) -> Checked {
        match conclave_chaos_tests::upload(&self.observer().0, &format!("{id}?_include=id"), &files).await {
            Ok(_) => Ok(()),
            Err(refusal) => Invariant::NotAccepted.violated(refusal),
        }
    }

    async fn create_deployments(&self) -> Checked {
        if self.scenario.has(Feature::DerivedParent) {
            let body = format!(
                "node_templates: {{}}\ncapabilities: {{address: {{value: {}}}}}",
                blueprint::CONSTANT
            );
            let files = BTreeMap::from([("blueprint.yaml", conclave_chaos_tests::blueprint(&body))]);
            self.upload("environment", files).await?;
            for region in Region::ALL {
                let request = format!("PUT /deployments/{}", region.environment());
                let body = json!({"blueprint_id": "environment"});
                self.observer().require(Invariant::NotAccepted, &request, body).await?;
            }
            let request = format!("PUT /deployment-groups/{}", blueprint::ENVIRONMENTS);
            let members = json!({"deployment_ids": Region::ALL.map(Region::environment)});
            self.observer()
                .require(Invariant::NotAccepted, &request, members)
                .await?;
        }
        for deployment in Deployment::ALL.into_iter().rev() {
            if self.scenario.begins_with(deployment)
                && let Err(refusal) = self.user(0, deployment).create().await?
            {
                return Invariant::NotAccepted.violated(format!("{} is refused: {refusal}", deployment.id()));
            }
        }
        self.settle(false).await.map(drop)
    }

    async fn perform(&self, step: &UserStep) -> Checked {
        self.trace(json!(step).to_string());
        if let Err(refusal) = self.user(step.user, step.deployment).perform(step).await? {
            self.trace(format!("  {} is refused: {refusal}", json!(step.request)));
        }
        Ok(())
    }

    pub async fn settle_and_check(&self, awaits_schedules: bool) -> Checked {
        let executions = self.settle(awaits_schedules).await?;
        self.check_consent().await?;
        if executions.iter().all(Execution::has_ended) {
            self.check_agreement(&executions).await?;
        }
        Ok(())
    }

    async fn check_consent(&self) -> Checked {
        let deletions = self.operations.lock().ledger.deletions[self.judged_deletions.get()..].to_vec();
        if deletions.is_empty() {
            return Ok(());
        }
        // A schedule may have started the execution of a deletion only now.
        self.observe_executions().await?;
        self.judged_deletions.set(self.judged_deletions.get() + deletions.len());
        for deletion in &deletions {
            consent::check(self.scenario, &self.history.borrow(), deletion)?;
        }
        Ok(())
    }

    async fn check_agreement(&self, ended: &[Execution]) -> Checked {
        let changes = self.operations.lock().ledger.changes;
        let report = Report::read(self.observer()).await?;
        let executions = self.observe_executions().await?;
        let mut operations = self.operations.lock();
        // The report has several requests, so it is consistent only if nothing has begun meanwhile.
        if executions != ended || operations.ledger.changes != changes {
            return Ok(());
        }
        let mut agreement = Agreement {
            scenario: self.scenario,
            history: &self.history.borrow(),
            report: &report,
            ledger: &mut operations.ledger,
        };
        agreement.check()
    }
}

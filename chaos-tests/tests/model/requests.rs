//! Turns a user's step into REST requests, and records what the user has asked for.

use conclave_runtime::clock;
use jiff::SignedDuration;
use serde_json::{Value, json};

use crate::client::{Answer, Client, Execution, Instance, StoredDeployment, Update};
use crate::consent::Consent;
use crate::run::Run;
use crate::scenario::{Blueprint, Change, Deployment, Feature, Reinstall, Request, Start, UserStep, Workflow};
use crate::violation::Checked;

const SCHEDULE_DELAY: SignedDuration = SignedDuration::from_secs(2);

/// One user who acts on one deployment.
pub struct User<'r> {
    pub run: &'r Run<'r>,
    pub client: &'r Client,
    pub deployment: Deployment,
}

fn skipped(reason: &str) -> Checked<Answer> {
    Ok(Err(format!("not sent: {reason}")))
}

/// Returns the ID of the execution that a response describes or names.
pub fn execution_id(response: &Value) -> String {
    let candidates = [
        &response["execution_id"],
        &response["execution_ids"][0],
        &response["id"],
    ];
    candidates.into_iter().find_map(Value::as_str).unwrap().to_owned()
}

impl User<'_> {
    pub async fn perform(&self, step: &UserStep) -> Checked<Answer> {
        match &step.request {
            Request::Run(workflow) => self.start(workflow, step.start).await,
            Request::Undo => self.undo().await,
            Request::Cancel => self.cancel("cancel").await,
            Request::Kill => self.cancel("kill").await,
            Request::Resume(workflow) => self.resume_latest(workflow).await,
            Request::AddLabel(key) => self.add_label(key).await,
            Request::Delete => self.delete().await,
            Request::Create => self.create().await,
            Request::DeleteBlueprint(version) => {
                let request = format!("DELETE /blueprints/{}", self.deployment.blueprint().id(*version));
                self.client.send(&request, Value::Null).await
            }
        }
    }

    pub async fn create(&self) -> Checked<Answer> {
        let mut body = json!({
            "blueprint_id": self.deployment.blueprint().id(0),
            "runtime_only_evaluation": self.run.scenario.has(Feature::RuntimeOnlyEvaluation),
        });
        if let Some(region) = self.deployment.given_region() {
            body["inputs"] = json!({"region": region});
        }
        let request = format!("PUT /deployments/{}", self.deployment.id());
        let answer = self.client.send(&request, body).await?;
        if answer.is_ok() {
            self.run.history.borrow_mut().labels.remove(&self.deployment);
        }
        Ok(answer)
    }

    pub async fn delete(&self) -> Checked<Answer> {
        let request = format!("DELETE /deployments/{}", self.deployment.id());
        self.client.send(&request, Value::Null).await
    }

    pub async fn start(&self, workflow: &Workflow, start: Start) -> Checked<Answer> {
        let named_instance = match workflow {
            Workflow::Heal(Reinstall::Named(node)) => self.first_instance(node).await?,
            _ => None,
        };
        let consent = Consent::of(self.run.scenario, self.deployment, workflow, named_instance.as_deref());
        let parameters = self.parameters(workflow, named_instance);
        let answer = match (workflow, start) {
            (Workflow::Update(_), Start::Now) => self.update(parameters).await?,
            (Workflow::Update(_), _) => self.start_group("csys_update_deployment", parameters).await?,
            (_, Start::Group) => self.start_group(workflow.id(), parameters).await?,
            (_, Start::Schedule) => return self.add_schedule(workflow, parameters, consent).await,
            _ => self.start_execution(workflow.id(), parameters, start).await?,
        };
        if let Ok(response) = &answer {
            let mut history = self.run.history.borrow_mut();
            history.consents.insert(execution_id(response), consent);
            if let Workflow::Update(change) = workflow {
                history.changes.insert(execution_id(response), change.clone());
            }
        }
        Ok(answer)
    }

    pub async fn start_execution(&self, workflow: &str, parameters: Value, start: Start) -> Checked<Answer> {
        let mut body = json!({
            "deployment_id": self.deployment, "workflow_id": workflow, "parameters": parameters,
            "queue": start == Start::Queue,
        });
        if start == Start::ScheduledTime {
            body["scheduled_time"] = json!(clock::now() + SCHEDULE_DELAY);
        }
        self.client.send("POST /executions", body).await
    }

    pub async fn resume(&self, execution: &str) -> Checked<Answer> {
        let request = format!("POST /executions/{execution}");
        self.client.send(&request, json!({"action": "resume"})).await
    }

    fn parameters(&self, workflow: &Workflow, named_instance: Option<String>) -> Value {
        match workflow {
            Workflow::Scale { entity, delta } => json!({"scalable_entity_name": entity, "delta": delta}),
            Workflow::Heal(Reinstall::Allow) => json!({"allow_reinstall": true}),
            Workflow::Heal(Reinstall::Force) => json!({"force_reinstall": true}),
            Workflow::Heal(Reinstall::Skip) => json!({"allow_reinstall": false}),
            Workflow::Heal(_) if named_instance.is_some() => json!({"node_instance_id": named_instance}),
            Workflow::Update(change) => self.update_parameters(change),
            _ => json!({}),
        }
    }

    fn update_parameters(&self, change: &Change) -> Value {
        let mut parameters = match &change.reinstall {
            Reinstall::Unspecified => json!({}),
            Reinstall::Allow => json!({"allow_reinstall": true}),
            Reinstall::Force => json!({"force_reinstall": true}),
            Reinstall::Skip => json!({"skip_reinstall": true}),
            Reinstall::Named(node) => json!({"reinstall_list": [node]}),
        };
        parameters["install_first"] = json!(change.install_first);
        parameters["inputs"] = json!({});
        if let Some(region) = change.region {
            parameters["inputs"]["region"] = json!(region);
        }
        if let Some(version) = change.version {
            parameters["blueprint_id"] = json!(self.deployment.blueprint().id(version));
        }
        parameters
    }

    async fn update(&self, mut body: Value) -> Checked<Answer> {
        let request = format!("POST /deployment-updates/{}/update/initiate", self.deployment.id());
        let answer = self.client.send(&request, body.clone()).await?;
        // Version 0.6 reinstalls without this field, and refuses it with a list of the fields that it supports.
        let lacks_field = |refusal: &String| refusal.contains("allow_reinstall") && refusal.contains("skip_install");
        if answer.as_ref().is_err_and(lacks_field) {
            body.as_object_mut().unwrap().remove("allow_reinstall");
            return self.client.send(&request, body).await;
        }
        Ok(answer)
    }

    async fn start_group(&self, workflow: &str, parameters: Value) -> Checked<Answer> {
        let body =
            json!({"deployment_ids": [self.deployment], "workflow_id": workflow, "default_parameters": parameters});
        self.client.send("POST /execution-groups", body).await
    }

    async fn add_schedule(&self, workflow: &Workflow, parameters: Value, consent: Consent) -> Checked<Answer> {
        let schedule = (self.deployment, workflow.id(), consent);
        self.run.history.borrow_mut().schedules.push(schedule);
        let number = self.run.history.borrow().schedules.len();
        let request = format!(
            "PUT /execution-schedules/once{number}?deployment_id={}",
            self.deployment.id()
        );
        let since = clock::now() + SCHEDULE_DELAY;
        let body = json!({"workflow_id": workflow.id(), "parameters": parameters, "since": since, "count": 1});
        self.client.send(&request, body).await
    }

    async fn undo(&self) -> Checked<Answer> {
        let updates = self.client.list::<Update>().await?;
        let is_own_success = |update: &&Update| update.deployment_id == self.deployment.id() && update.has_succeeded();
        let Some(latest) = updates.iter().rfind(is_own_success) else {
            return skipped("no update has succeeded");
        };
        let change = Change {
            version: Some(Blueprint::version_of(&latest.old_blueprint_id)),
            region: latest.old_inputs.region,
            reinstall: Reinstall::Allow,
            install_first: false,
        };
        self.start(&Workflow::Update(change), Start::Now).await
    }

    async fn executions(&self) -> Checked<Vec<Execution>> {
        let mut executions = self.client.list::<Execution>().await?;
        executions.retain(|execution| execution.deployment() == self.deployment.id());
        Ok(executions)
    }

    async fn cancel(&self, action: &str) -> Checked<Answer> {
        let executions = self.executions().await?;
        let running = executions.iter().find(|execution| execution.is_running());
        let waiting = executions.iter().find(|execution| !execution.has_ended());
        let Some(execution) = running.or(waiting) else {
            return skipped("every execution has ended");
        };
        self.run.operations.lock().ledger.has_cancellations = true;
        if action == "kill" && execution.workflow_id == "update" {
            let mut history = self.run.history.borrow_mut();
            history.killed_updates.insert(execution.id.clone());
        }
        let request = format!("POST /executions/{}", execution.id);
        self.client.send(&request, json!({"action": action})).await
    }

    async fn resume_latest(&self, workflow: &str) -> Checked<Answer> {
        let executions = self.executions().await?;
        let is_resumable = |execution: &&Execution| execution.workflow_id == workflow && execution.has_stopped();
        match executions.iter().rfind(is_resumable) {
            Some(execution) => self.resume(&execution.id).await,
            None => skipped("no such execution has stopped"),
        }
    }

    async fn add_label(&self, key: &str) -> Checked<Answer> {
        let id = self.deployment.id();
        let deployments = self.client.list::<StoredDeployment>().await?;
        let Some(stored) = deployments.iter().find(|stored| stored.id == id) else {
            return skipped("the deployment does not exist");
        };
        let mut labels = vec![json!({key: "added"})];
        labels.extend(stored.labels.iter().map(|label| json!({&label.key: label.value})));
        let request = format!("PATCH /deployments/{id}");
        let answer = self.client.send(&request, json!({"labels": labels})).await?;
        if answer.is_ok() {
            let mut history = self.run.history.borrow_mut();
            history.labels.entry(self.deployment).or_default().push(key.to_owned());
        }
        Ok(answer)
    }

    async fn first_instance(&self, node: &str) -> Checked<Option<String>> {
        let mut instances = self.client.list::<Instance>().await?;
        instances.retain(|instance| instance.deployment_id == self.deployment.id() && instance.node_id == node);
        let first = instances.into_iter().min_by_key(|instance| instance.index);
        Ok(first.map(|instance| instance.id))
    }
}

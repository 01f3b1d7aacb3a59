//! Starts the workflows of a policy's triggers when the policy fires.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use conclave_auth::Permission;
use conclave_executor::authorize_on_behalf;
use conclave_executor::{StartError, StartExecutionRequest};
use conclave_runtime::{Tasks, clock};
use conclave_store::TenantUser;
use conclave_store::{ApprovalRule, NewExecution, PolicyConditions, PolicyDeployment, StoreError};
use conclave_types::{EventKind, EventRecord, ExecutionId};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::Metrics;
use crate::firing_queue::FiringQueues;
use crate::watch::{POLL_INTERVAL, PolicyFiring};

/// Minimum interval between firings, in seconds. Within it, firings from the two managers that watch a deployment count
/// as the same incident.
pub(crate) const MIN_FIRING_INTERVAL: f64 = 5.0;

impl PolicyFiring {
    pub(crate) fn conditions(&self) -> PolicyConditions<'_> {
        let policy = &self.firing.policy;
        PolicyConditions {
            group: &policy.group,
            policy: &policy.name,
            subject: &self.firing.subject,
            interval: policy.interval.max(MIN_FIRING_INTERVAL),
            started: policy.needs_started.then_some(&self.firing.instance),
            // The watching managers may not have loaded a recent workflow's changes yet.
            quiet_period: (2 * POLL_INTERVAL).as_secs_f64(),
        }
    }

    pub(crate) fn log_start(&self) {
        tracing::info!(
            deployment = %self.deployment.id,
            policy = self.firing.policy.name,
            instance = self.firing.instance,
            "a policy has started a workflow"
        );
    }
}

/// The policy and the instance of a firing.
#[derive(Clone, PartialEq, Eq, Hash)]
struct FiringKey {
    deployment: i64,
    group: String,
    policy: String,
    instance: String,
}

/// Runs the triggers of firings, with a task for each tenant. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TriggerRunner {
    metrics: Arc<Metrics>,
    tasks: Tasks,
    queues: Arc<Mutex<FiringQueues<FiringKey, (PolicyFiring, Instant)>>>,
}

impl TriggerRunner {
    pub(crate) fn new(metrics: Arc<Metrics>, tasks: Tasks) -> Self {
        let queues = Arc::new(Mutex::new(FiringQueues::new()));
        Self { metrics, tasks, queues }
    }

    pub(crate) fn submit(&self, fired: PolicyFiring) {
        let tenant = fired.deployment.tenant.to_string();
        let key = FiringKey {
            deployment: fired.deployment.row_id,
            group: fired.firing.policy.group.clone(),
            policy: fired.firing.policy.name.clone(),
            instance: fired.firing.instance.clone(),
        };
        let needs_task = self.queues.lock().push(&tenant, key, (fired, Instant::now()));
        if needs_task {
            let running = self.tasks.until_shutdown(self.clone().run_queue(tenant));
            self.tasks.spawn("policy triggers", running);
        }
    }

    async fn run_queue(self, tenant: String) {
        loop {
            let next = self.queues.lock().pop(&tenant);
            let Some((fired, fired_at)) = next else { return };
            let metrics = Arc::clone(&self.metrics);
            let running = async move { metrics.run_triggers(&fired, fired_at.elapsed()).await };
            // In a task of its own, a panic is logged and does not stop the tenant's queue.
            let task = self.tasks.spawn("policy firing", self.tasks.until_shutdown(running));
            let _finished_or_panicked = task.join().await;
        }
    }
}

impl Metrics {
    async fn run_triggers(&self, fired: &PolicyFiring, waited: Duration) {
        match self.start_workflows(fired, waited).await {
            // If the condition persists, the policy fires again later.
            Ok(())
            | Err(
                StartError::Running(_) | StartError::Store(StoreError::Unavailable(_) | StoreError::UnknownOutcome),
            ) => {}
            Err(error) => self.report_trigger_failure(fired, &error.to_string()).await,
        }
    }

    async fn report_trigger_failure(&self, fired: &PolicyFiring, reason: &str) {
        let policy = &fired.firing.policy;
        let text = format!(
            "Trigger failed: groups.{}.policies.{}: {reason}",
            policy.group, policy.name
        );
        self.report_failure(&fired.deployment, text).await;
        let store = &self.options.store;
        if let Err(error) = store
            .policy_error_set(&fired.deployment, &policy.group, &policy.name, reason)
            .await
        {
            tracing::warn!(%error, deployment = %fired.deployment.id, "failed to store the error of a policy");
        }
    }

    async fn start_workflows(&self, fired: &PolicyFiring, waited: Duration) -> Result<(), StartError> {
        let event = &fired.firing.event;
        let observation = format!("{} is {}", event["service"], event["metric"]);
        let (executions, events) = self.prepare_workflows(fired, &observation).await?;
        let store = &self.options.store;
        let mut conditions = fired.conditions();
        // The other manager may have handled the same incident while this firing was waiting.
        conditions.interval += waited.as_secs_f64();
        if store.policy_fire(conditions, &executions, &events).await? {
            fired.log_start();
        }
        Ok(())
    }

    /// Returns the executions of a policy's triggers, and the events that give `observation` as their reason.
    pub(crate) async fn prepare_workflows(
        &self,
        PolicyFiring { deployment, firing }: &PolicyFiring,
        observation: &str,
    ) -> Result<(Vec<NewExecution>, Vec<EventRecord>), StartError> {
        let store = &self.options.store;
        let policy = &firing.policy;
        let (creator, username) = &deployment.creator;
        let owner = TenantUser {
            tenant: deployment.tenant.clone(),
            user: username.as_str().into(),
        };
        let target = match authorize_on_behalf(store, &owner, Permission::ExecutionStart, &deployment.id).await {
            Err(StoreError::Forbidden(_)) => {
                return Err(StartError::Illegal(format!(
                    "the deployment's owner, {username}, is not permitted to start workflows: assign another owner"
                )));
            }
            checked => checked?,
        };
        let mut event = firing.event.clone();
        event["deployment_id"] = deployment.id.as_str().into();
        let mut executions = Vec::new();
        let mut events = Vec::new();
        for trigger in &policy.triggers {
            let request = StartExecutionRequest {
                deployment: target.clone(),
                workflow: trigger.workflow.clone(),
                parameters: trigger.parameters(&event),
                creator: *creator,
                is_dry_run: false,
                allow_custom_parameters: trigger.allow_custom_parameters,
                force: trigger.force,
                queue: !executions.is_empty(),
                scheduled_for: None,
                wait_after_fail: 600,
            };
            let mut execution = self.options.executor.prepare(request).await?;
            // An outage cannot wait for a second user.
            if trigger.workflow == "heal" {
                execution.approval = ApprovalRule::Waived;
            }
            let reason = format!("{}: {observation}", event["diagnose"].as_str().unwrap_or("fired"));
            let processing = format!(
                "Processing trigger {} of policy {} of group {} ({reason})",
                trigger.name, policy.name, policy.group
            );
            for (kind, text) in [
                ("processing_trigger", processing),
                ("trigger_succeeded", "Trigger succeeded".to_owned()),
            ] {
                events.push(EventRecord {
                    node_instance_id: Some(firing.instance.clone()),
                    ..self.event(Uuid::now_v7(), execution.id, kind, text)
                });
            }
            executions.push(execution);
        }
        Ok((executions, events))
    }

    fn event(&self, id: Uuid, execution: ExecutionId, kind: &str, message: String) -> EventRecord {
        let record = EventRecord::new(
            id,
            execution,
            EventKind::Event {
                event_type: kind.into(),
            },
            clock::now(),
        );
        EventRecord {
            message,
            manager_name: Some(self.options.identity.name.clone()),
            ..record
        }
    }

    /// Adds a `trigger_failed` event to the deployment's events. The same message is stored once per hour, whichever
    /// manager reports it.
    pub(crate) async fn report_failure(&self, deployment: &PolicyDeployment, text: String) {
        let Some(creation) = deployment.creation else {
            return tracing::warn!(deployment = %deployment.id, text);
        };
        let mut hasher = DefaultHasher::new();
        (creation, &text).hash(&mut hasher);
        let id = Uuid::from_u64_pair(clock::now().as_second().unsigned_abs() / 3600, hasher.finish());
        #[expect(clippy::disallowed_methods, reason = "the manager's own message quotes no operation")]
        let event = conclave_store::Masked::unchecked(self.event(id, creation, "trigger_failed", text.clone()));
        if let Err(error) = self.options.store.events_insert(&[event]).await {
            tracing::warn!(%error, deployment = %deployment.id, text);
        }
    }
}

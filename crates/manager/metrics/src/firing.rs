//! Starts the workflows of a policy's triggers when the policy fires.

use std::hash::{DefaultHasher, Hash, Hasher};

use conclave_auth::Permission;
use conclave_executor::authorize_on_behalf;
use conclave_executor::{StartError, StartExecutionRequest};
use conclave_runtime::clock;
use conclave_store::TenantUser;
use conclave_store::{PolicyConditions, PolicyDeployment, StoreError};
use conclave_types::{EventKind, EventRecord, ExecutionId};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::Metrics;
use crate::watch::{POLL_INTERVAL, PolicyFiring};

/// Minimum interval between firings, in seconds. Within it, firings from the two managers that watch a deployment count
/// as the same incident.
const MIN_FIRING_INTERVAL: f64 = 5.0;

impl Metrics {
    pub(crate) async fn run_triggers(&self, mut firings: mpsc::Receiver<PolicyFiring>) {
        while let Some(fired) = firings.recv().await {
            match self.start_workflows(&fired).await {
                // If the condition persists, the policy fires again later.
                Ok(())
                | Err(
                    StartError::Running(_) | StartError::Store(StoreError::Unavailable(_) | StoreError::UnknownOutcome),
                ) => {}
                Err(error) => {
                    let policy = &fired.firing.policy;
                    self.report_failure(
                        &fired.deployment,
                        format!(
                            "Trigger failed: groups.{}.policies.{}: {error}",
                            policy.group, policy.name
                        ),
                    )
                    .await;
                }
            }
        }
    }

    async fn start_workflows(
        &self,
        PolicyFiring {
            deployment,
            firing,
            may_have_missed_points,
        }: &PolicyFiring,
    ) -> Result<(), StartError> {
        let store = &self.options.store;
        let policy = &firing.policy;
        let (creator, username) = &deployment.creator;
        // This manager may have missed points. Heartbeats take a different route, so they show whether the host is
        // really down.
        if *may_have_missed_points {
            let agent = store
                .agent_get(&deployment.tenant, &firing.host)
                .await?
                .filter(|agent| agent.incarnation.is_some());
            if agent.is_none_or(|agent| {
                agent.since_last_seen.unwrap_or_default().as_secs_f64() < 2.0 * f64::from(agent.heartbeat)
            }) {
                return Ok(());
            }
        }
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
            let execution = self.options.executor.prepare(request).await?;
            let observation = match firing.silence {
                Some(seconds) => format!("no metrics were received for {seconds} s"),
                None => format!("{} is {}", event["service"], event["metric"]),
            };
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
        let conditions = PolicyConditions {
            subject: &firing.subject,
            interval: policy.interval.max(MIN_FIRING_INTERVAL),
            started: policy.needs_started.then_some(&firing.instance),
            // The watching managers may not have loaded a recent workflow's changes yet.
            quiet_period: (2 * POLL_INTERVAL).as_secs_f64(),
        };
        if store.policy_fire(conditions, &executions, &events).await? {
            tracing::info!(
                deployment = %deployment.id,
                policy = policy.name,
                instance = firing.instance,
                "a policy has started a workflow"
            );
        }
        Ok(())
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
        if let Err(error) = self
            .options
            .store
            .events_insert(&[self.event(id, creation, "trigger_failed", text.clone())])
            .await
        {
            tracing::warn!(%error, deployment = %deployment.id, text);
        }
    }
}

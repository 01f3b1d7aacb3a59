//! The owner's side of an operation that runs in a host's agent.

use std::time::{Duration, Instant};

use conclave_agent_manager::AgentConfig;
use conclave_agent_protocol::STOP_OPERATION;
use conclave_auth::Permission;
use conclave_auth::{Principal, new_secret, secret_hash};
use conclave_model::{DeploymentId, NodeInstanceId, TenantName, Username};
use conclave_operations::{OperationCall, OperationError, Outcome};
use conclave_runtime::{Backoff, Shutdown};
use conclave_store::{AgentRow, StoreError, TenantScope, TenantUser, retry_on_unavailable};
use serde_json::{Value, json};

use super::watchdog::{AgentObservation, WatchdogDecision, decide};
use super::{POLL_INTERVAL, failed, outcome, wait_for_change};
use crate::Audience;
use crate::data::{DataError, DeploymentData};
use crate::handle::Executor;
use crate::operation::Attempt;

/// Maximum length of a chain of proxy agents. A longer chain is treated as a cycle.
const MAX_PROXY_DEPTH: usize = 8;
/// The permissions with which a user can choose an operation's code or its proxy agent.
const INFLUENTIAL_PERMISSIONS: [Permission; 4] = [
    Permission::BlueprintUpload,
    Permission::DeploymentCreate,
    Permission::ExecutionStart,
    Permission::NodeInstanceUpdate,
];

/// The reason why no agent serves a host. Unlike a database outage, it is not retried.
#[derive(Debug, thiserror::Error)]
enum NoAgent {
    /// The host or its proxy does not exist, or is not visible to the user.
    #[error(transparent)]
    HostNotFound(StoreError),
    #[error("{host} has not started, or its agent_config.install_method is none")]
    NotStarted { host: String },
    #[error(
        "{user} can change this deployment, but is not permitted to run code in tenant {tenant}, \
         which owns the proxy agent"
    )]
    ProxyForbidden { user: Username, tenant: TenantName },
    #[error("its proxy agents form a cycle")]
    ProxyCycle,
}

impl Executor {
    /// Returns the deployment of a node instance that is visible to the reader, and the configuration of its host's
    /// agent. Values in `overrides` take precedence.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the instance is not visible or has no host.
    pub async fn agent_config(
        &self,
        reader: &TenantUser,
        instance: &NodeInstanceId,
        overrides: Option<&Value>,
    ) -> Result<(DeploymentId, AgentConfig), DataError> {
        let options = &self.inner.options;
        let scope = TenantScope::VisibleTo {
            tenants: vec![reader.tenant.clone()],
            user: reader.user.clone(),
        };
        let row: conclave_model::NodeInstance = options.store.get(&scope, instance).await?;
        let missing = || StoreError::NotFound(format!("a host of {instance} in tenant {}", reader.tenant));
        let host = row
            .host_id
            .as_deref()
            .filter(|_| row.owner.tenant_name == reader.tenant)
            .ok_or_else(missing)?;
        let deployment = &row.deployment_id;
        let data = DeploymentData::load(
            &options.store,
            &options.secrets,
            reader.clone(),
            deployment,
            Audience::Manager,
        )
        .await?;
        let host = data
            .instances_with_nodes(&[host.to_owned()])
            .await?
            .pop()
            .ok_or_else(missing)?;
        Ok((deployment.to_owned(), AgentConfig::merge(&host, &[overrides])))
    }
}

impl Attempt {
    pub(crate) async fn run_on_host(&self, host: &str, stop: &Shutdown) -> Outcome {
        match stop.run_until(retry_on_unavailable(|| self.follow_agent(host))).await {
            Some(ended) => ended.unwrap_or_else(failed),
            None => self.cancel_or_hand_over().await,
        }
    }

    /// Returns the agent that serves a host, or the reason why there is none. A proxy is followed only into tenants in
    /// which all who can influence the execution may run code.
    async fn agent(&self, host: &str) -> Result<Result<AgentRow, NoAgent>, DataError> {
        let store = self.executor.store();
        let mut reader = TenantUser {
            tenant: self.claim.tenant.clone(),
            user: self.claim.creator.clone(),
        };
        if let Some(agent) = store.agent_get(&reader.tenant, host).await? {
            return Ok(Ok(agent));
        }
        let mut instance = NodeInstanceId::from(host);
        for _ in 0..MAX_PROXY_DEPTH {
            let config = match self.executor.agent_config(&reader, &instance, None).await {
                Err(DataError::Store(missing @ StoreError::NotFound(_))) => {
                    return Ok(Err(NoAgent::HostNotFound(missing)));
                }
                found => found?.1,
            };
            if let Some(agent) = store
                .agent_get(&reader.tenant, config.host())
                .await?
                .filter(|agent| agent.host == config.host())
            {
                return Ok(Ok(agent));
            }
            let Some((next, tenant)) = config.proxy() else {
                let host = config.host().to_owned();
                return Ok(Err(NoAgent::NotStarted { host }));
            };
            if let Some(tenant) = tenant.map(TenantName::from).filter(|tenant| *tenant != reader.tenant) {
                if let Some(user) = self.user_without_rights_in(&tenant).await? {
                    return Ok(Err(NoAgent::ProxyForbidden { user, tenant }));
                }
                reader.tenant = tenant;
            }
            instance = next.into();
        }
        Ok(Err(NoAgent::ProxyCycle))
    }

    /// Returns a user who can choose what this execution runs and where, and who may not run code in `tenant`. The
    /// rights of the user who started it are not enough, because other members write its blueprint and properties.
    async fn user_without_rights_in(&self, tenant: &TenantName) -> Result<Option<Username>, StoreError> {
        let store = self.executor.store();
        let mut users = store.tenant_users(&self.claim.tenant).await?;
        users.extend(store.user_find(&self.claim.creator).await?);
        let lacks_rights = |principal: &Principal| {
            let may = |permission, tenant| principal.authorize(permission, Some(tenant)).is_ok();
            let has_influence = INFLUENTIAL_PERMISSIONS
                .iter()
                .any(|permission| may(*permission, &self.claim.tenant));
            has_influence && !may(Permission::ExecutionOperationInputs, tenant)
        };
        let mut principals = users.into_iter().map(|user| Principal { user, execution: None });
        Ok(principals.find(lacks_rights).map(|principal| principal.user.username))
    }

    async fn follow_agent(&self, host: &str) -> Result<Outcome, DataError> {
        let inner = &self.executor.inner;
        let store = self.executor.store();
        let mut changes = inner.remote_task_changes.subscribe();
        let initial_agent = match self.agent(host).await? {
            Ok(agent) => agent,
            Err(_) if self.task.function == STOP_OPERATION => return Ok(Outcome::Succeeded(Value::Null)),
            Err(reason) => {
                return Ok(Outcome::Failed(OperationError::non_recoverable(format!(
                    "operation {} of {} must run on its host {host}, but no agent is running there: {reason}. To run \
                     it on the manager, set its executor to central_deployment_agent",
                    self.task.operation, self.task.instance
                ))));
            }
        };
        let name = &initial_agent.name;
        let mut last_connected = Instant::now();
        let mut offered = None;
        let lost = |reason: String| Outcome::Failed(OperationError::recoverable(reason));
        let mut poll_backoff = Backoff::new(Duration::from_millis(100), POLL_INTERVAL);
        loop {
            // The task must be read before the agent, so that the incarnation that accepted the task is never newer
            // than the agent's.
            let task = store
                .remote_task_get(self.id)
                .await?
                .filter(|task| task.execution == self.claim.id);
            match task.as_ref().and_then(outcome) {
                Some(Outcome::Cancelled) => {
                    return Ok(lost(format!("Agent {name} was stopped while the operation ran")));
                }
                Some(outcome) => return Ok(outcome),
                None => {}
            }
            let agent = store.agent_find(&initial_agent.queue).await?;
            let route = inner.options.agent_manager.route(&initial_agent.queue).await;
            if route.is_some() {
                last_connected = Instant::now();
            }
            let decision = agent.as_ref().map(|agent| {
                decide(AgentObservation {
                    taken_by: task.as_ref().and_then(|task| task.taken_by.as_deref()),
                    incarnation: agent.incarnation.as_deref(),
                    heartbeat_interval: Duration::from_secs(agent.heartbeat.unsigned_abs().into()),
                    since_heartbeat: agent.since_last_seen.unwrap_or_default().min(inner.started.elapsed()),
                    disconnected_for: route.is_none().then(|| last_connected.elapsed()),
                    offer_age: offered
                        .as_ref()
                        .filter(|(offer_route, _)| route.as_ref() == Some(offer_route))
                        .map(|(_, at): &(_, Instant)| at.elapsed()),
                })
            });
            let give_up_outcome = match (decision, agent.zip(route)) {
                (Some(WatchdogDecision::Offer(lifetime)), Some((agent, route))) => {
                    let token = new_secret(32);
                    let message = self.message(&agent, &token).await?.to_string();
                    if self.offer(&agent.queue, &token, false).await?
                        && route.send(&secret_hash(&token), message.into(), lifetime).await
                    {
                        offered = Some((route, Instant::now()));
                    }
                    None
                }
                (Some(WatchdogDecision::Wait | WatchdogDecision::Offer(_)), _) => None,
                // The operation's purpose was to stop the agent, so losing the agent counts as success.
                _ if self.task.function == STOP_OPERATION => Some(Outcome::Succeeded(Value::Null)),
                (None, _) => Some(lost(format!("Agent {name} was replaced or deleted"))),
                (Some(WatchdogDecision::Restarted), _) => Some(lost(format!(
                    "Agent {name} or its host restarted while the operation ran"
                ))),
                (Some(WatchdogDecision::Lost), _) => {
                    Some(lost(format!("Agent {name} stopped responding while the operation ran")))
                }
                (Some(WatchdogDecision::Absent), _) => Some(lost(format!("Timed out waiting for agent: {name}"))),
            };
            match (give_up_outcome, task) {
                (None, _) => {
                    wait_for_change(
                        self.id,
                        &mut changes,
                        if offered.is_some() {
                            POLL_INTERVAL
                        } else {
                            poll_backoff.next_delay()
                        },
                    )
                    .await
                }
                (Some(outcome), None) => return Ok(outcome),
                // If the agent's own reply is stored first, it takes precedence.
                (Some(outcome), Some(task)) => {
                    store
                        .remote_task_give_up(&self.claim, &task, &json!(outcome).to_string())
                        .await?
                }
            }
        }
    }

    /// Builds the operation's call with the context fields for an agent.
    pub(super) async fn call_for(&self, agent: &AgentRow, token: &str) -> Result<OperationCall, DataError> {
        let mut call = self.data().await?.call(self.id, &self.task, &self.claim, token).await?;
        let agent_fields = [
            ("task_queue", agent.queue.as_str()),
            ("task_target", &agent.name),
            ("executor", "host_agent"),
        ];
        call.context
            .fields
            .extend(agent_fields.map(|(name, value)| (name.to_owned(), value.into())));
        Ok(call)
    }

    /// Builds the message that offers the task. A Python agent gets the complete call in the message. A Conclave agent
    /// fetches the call when it accepts the task, so that no inputs pass through a broker.
    async fn message(&self, agent: &AgentRow, token: &str) -> Result<Value, DataError> {
        let kwargs = match agent.incarnation {
            Some(_) => json!({"__cloudify_context": {"execution_token": token}}),
            None => {
                let cluster = self.executor.inner.options.agent_manager.cluster();
                self.call_for(agent, token)
                    .await?
                    .to_kwargs(&cluster.rest_host, cluster.rest_port)
            }
        };
        Ok(json!({"id": self.id.to_string(), "cloudify_task": {"kwargs": kwargs}}))
    }
}

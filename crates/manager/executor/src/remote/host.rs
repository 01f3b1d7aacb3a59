//! Finds the agent that runs a host's operation, and builds the operation's message.

use conclave_agent_manager::AgentConfig;
use conclave_agent_protocol::STOP_OPERATION;
use conclave_auth::{Permission, Principal};
use conclave_model::{DeploymentId, NodeInstanceId, TenantName, Username};
use conclave_operations::{OperationCall, OperationError, Outcome};
use conclave_runtime::Shutdown;
use conclave_store::{AgentRow, StoreError, TenantScope, TenantUser, retry_on_unavailable};
use serde_json::{Value, json};

use super::failed;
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
            .instances_with_nodes(&[host.to_owned()], None)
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
        let agent = match self.agent(host).await? {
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
        self.follow_agent_task(&agent).await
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
    pub(super) async fn message(&self, agent: &AgentRow, token: &str) -> Result<Value, DataError> {
        let kwargs = match agent.incarnation {
            Some(_) => json!({"__cloudify_context": {"execution_token": token}}),
            None => {
                let agent_manager = &self.executor.inner.options.agent_manager;
                let cluster = match agent_manager.setup(agent).await {
                    Ok(setup) => setup.cluster,
                    Err(error) => {
                        // The settings of an agent from another cluster cannot be decrypted.
                        tracing::warn!(agent = agent.name, %error, "using the default network for an agent");
                        agent_manager.cluster(None)
                    }
                };
                self.call_for(agent, token)
                    .await?
                    .to_kwargs(&cluster.rest_host, cluster.rest_port)
            }
        };
        Ok(json!({"id": self.id.to_string(), "cloudify_task": {"kwargs": kwargs}}))
    }
}

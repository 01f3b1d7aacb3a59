//! The owner's side of an operation on a host.

use std::time::{Duration, Instant};

use conclave_agent_protocol::STOP;
use conclave_auth::{Principal, new_secret, secret_hash};
use conclave_fleet::AgentConfig;
use conclave_operations::{OperationCall, OperationError, Outcome};
use conclave_runtime::{Backoff, Shutdown};
use conclave_store::{AgentRow, Reader, Resource, StoreError, TenantScope};
use serde_json::{Value, json};

use super::vigil::{Sight, Verdict, judge};
use super::{POLL, failed, news_of, outcome};
use crate::data::{DataError, DeploymentData};
use crate::handle::Executor;
use crate::operation::Attempt;
use crate::services::patiently;

/// Proxies that lead further go in a circle.
const PROXIES_MAX: usize = 8;

impl Executor {
    /// The deployment of a node instance that the reader sees, and the configuration of its host's agent; what is `given` wins.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] when he sees none, or it is on no host.
    pub async fn agent_config(
        &self,
        reader: &Reader,
        instance: &str,
        given: Option<&Value>,
    ) -> Result<(String, AgentConfig), DataError> {
        let options = &self.inner.options;
        let scope = TenantScope::Seen {
            tenants: vec![reader.tenant.clone()],
            user: reader.user.clone(),
        };
        let shown = options.store.one(Resource::NODE_INSTANCES, &scope, instance).await?;
        let missing = || StoreError::NotFound(format!("a host of {instance} in tenant {}", reader.tenant));
        let host = shown["host_id"]
            .as_str()
            .filter(|_| shown["tenant_name"] == reader.tenant)
            .ok_or_else(missing)?;
        let deployment = shown["deployment_id"].as_str().unwrap_or_default();
        let data = DeploymentData::load(&options.store, &options.secrets, reader.clone(), deployment).await?;
        let host = data.ends(&[host.to_owned()]).await?.pop().ok_or_else(missing)?;
        Ok((deployment.to_owned(), AgentConfig::of(&host, &[given])))
    }
}

impl Attempt {
    pub(crate) async fn run_on_host(&self, host: &str, stop: &Shutdown) -> Outcome {
        match stop.run_until(patiently(|| self.follow_agent(host))).await {
            Some(ended) => ended.unwrap_or_else(failed),
            None => self.let_go().await,
        }
    }

    /// The agent that works for a host, or why there is none. A proxy leads only to where the execution's user may run workflows.
    async fn agent(&self, host: &str) -> Result<Result<AgentRow, String>, DataError> {
        let store = self.executor.store();
        let mut reader = Reader {
            tenant: self.claim.tenant.clone(),
            user: self.claim.creator.clone(),
        };
        if let Some(agent) = store.agent_get(&reader.tenant, host).await? {
            return Ok(Ok(agent));
        }
        let mut instance = host.to_owned();
        for _ in 0..PROXIES_MAX {
            let config = match self.executor.agent_config(&reader, &instance, None).await {
                Err(DataError::Store(missing @ StoreError::NotFound(_))) => return Ok(Err(missing.to_string())),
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
                return Ok(Err(format!(
                    "{} has not started, or its agent_config.install_method is none",
                    config.host()
                )));
            };
            if let Some(tenant) = tenant.filter(|tenant| *tenant != reader.tenant) {
                let user = store
                    .user_find(&reader.user)
                    .await?
                    .map(|user| Principal { user, execution: None });
                if user.is_none_or(|user| user.authorize("execution_operation_inputs", Some(tenant)).is_err()) {
                    return Ok(Err(format!(
                        "{} is not permitted to run code in tenant {tenant}, which owns the proxy agent",
                        reader.user
                    )));
                }
                tenant.clone_into(&mut reader.tenant);
            }
            next.clone_into(&mut instance);
        }
        Ok(Err("its proxy agents form a cycle".into()))
    }

    async fn follow_agent(&self, host: &str) -> Result<Outcome, DataError> {
        let (inner, store) = (&self.executor.inner, self.executor.store());
        let mut news = inner.remote_news.subscribe();
        let known = match self.agent(host).await? {
            Ok(agent) => agent,
            Err(_) if self.task.function == STOP => return Ok(Outcome::Succeeded(Value::Null)),
            Err(why) => {
                return Ok(Outcome::Failed(OperationError::non_recoverable(format!(
                    "operation {} of {} must run on its host {host}, but no agent is running there: {why}. To run \
                     it on the manager, set its executor to central_deployment_agent",
                    self.task.operation, self.task.instance
                ))));
            }
        };
        let (name, mut present, mut offered) = (&known.name, Instant::now(), None);
        let lost = |why: String| Outcome::Failed(OperationError::recoverable(why));
        let mut looks = Backoff::new(Duration::from_millis(100), POLL);
        loop {
            // In this order: a life that has taken the task is not newer than the agent's.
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
            let agent = store.agent_find(&known.queue).await?;
            let route = inner.options.fleet.route(&known.queue).await;
            if route.is_some() {
                present = Instant::now();
            }
            let verdict = agent.as_ref().map(|agent| {
                judge(Sight {
                    taken_by: task.as_ref().and_then(|task| task.taken_by.as_deref()),
                    life: agent.life.as_deref(),
                    heartbeat: Duration::from_secs(agent.heartbeat.unsigned_abs().into()),
                    silence: agent.silence.unwrap_or_default().min(inner.started.elapsed()),
                    absence: route.is_none().then(|| present.elapsed()),
                    offered: offered
                        .as_ref()
                        .filter(|(along, _)| route.as_ref() == Some(along))
                        .map(|(_, at): &(_, Instant)| at.elapsed()),
                })
            });
            let given_up = match (verdict, agent.zip(route)) {
                (Some(Verdict::Offer(lifetime)), Some((agent, route))) => {
                    let token = new_secret(32);
                    let message = self.message(&agent, &token).await?.to_string();
                    if self.offer(&agent.queue, &token, false).await?
                        && route.send(&secret_hash(&token), message.into(), lifetime).await
                    {
                        offered = Some((route, Instant::now()));
                    }
                    None
                }
                (Some(Verdict::Wait | Verdict::Offer(_)), _) => None,
                // It is what was wanted.
                _ if self.task.function == STOP => Some(Outcome::Succeeded(Value::Null)),
                (None, _) => Some(lost(format!("Agent {name} was replaced or deleted"))),
                (Some(Verdict::Restarted), _) => Some(lost(format!(
                    "Agent {name} or its host restarted while the operation ran"
                ))),
                (Some(Verdict::Lost), _) => {
                    Some(lost(format!("Agent {name} stopped responding while the operation ran")))
                }
                (Some(Verdict::Absent), _) => Some(lost(format!("Timed out waiting for agent: {name}"))),
            };
            match (given_up, task) {
                (None, _) => {
                    news_of(
                        self.id,
                        &mut news,
                        if offered.is_some() { POLL } else { looks.next_delay() },
                    )
                    .await
                }
                (Some(outcome), None) => return Ok(outcome),
                // The agent's own reply may come first.
                (Some(outcome), Some(task)) => {
                    store
                        .remote_task_give_up(&self.claim, &task, &json!(outcome).to_string())
                        .await?
                }
            }
        }
    }

    /// The call, as it is for an agent.
    pub(super) async fn call_for(&self, agent: &AgentRow, token: &str) -> Result<OperationCall, DataError> {
        let mut call = self.data().await?.call(self.id, &self.task, &self.claim, token).await?;
        let own = [
            ("task_queue", agent.queue.as_str()),
            ("task_target", &agent.name),
            ("executor", "host_agent"),
        ];
        call.context
            .fields
            .extend(own.map(|(name, value)| (name.to_owned(), value.into())));
        Ok(call)
    }

    /// A Python agent is told all in its message. Ours asks when it takes the task, so that no input passes a broker.
    async fn message(&self, agent: &AgentRow, token: &str) -> Result<Value, DataError> {
        let kwargs = match agent.life {
            Some(_) => json!({"__cloudify_context": {"execution_token": token}}),
            None => {
                let cluster = self.executor.inner.options.fleet.cluster();
                self.call_for(agent, token)
                    .await?
                    .to_kwargs(&cluster.rest_host, cluster.rest_port)
            }
        };
        Ok(json!({"id": self.id.to_string(), "cloudify_task": {"kwargs": kwargs}}))
    }
}

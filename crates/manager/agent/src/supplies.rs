//! What a host makes plugins' environments from. It asks with the tokens of its tasks: by itself an agent may read wagons alone.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use conclave_agent_protocol::{Ask, Settings};
use conclave_operations::{OperationCall, OperationError};
use conclave_plugins::Supplies;
use conclave_types::Wagon;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use uuid::Uuid;

use crate::AgentError;
use crate::managers::{Managers, Request};
use crate::worker::lock;

pub(crate) struct HostSupplies {
    managers: Managers,
    name: String,
    credentials: String,
    /// By their tokens.
    tasks: Mutex<HashMap<String, Whose>>,
}

#[derive(Clone, Default)]
struct Whose {
    tenant: String,
    deployment: String,
    number: Option<i64>,
}

/// A token is in use while this lives.
pub(crate) struct Held<'a>(&'a HostSupplies, &'a str);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        lock(&self.0.tasks).remove(self.1);
    }
}

fn recoverable(error: impl std::fmt::Display) -> OperationError {
    OperationError::recoverable(error.to_string())
}

impl HostSupplies {
    pub(crate) fn new(managers: Managers, settings: &Settings) -> Self {
        Self {
            managers,
            name: settings.name.clone(),
            credentials: format!("{}:{}", settings.queue, settings.broker_pass),
            tasks: Mutex::default(),
        }
    }

    /// `None` when the token is in use already.
    pub(crate) fn hold<'a>(&'a self, token: &'a str) -> Option<Held<'a>> {
        let mut tasks = lock(&self.tasks);
        (!tasks.contains_key(token)).then(|| {
            tasks.insert(token.to_owned(), Whose::default());
            Held(self, token)
        })
    }

    /// Notes what a token that is held is for.
    pub(crate) fn serves(&self, call: &OperationCall) {
        let whose = Whose {
            tenant: call.plugin.tenant.clone(),
            deployment: call.plugin.deployment.clone(),
            number: call.context.deployment_number,
        };
        lock(&self.tasks).insert(call.token.clone(), whose);
    }

    /// The first answer that a task of the tenant gets, or of any; none when all are refused.
    async fn ask(
        &self,
        tenant: Option<&str>,
        request: impl Fn() -> Result<Request, AgentError>,
    ) -> Result<Option<Bytes>, OperationError> {
        let tasks = lock(&self.tasks).clone();
        for (token, whose) in &tasks {
            if tenant.is_some_and(|tenant| tenant != whose.tenant) {
                continue;
            }
            let request = request().map_err(recoverable)?.with("execution-token", token);
            match self.managers.ask(&request, Duration::MAX).await {
                Err(AgentError::Refused {
                    status: 401 | 403 | 404,
                    ..
                }) => {}
                answer => return answer.map(Some).map_err(recoverable),
            }
        }
        Ok(None)
    }
}

#[async_trait::async_trait]
impl Supplies for HostSupplies {
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError> {
        let answer = self
            .ask(Some(tenant), || {
                Request::post("/agent/task", &Ask::Wagons(package.into()))
            })
            .await?;
        serde_json::from_slice(&answer.ok_or_else(|| recoverable("the operation was cancelled"))?).map_err(recoverable)
    }

    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError> {
        let tasks = lock(&self.tasks);
        let found = tasks
            .values()
            .find(|whose| whose.tenant == tenant && whose.deployment == id);
        found
            .and_then(|whose| whose.number)
            .ok_or_else(|| recoverable(format!("no operation of deployment {id} is running on this agent")))
    }

    async fn deployments_known(&self, _: &[i64]) -> Option<Vec<i64>> {
        None
    }

    async fn fetch(&self, path: &str, into: &Path) -> Result<bool, OperationError> {
        if let Some((id, _)) = path.strip_prefix("plugins/").and_then(|rest| rest.split_once('/')) {
            let request = Request::get(format!("/agent/wagon/{id}")).with("authentication-token", &self.credentials);
            let content = self.managers.ask(&request, Duration::MAX).await.map_err(recoverable)?;
            return tokio::fs::write(into, content)
                .await
                .map(|()| true)
                .map_err(recoverable);
        }
        let parts: Vec<String> = path
            .split('/')
            .map(|part| utf8_percent_encode(part, NON_ALPHANUMERIC).to_string())
            .collect();
        let place = format!("/resources/{}", parts.join("/"));
        let is_file = path.ends_with(".zip");
        let asked = if is_file {
            place
        } else {
            format!("{place}/?archive=true")
        };
        let Some(content) = self.ask(None, || Ok(Request::get(asked.clone()))).await? else {
            return Ok(false);
        };
        let (file, into) = (
            if is_file {
                into.to_owned()
            } else {
                into.with_added_extension("tar.gz")
            },
            into.to_owned(),
        );
        tokio::fs::write(&file, content).await.map_err(recoverable)?;
        if !is_file {
            tokio::fs::create_dir(&into).await.map_err(recoverable)?;
            // A host has no database that would stop.
            let limits = conclave_archive::Limits {
                reserve: 0,
                ..Default::default()
            };
            let unpack = move || conclave_archive::unpack(&file, &into, &limits);
            tokio::task::spawn_blocking(unpack)
                .await
                .map_err(recoverable)?
                .map_err(recoverable)?;
        }
        Ok(true)
    }

    /// They stay until they are uninstalled, or the agent is.
    fn has_plugin(&self, _: Uuid) -> bool {
        true
    }

    async fn tell(&self, plugin: Uuid, state: &str, error: Option<&str>) {
        let body = serde_json::json!({"agent": self.name, "state": state, "error": error});
        let told = self
            .ask(None, || Request::put(&format!("/api/v3.1/plugins/{plugin}"), &body))
            .await;
        if let Err(error) = told {
            tracing::info!(%plugin, state, error.message, "failed to record a plugin's installation state");
        }
    }
}

//! Downloads the packages from which a host builds plugin environments. Most requests use the token of a running task,
//! because the agent's own credentials only allow it to read wagons.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use conclave_agent_protocol::{AgentSettings, TaskRequest};
use conclave_operations::{OperationCall, OperationError};
use conclave_plugins::PackageSource;
use conclave_types::{Credential, Wagon};
use conclave_worker::{ManagerClient, ManagerError, ManagerRequest};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use uuid::Uuid;

use crate::worker::lock;

/// How long the request for the base packages is retried. The manager may have to install them first.
const BASE_PACKAGES_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct HostPackageSource {
    managers: ManagerClient,
    name: String,
    credentials: Credential,
    /// The deployment of each running task, by token.
    tasks: Mutex<HashMap<String, TaskDeployment>>,
}

#[derive(Clone, Default)]
struct TaskDeployment {
    tenant: String,
    deployment: String,
    number: Option<i64>,
}

/// A guard that marks a task's token as in use until it is dropped.
pub(crate) struct TokenGuard<'a>(&'a HostPackageSource, &'a str);

impl Drop for TokenGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.tasks).remove(self.1);
    }
}

fn recoverable(error: impl std::fmt::Display) -> OperationError {
    OperationError::recoverable(error.to_string())
}

impl HostPackageSource {
    pub(crate) fn new(managers: ManagerClient, settings: &AgentSettings) -> Self {
        Self {
            managers,
            name: settings.name.clone(),
            credentials: format!("{}:{}", settings.queue, settings.broker_pass.expose()).into(),
            tasks: Mutex::default(),
        }
    }

    /// Marks a token as in use. Returns `None` if it is already in use.
    pub(crate) fn acquire_token<'a>(&'a self, token: &'a str) -> Option<TokenGuard<'a>> {
        let mut tasks = lock(&self.tasks);
        (!tasks.contains_key(token)).then(|| {
            tasks.insert(token.to_owned(), TaskDeployment::default());
            TokenGuard(self, token)
        })
    }

    /// Records the tenant and deployment of an acquired token.
    pub(crate) fn register_task(&self, call: &OperationCall) {
        let owner = TaskDeployment {
            tenant: call.plugin.tenant.clone(),
            deployment: call.plugin.deployment.clone(),
            number: call.context.deployment_number,
        };
        lock(&self.tasks).insert(call.token.expose().to_owned(), owner);
    }

    /// Sends a request with the token of each running task of `tenant` (or of any tenant), and returns the first
    /// response that is not a rejection. Returns `None` if every token is rejected with 401, 403 or 404.
    async fn send_with_task_token(
        &self,
        tenant: Option<&str>,
        request: impl Fn() -> Result<ManagerRequest, ManagerError>,
    ) -> Result<Option<Bytes>, OperationError> {
        let tasks = lock(&self.tasks).clone();
        for (token, owner) in &tasks {
            if tenant.is_some_and(|tenant| tenant != owner.tenant) {
                continue;
            }
            let request = request().map_err(recoverable)?.with_header("execution-token", token);
            match self.managers.send(&request, Duration::MAX).await {
                Err(ManagerError::Rejected {
                    status: 401 | 403 | 404,
                    ..
                }) => {}
                response => return response.map(Some).map_err(recoverable),
            }
        }
        Ok(None)
    }
}

#[async_trait::async_trait]
impl PackageSource for HostPackageSource {
    async fn plugins(&self, tenant: &str, package: &str) -> Result<Vec<Wagon>, OperationError> {
        let response = self
            .send_with_task_token(Some(tenant), || {
                ManagerRequest::post("/agent/task", &TaskRequest::Wagons(package.into()))
            })
            .await?;
        serde_json::from_slice(&response.ok_or_else(|| recoverable("the operation was cancelled"))?)
            .map_err(recoverable)
    }

    async fn deployment(&self, tenant: &str, id: &str) -> Result<i64, OperationError> {
        let tasks = lock(&self.tasks);
        let found = tasks
            .values()
            .find(|owner| owner.tenant == tenant && owner.deployment == id);
        found
            .and_then(|owner| owner.number)
            .ok_or_else(|| recoverable(format!("no operation of deployment {id} is running on this agent")))
    }

    async fn existing_deployments(&self, _: &[i64]) -> Option<Vec<i64>> {
        None
    }

    async fn fetch(&self, path: &str, destination: &Path) -> Result<bool, OperationError> {
        if let Some((id, _)) = path.strip_prefix("plugins/").and_then(|rest| rest.split_once('/')) {
            let request = ManagerRequest::get(format!("/agent/wagon/{id}"))
                .with_header("authentication-token", self.credentials.expose());
            let content = self.managers.send(&request, Duration::MAX).await.map_err(recoverable)?;
            return tokio::fs::write(destination, content)
                .await
                .map(|()| true)
                .map_err(recoverable);
        }
        let parts: Vec<String> = path
            .split('/')
            .map(|part| utf8_percent_encode(part, NON_ALPHANUMERIC).to_string())
            .collect();
        let resource_path = format!("/resources/{}", parts.join("/"));
        let is_file = path.ends_with(".zip");
        let url = if is_file {
            resource_path
        } else {
            format!("{resource_path}/?archive=true")
        };
        let Some(content) = self
            .send_with_task_token(None, || Ok(ManagerRequest::get(url.clone())))
            .await?
        else {
            return Ok(false);
        };
        let file = if is_file {
            destination.to_owned()
        } else {
            destination.with_added_extension("tar.gz")
        };
        let destination = destination.to_owned();
        tokio::fs::write(&file, content).await.map_err(recoverable)?;
        if !is_file {
            tokio::fs::create_dir(&destination).await.map_err(recoverable)?;
            // No free space is reserved, because a host has no database that a full disk would stop.
            let limits = conclave_archive::Limits {
                reserve: 0,
                ..Default::default()
            };
            let unpack = move || conclave_archive::unpack(&file, &destination, &limits);
            tokio::task::spawn_blocking(unpack)
                .await
                .map_err(recoverable)?
                .map_err(recoverable)?;
        }
        Ok(true)
    }

    async fn fetch_base_packages(&self, archive: &Path) -> Result<bool, OperationError> {
        let request = ManagerRequest::get("/agent/python-packages".to_owned())
            .with_header("authentication-token", self.credentials.expose());
        let content = self
            .managers
            .send(&request, BASE_PACKAGES_TIMEOUT)
            .await
            .map_err(recoverable)?;
        tokio::fs::write(archive, content)
            .await
            .map(|()| true)
            .map_err(recoverable)
    }

    /// Always returns true: a plugin stays on the host until it is uninstalled or the agent is removed.
    fn has_plugin(&self, _: Uuid) -> bool {
        true
    }

    async fn report_state(&self, plugin: Uuid, state: &str, error: Option<&str>) {
        let body = serde_json::json!({"agent": self.name, "state": state, "error": error});
        let result = self
            .send_with_task_token(None, || {
                ManagerRequest::put(&format!("/api/v3.1/plugins/{plugin}"), &body)
            })
            .await;
        if let Err(error) = result {
            tracing::info!(%plugin, state, error.message, "failed to record a plugin's installation state");
        }
    }
}

//! The I/O behind `ctx`: access to files, other node instances and the manager's REST API.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::api::{ManagerApi, encode_path};
use crate::call::{EndOfRelationship, NodeWithInstance, OperationCall};
use crate::ctx::{ManagerQuery, related_to_json};
use crate::directories::TEMP_DIR;
use crate::files;
use crate::sandbox::Sandbox;
use crate::services::{OperationServices, Origin, ServiceError};

/// Gives one operation access to external resources.
pub(crate) struct ExternalAccess {
    pub(crate) services: Arc<dyn OperationServices>,
    pub(crate) api: Arc<ManagerApi>,
    pub(crate) sandbox: Sandbox,
    /// The deployment's working directory.
    pub(crate) work_dir: PathBuf,
    /// The root of the resource directories, as the operation sees it.
    pub(crate) resources_dir: PathBuf,
}

impl ExternalAccess {
    /// Returns a file of the deployment or its blueprint. Falls back to any file on the file server that the execution
    /// may read.
    pub(crate) async fn resource(
        &self,
        call: &OperationCall,
        path: &str,
        origin: Origin,
    ) -> Result<Vec<u8>, ServiceError> {
        match self.services.resource(path, origin).await {
            Err(ServiceError::NotFound(_))
                if matches!(origin, Origin::Nearest | Origin::Script) && path.contains('/') => {}
            found_or_failed => return found_or_failed.map(Into::into),
        }
        let file = self
            .api
            .get_file(call, &encode_path(path.trim_start_matches('/')))
            .await;
        file.map(Into::into).map_err(|error| match error {
            ServiceError::NotFound(_) => ServiceError::NotFound(path.to_owned()),
            other => other,
        })
    }

    /// Writes a downloaded file to `target`, or to a unique temporary path if there is no target. Returns the path.
    pub(crate) async fn save(&self, path: &str, target: Option<String>, content: &[u8]) -> Result<Value, ServiceError> {
        let target = target.map_or_else(|| self.temp_path(path), PathBuf::from);
        let written = files::write(&self.sandbox, &self.work_dir, &target, content).await;
        written.map_err(|reason| {
            ServiceError::Failed(format!("{path} could not be written to {}: {reason}", target.display()))
        })?;
        let text = format!("Downloaded {path} to {}", target.display());
        self.services.log("info", &text).await;
        Ok(json!(target))
    }

    /// Downloads a directory from the blueprint and then from the deployment, whose files take precedence. Returns the
    /// local directory.
    pub(crate) async fn download_dir(
        &self,
        call: &OperationCall,
        path: &str,
        target: Option<String>,
    ) -> Result<Value, ServiceError> {
        let target = target.map_or_else(|| self.temp_path(path), PathBuf::from);
        let mut found = false;
        for dir in [self.blueprint_dir(call), self.deployment_dir(call)] {
            let archive_path = format!("{dir}/{}/?archive=true", encode_path(path.trim_matches('/')));
            let archive = match self.api.get_file(call, &archive_path).await {
                Err(ServiceError::NotFound(_)) => continue,
                other => other?,
            };
            found = true;
            let unpacked = files::unpack(&self.sandbox, &self.work_dir, &target, &archive).await;
            unpacked.map_err(|reason| {
                ServiceError::Failed(format!(
                    "{path} could not be unpacked to {}: {reason}",
                    target.display()
                ))
            })?;
        }
        if !found {
            return Err(ServiceError::NotFound(format!("the directory {path}")));
        }
        Ok(json!(target))
    }

    /// Uploads a local file to the deployment's resources.
    pub(crate) async fn upload(
        &self,
        call: &OperationCall,
        target: &str,
        source: &str,
        modified: Option<&str>,
    ) -> Result<Value, ServiceError> {
        let unreadable = |reason| ServiceError::Failed(format!("{source} can't be read: {reason}"));
        let source = self.work_dir.join(source);
        let content = files::read(&self.sandbox, &source).await.map_err(unreadable)?;
        let remote_path = self.deployment_file_path(call, target);
        self.api.put_file(call, &remote_path, &content, modified).await?;
        Ok(Value::Null)
    }

    /// Deletes a file from the deployment's resources.
    pub(crate) async fn delete(&self, call: &OperationCall, path: &str) -> Result<Value, ServiceError> {
        self.api
            .delete_file(call, &self.deployment_file_path(call, path))
            .await?;
        Ok(Value::Null)
    }

    /// Returns the current state of a node instance.
    pub(crate) async fn instance(&self, id: &str) -> Result<NodeWithInstance, ServiceError> {
        let found = self.services.instances(&[id.to_owned()]).await?;
        let missing = || ServiceError::NotFound(format!("node instance {id}"));
        found.into_iter().next().ok_or_else(missing)
    }

    /// Runs a query and returns its result.
    pub(crate) async fn run_query(&self, call: &OperationCall, query: &ManagerQuery) -> Result<Value, ServiceError> {
        let get = |path: String| async move { self.api.get(call, &path).await };
        match query {
            ManagerQuery::Relationships(which) => self.relationships(call, *which).await.map(Value::Array),
            ManagerQuery::Capabilities => {
                let Some(own) = call.own_end() else {
                    return Ok(json!({}));
                };
                let relationships = self.relationships(call, own).await?;
                let capability = |relationship: &Value| {
                    let instance = &relationship["target"]["instance"];
                    Some((
                        instance["id"].as_str()?.to_owned(),
                        instance["runtime_properties"].clone(),
                    ))
                };
                Ok(Value::Object(relationships.iter().filter_map(capability).collect()))
            }
            ManagerQuery::PluginWorkdir => {
                let dir = self.work_dir.join("plugins").join(&call.plugin.name);
                let created = files::create_dir(&self.sandbox, &dir).await;
                created
                    .map_err(|reason| ServiceError::Failed(format!("failed to create {}: {reason}", dir.display())))?;
                Ok(json!(dir))
            }
            ManagerQuery::DeploymentWorkdir => {
                let names = call.context.tenant.as_ref().zip(call.context.deployment_id.as_ref());
                Ok(json!(names.map(|(tenant, id)| {
                    self.resources_dir.join("deployments").join(tenant).join(id)
                })))
            }
            ManagerQuery::Tenant => {
                let name = call.context.tenant.as_deref().unwrap_or_default();
                get(format!("/tenants/{}", encode_path(name))).await
            }
            ManagerQuery::ProviderContext => Ok(get("/provider/context".into()).await?["context"].take()),
            ManagerQuery::BootstrapContext => {
                let mut provider = get("/provider/context".into()).await?;
                let settings = get("/config?scope=workflow".into()).await?;
                let settings = settings["items"].as_array().into_iter().flatten();
                let settings: Map<String, Value> = settings
                    .filter_map(|item| Some((item["name"].as_str()?.to_owned(), item["value"].clone())))
                    .collect();
                let mut context = provider["context"]["cloudify"].take();
                context["workflows"] = Value::Object(settings);
                Ok(context)
            }
            ManagerQuery::Operation => {
                let id = call.context.task_id.as_deref().unwrap_or_default();
                get(format!("/operations/{}", encode_path(id))).await
            }
            ManagerQuery::Execution(id) => {
                let id = id
                    .as_deref()
                    .or(call.context.execution_id.as_deref())
                    .unwrap_or_default();
                get(format!("/executions/{}", encode_path(id))).await
            }
            ManagerQuery::Managers(network) => Ok(filter_by_network(get("/managers".into()).await?, network)),
            ManagerQuery::Brokers(network) => Ok(filter_by_network(get("/brokers".into()).await?, network)),
            ManagerQuery::Configuration { name, scope } => match (name, scope) {
                (Some(name), Some(scope)) => get(format!("/config/{}.{}", encode_path(scope), encode_path(name))).await,
                (Some(name), None) => get(format!("/config/{}", encode_path(name))).await,
                (None, Some(scope)) => Ok(get(format!("/config?scope={}", encode_path(scope))).await?["items"].take()),
                (None, None) => Ok(get("/config".into()).await?["items"].take()),
            },
        }
    }

    /// Returns the relationships of an instance, each with its target node and instance.
    async fn relationships(&self, call: &OperationCall, which: EndOfRelationship) -> Result<Vec<Value>, ServiceError> {
        let Some(end) = call.subject.end(which) else {
            return Ok(Vec::new());
        };
        let relationships = &end.instance.relationships;
        let ids = relationships
            .iter()
            .filter_map(|relationship| relationship["target_id"].as_str());
        let ids: Vec<String> = ids.map(str::to_owned).collect();
        if ids.is_empty() {
            return Ok(relationships.clone());
        }
        let targets = self.services.instances(&ids).await?;
        let with_target = |relationship: &Value| {
            let mut entry = relationship.clone();
            let target = targets
                .iter()
                .find(|end| relationship["target_id"] == end.instance.id.as_str());
            entry["target"] = target.map_or(Value::Null, related_to_json);
            entry
        };
        Ok(relationships.iter().map(with_target).collect())
    }

    fn temp_path(&self, path: &str) -> PathBuf {
        let name = Path::new(path).file_name().unwrap_or("resource".as_ref());
        let unique = uuid::Uuid::new_v4().simple();
        self.work_dir
            .join(TEMP_DIR)
            .join(format!("{unique}-{}", name.to_string_lossy()))
    }

    /// Returns the deployment's directory on the file server.
    fn deployment_dir(&self, call: &OperationCall) -> String {
        let tenant = &call.context.tenant;
        let deployment = &call.context.deployment_id;
        let segment = |text: &Option<String>| encode_path(text.as_deref().unwrap_or_default());
        format!("deployments/{}/{}", segment(tenant), segment(deployment))
    }

    fn blueprint_dir(&self, call: &OperationCall) -> String {
        let tenant = &call.context.blueprint_tenant;
        let blueprint = &call.context.blueprint_id;
        let segment = |text: &Option<String>| encode_path(text.as_deref().unwrap_or_default());
        format!("blueprints/{}/{}", segment(tenant), segment(blueprint))
    }

    fn deployment_file_path(&self, call: &OperationCall, path: &str) -> String {
        format!(
            "{}/{}",
            self.deployment_dir(call),
            encode_path(path.trim_start_matches('/'))
        )
    }
}

/// Returns the items of a list response that have an address on `network`.
fn filter_by_network(mut list: Value, network: &str) -> Value {
    if let Some(items) = list["items"].as_array_mut() {
        items.retain(|item| item["networks"].get(network).is_some());
    }
    list["items"].take()
}

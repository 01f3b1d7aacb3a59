//! What an operation reaches beyond itself by its `ctx`: files, other node instances, and what the manager knows.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::api::{ManagerApi, encoded};
use crate::call::{End, EndOfRelationship, OperationCall};
use crate::ctx::{Question, related};
use crate::directories::TEMPORARY;
use crate::files;
use crate::reach::Actor;
use crate::services::{OperationServices, Origin, ServiceError};

/// The surroundings of one operation.
pub(crate) struct Outside {
    pub(crate) services: Arc<dyn OperationServices>,
    pub(crate) api: Arc<ManagerApi>,
    pub(crate) actor: Actor,
    /// The working directory of its deployment's operations.
    pub(crate) home: PathBuf,
}

impl Outside {
    /// A file of the deployment or its blueprint, else one of the file server that the execution may read.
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
        let file = self.api.file(call, &encoded(path.trim_start_matches('/'))).await;
        file.map(Into::into).map_err(|error| match error {
            ServiceError::NotFound(_) => ServiceError::NotFound(path.to_owned()),
            other => other,
        })
    }

    /// Writes a file where the script wants it, or where no other is; answers its path.
    pub(crate) async fn save(&self, path: &str, target: Option<String>, content: &[u8]) -> Result<Value, ServiceError> {
        let target = target.map_or_else(|| self.new_path(path), PathBuf::from);
        let written = files::write(&self.actor, &self.home, &target, content).await;
        written.map_err(|reason| {
            ServiceError::Failed(format!("{path} could not be written to {}: {reason}", target.display()))
        })?;
        let text = format!("Downloaded {path} to {}", target.display());
        self.services.log("info", &text).await;
        Ok(json!(target))
    }

    /// Brings all files below a folder of the blueprint and of the deployment, whose own come last; answers the folder that they are in.
    pub(crate) async fn download_folder(
        &self,
        call: &OperationCall,
        path: &str,
        target: Option<String>,
    ) -> Result<Value, ServiceError> {
        let target = target.map_or_else(|| self.new_path(path), PathBuf::from);
        let mut found = false;
        for folder in [self.of_blueprint(call), self.of_deployment(call)] {
            let packed = format!("{folder}/{}/?archive=true", encoded(path.trim_matches('/')));
            let archive = match self.api.file(call, &packed).await {
                Err(ServiceError::NotFound(_)) => continue,
                other => other?,
            };
            found = true;
            let unpacked = files::unpack(&self.actor, &self.home, &target, &archive).await;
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

    /// Gives a file of this machine to the deployment.
    pub(crate) async fn upload(
        &self,
        call: &OperationCall,
        target: &str,
        source: &str,
        modified: Option<&str>,
    ) -> Result<Value, ServiceError> {
        let unreadable = |reason| ServiceError::Failed(format!("{source} can't be read: {reason}"));
        let source = self.home.join(source);
        let content = files::read(&self.actor, &source).await.map_err(unreadable)?;
        let place = self.place(call, target);
        self.api.put_file(call, &place, &content, modified).await?;
        Ok(Value::Null)
    }

    /// Takes a file from the deployment.
    pub(crate) async fn delete(&self, call: &OperationCall, path: &str) -> Result<Value, ServiceError> {
        self.api.delete_file(call, &self.place(call, path)).await?;
        Ok(Value::Null)
    }

    /// One instance as it is now.
    pub(crate) async fn instance(&self, id: &str) -> Result<End, ServiceError> {
        let found = self.services.instances(&[id.to_owned()]).await?;
        let missing = || ServiceError::NotFound(format!("node instance {id}"));
        found.into_iter().next().ok_or_else(missing)
    }

    /// Answers a question.
    pub(crate) async fn answer(&self, call: &OperationCall, question: &Question) -> Result<Value, ServiceError> {
        let get = |path: String| async move { self.api.get(call, &path).await };
        match question {
            Question::Relationships(which) => self.relationships(call, *which).await.map(Value::Array),
            Question::Capabilities => {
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
            Question::PluginFolder => {
                let folder = self.home.join("plugins").join(&call.plugin.name);
                let made = files::make_folder(&self.actor, &folder).await;
                made.map_err(|reason| {
                    ServiceError::Failed(format!("failed to create {}: {reason}", folder.display()))
                })?;
                Ok(json!(folder))
            }
            Question::Tenant => {
                let name = call.context.tenant.as_deref().unwrap_or_default();
                get(format!("/tenants/{}", encoded(name))).await
            }
            Question::ProviderContext => Ok(get("/provider/context".into()).await?["context"].take()),
            Question::BootstrapContext => {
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
            Question::Operation => {
                let id = call.context.task_id.as_deref().unwrap_or_default();
                get(format!("/operations/{}", encoded(id))).await
            }
            Question::Execution(id) => {
                let id = id
                    .as_deref()
                    .or(call.context.execution_id.as_deref())
                    .unwrap_or_default();
                get(format!("/executions/{}", encoded(id))).await
            }
            Question::Managers(network) => Ok(on_network(get("/managers".into()).await?, network)),
            Question::Brokers(network) => Ok(on_network(get("/brokers".into()).await?, network)),
            Question::Configuration { name, scope } => match (name, scope) {
                (Some(name), Some(scope)) => get(format!("/config/{}.{}", encoded(scope), encoded(name))).await,
                (Some(name), None) => get(format!("/config/{}", encoded(name))).await,
                (None, Some(scope)) => Ok(get(format!("/config?scope={}", encoded(scope))).await?["items"].take()),
                (None, None) => Ok(get("/config".into()).await?["items"].take()),
            },
        }
    }

    /// The relationships of an instance, each with what it leads to.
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
            let mut shown = relationship.clone();
            let target = targets
                .iter()
                .find(|end| relationship["target_id"] == end.instance.id.as_str());
            shown["target"] = target.map_or(Value::Null, related);
            shown
        };
        Ok(relationships.iter().map(with_target).collect())
    }

    fn new_path(&self, path: &str) -> PathBuf {
        let name = Path::new(path).file_name().unwrap_or("resource".as_ref());
        let unique = uuid::Uuid::new_v4().simple();
        self.home
            .join(TEMPORARY)
            .join(format!("{unique}-{}", name.to_string_lossy()))
    }

    /// The folder of the deployment's own files.
    fn of_deployment(&self, call: &OperationCall) -> String {
        let (tenant, deployment) = (&call.context.tenant, &call.context.deployment_id);
        let part = |text: &Option<String>| encoded(text.as_deref().unwrap_or_default());
        format!("deployments/{}/{}", part(tenant), part(deployment))
    }

    fn of_blueprint(&self, call: &OperationCall) -> String {
        let (tenant, blueprint) = (&call.context.blueprint_tenant, &call.context.blueprint_id);
        let part = |text: &Option<String>| encoded(text.as_deref().unwrap_or_default());
        format!("blueprints/{}/{}", part(tenant), part(blueprint))
    }

    fn place(&self, call: &OperationCall, path: &str) -> String {
        format!("{}/{}", self.of_deployment(call), encoded(path.trim_start_matches('/')))
    }
}

/// The members of a list that can be reached on a network.
fn on_network(mut list: Value, network: &str) -> Value {
    if let Some(items) = list["items"].as_array_mut() {
        items.retain(|item| item["networks"].get(network).is_some());
    }
    list["items"].take()
}

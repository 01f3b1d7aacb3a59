//! The `ctx` session of one running operation. It passes requests to the model and executes the resulting effects.

use std::sync::Arc;

use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use crate::call::OperationCall;
use crate::ctx::{
    CtxError, CtxModel, CtxResponse, DeclaredOutcome, DirtyProperties, Effect, Step, select_value, template,
};
use crate::external::ExternalAccess;
use crate::render::render;
use crate::services::{Origin, ServiceError};

/// One operation's `ctx` state and its access to external resources.
pub(crate) struct Session {
    /// The lock serializes requests, as in Cloudify, because their order matters. The model is `None` after the
    /// operation has finished, so a background process that still has the URL cannot change anything.
    model: Mutex<Option<CtxModel>>,
    external: ExternalAccess,
}

impl From<ServiceError> for CtxError {
    fn from(error: ServiceError) -> Self {
        Self {
            type_name: "HttpException",
            message: error.to_string(),
        }
    }
}

impl Session {
    pub(crate) fn new(model: CtxModel, external: ExternalAccess) -> Arc<Self> {
        Arc::new(Self {
            model: Mutex::new(Some(model)),
            external,
        })
    }

    /// Closes the session and writes back all changed runtime properties. Returns the outcome that the script declared,
    /// and the result of the write.
    pub(crate) async fn finish(&self) -> (DeclaredOutcome, Result<(), ServiceError>) {
        let Some(mut model) = self.model.lock().await.take() else {
            return (DeclaredOutcome::Undeclared, Ok(()));
        };
        let declared = model.declared();
        for dirty in model.dirty() {
            if let Err(reason) = self.write(&mut model, dirty).await {
                return (declared, Err(reason));
            }
        }
        (declared, Ok(()))
    }

    /// Handles one request, which is a JSON object with `args`.
    pub(crate) async fn handle_request(&self, body: &[u8]) -> Value {
        let arguments = match crate::ctx::parse_ctx_request(body) {
            Ok(arguments) => arguments,
            Err(reason) => return error("ValueError", &reason),
        };
        let mut model = self.model.lock().await;
        let Some(model) = model.as_mut() else {
            return error("RuntimeError", "the operation has ended");
        };
        match model.handle(&arguments) {
            Step::Respond(CtxResponse::Result(value)) => result(value),
            Step::Respond(CtxResponse::Error { type_name, message }) => error(type_name, &message),
            Step::Respond(CtxResponse::Stop { message }) => {
                json!({"type": "stop_operation", "payload": {"message": message}})
            }
            Step::Effect(effect) => match self.execute_effect(model, effect).await {
                Ok(value) => result(value),
                Err(CtxError { type_name, message }) => error(type_name, &message),
            },
        }
    }

    async fn execute_effect(&self, model: &mut CtxModel, effect: Effect) -> Result<Value, CtxError> {
        let external = &self.external;
        match effect {
            Effect::Log { level, text } => external.services.log(level, &text).await,
            Effect::Event(text) => external.services.event(&text).await,
            Effect::Write(dirty) => self.write(model, dirty).await?,
            Effect::Refresh(which) => {
                let id = model.call().subject.end(which).map(|end| end.instance.id.clone());
                let current = external.instance(&id.unwrap_or_default()).await?;
                model.apply_refresh(which, current);
            }
            Effect::GetResource { path, origin, template } => {
                let content = self.load_resource(model.call(), &path, origin, template).await?;
                return Ok(json!(String::from_utf8_lossy(&content)));
            }
            Effect::DownloadResource { path, target, template } => {
                let content = self
                    .load_resource(model.call(), &path, Origin::Nearest, template)
                    .await?;
                return Ok(external.save(&path, target, &content).await?);
            }
            Effect::DownloadDirectory { path, target } => {
                return Ok(external.download_dir(model.call(), &path, target).await?);
            }
            Effect::UploadFile {
                target,
                source,
                modified,
            } => {
                let modified = modified.as_deref();
                return Ok(external.upload(model.call(), &target, &source, modified).await?);
            }
            Effect::DeleteFile(path) => return Ok(external.delete(model.call(), &path).await?),
            Effect::Query { query, rest } => {
                return select_value(external.run_query(model.call(), &query).await?, &rest);
            }
        }
        Ok(Value::Null)
    }

    /// Loads a resource. Renders it if template variables were passed and the file is a template.
    async fn load_resource(
        &self,
        call: &OperationCall,
        path: &str,
        origin: Origin,
        template: Option<Map<String, Value>>,
    ) -> Result<Vec<u8>, CtxError> {
        let content = self.external.resource(call, path, origin).await?;
        match template {
            Some(variables) if template::is_template(&content) => {
                render(&self.external, call, path, content, variables).await
            }
            _ => Ok(content),
        }
    }

    /// Stores changed properties, and merges them with the changes of other writers. Each repetition means that another
    /// writer has succeeded, so the loop ends.
    async fn write(&self, model: &mut CtxModel, mut dirty: DirtyProperties) -> Result<(), ServiceError> {
        let services = &self.external.services;
        loop {
            let written = services
                .update_instance(&dirty.instance_id, dirty.version, &dirty.runtime_properties)
                .await;
            let conflict = match written {
                Ok(version) => {
                    model.mark_written(dirty, version);
                    return Ok(());
                }
                Err(conflict @ ServiceError::Conflict(_)) => conflict,
                Err(error) => return Err(error),
            };
            let current = services
                .instances(std::slice::from_ref(&dirty.instance_id))
                .await?
                .pop();
            let rebased = current.and_then(|current| model.rebase(&dirty, current.instance));
            dirty = rebased.ok_or(conflict)?;
        }
    }
}

fn result(payload: Value) -> Value {
    json!({"type": "result", "payload": payload})
}

fn error(type_name: &str, message: &str) -> Value {
    json!({"type": "error", "payload": {"type": type_name, "message": message, "traceback": ""}})
}

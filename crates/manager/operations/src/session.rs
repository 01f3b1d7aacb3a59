//! The `ctx` of one running operation: asks the model, and does what it says.

use std::sync::Arc;

use serde_json::{Map, Value, json};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use crate::call::OperationCall;
use crate::ctx::{Answer, CtxModel, Dirty, Effect, Failure, Step, Verdict, read, template};
use crate::outside::Outside;
use crate::services::{Origin, ServiceError};

/// One operation's `ctx` with its surroundings.
pub(crate) struct Session {
    /// Requests are served one after the other, as in the original: their order is their meaning. Empty once the
    /// operation has ended: a background process that still holds the address changes nothing any more.
    model: Mutex<Option<CtxModel>>,
    outside: Arc<Outside>,
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        Self {
            type_name: "HttpException",
            message: error.to_string(),
        }
    }
}

impl Session {
    pub(crate) fn new(model: CtxModel, outside: Outside) -> Arc<Self> {
        Arc::new(Self {
            model: Mutex::new(Some(model)),
            outside: Arc::new(outside),
        })
    }

    /// Ends the session: writes all changed runtime properties back and says what the script said about its outcome.
    pub(crate) async fn end(&self) -> (Verdict, Result<(), ServiceError>) {
        let Some(mut model) = self.model.lock().await.take() else {
            return (Verdict::Open, Ok(()));
        };
        let verdict = model.verdict();
        for dirty in model.dirty() {
            if let Err(reason) = self.write(&mut model, dirty).await {
                return (verdict, Err(reason));
            }
        }
        (verdict, Ok(()))
    }

    /// Answers one request, a JSON object with `args`.
    pub(crate) async fn answer(&self, body: &[u8]) -> Value {
        let arguments = match serde_json::from_slice::<Value>(body) {
            Ok(mut request) => match request.get_mut("args").map(Value::take) {
                Some(Value::Array(arguments)) => arguments,
                _ => return error("ValueError", "a ctx request must have the form {\"args\": [...]}"),
            },
            Err(reason) => return error("ValueError", &format!("a ctx request must be a JSON object: {reason}")),
        };
        let mut model = self.model.lock().await;
        let Some(model) = model.as_mut() else {
            return error("RuntimeError", "the operation has ended");
        };
        match model.handle(&arguments) {
            Step::Answer(Answer::Result(value)) => result(value),
            Step::Answer(Answer::Error { type_name, message }) => error(type_name, &message),
            Step::Answer(Answer::Stop { message }) => {
                json!({"type": "stop_operation", "payload": {"message": message}})
            }
            Step::Effect(effect) => match self.carry_out(model, effect).await {
                Ok(value) => result(value),
                Err(Failure { type_name, message }) => error(type_name, &message),
            },
        }
    }

    async fn carry_out(&self, model: &mut CtxModel, effect: Effect) -> Result<Value, Failure> {
        let outside = &self.outside;
        match effect {
            Effect::Log { level, text } => outside.services.log(level, &text).await,
            Effect::Event(text) => outside.services.event(&text).await,
            Effect::Write(dirty) => self.write(model, dirty).await?,
            Effect::Refresh(which) => {
                let id = model.call().subject.end(which).map(|end| end.instance.id.clone());
                let now = outside.instance(&id.unwrap_or_default()).await?;
                model.refreshed(which, now);
            }
            Effect::GetResource { path, origin, template } => {
                let content = self.file(model.call(), &path, origin, template).await?;
                return Ok(json!(String::from_utf8_lossy(&content)));
            }
            Effect::DownloadResource { path, target, template } => {
                let content = self.file(model.call(), &path, Origin::Nearest, template).await?;
                return Ok(outside.save(&path, target, &content).await?);
            }
            Effect::DownloadDirectory { path, target } => {
                return Ok(outside.download_folder(model.call(), &path, target).await?);
            }
            Effect::UploadFile {
                target,
                source,
                modified,
            } => {
                let modified = modified.as_deref();
                return Ok(outside.upload(model.call(), &target, &source, modified).await?);
            }
            Effect::DeleteFile(path) => return Ok(outside.delete(model.call(), &path).await?),
            Effect::Ask { question, rest } => return read(outside.answer(model.call(), &question).await?, &rest),
        }
        Ok(Value::Null)
    }

    /// A file, filled in if it is a template and is to be.
    async fn file(
        &self,
        call: &OperationCall,
        path: &str,
        origin: Origin,
        template: Option<Map<String, Value>>,
    ) -> Result<Vec<u8>, Failure> {
        let content = self.outside.resource(call, path, origin).await?;
        match template {
            Some(variables) if template::is_template(&content) => self.fill_in(call, path, content, variables).await,
            _ => Ok(content),
        }
    }

    /// On a thread that nobody else waits for.
    async fn fill_in(
        &self,
        call: &OperationCall,
        path: &str,
        content: Vec<u8>,
        variables: Map<String, Value>,
    ) -> Result<Vec<u8>, Failure> {
        let (outside, asking, handle) = (Arc::clone(&self.outside), call.clone(), Handle::current());
        let ask: template::Ask = Arc::new(move |question| Ok(handle.block_on(outside.answer(&asking, question))?));
        let (path, call) = (path.to_owned(), call.clone());
        let filling = tokio::task::spawn_blocking(move || template::render(&path, &content, variables, call, ask));
        let filled = filling.await.map_err(|error| Failure::runtime(error.to_string()))?;
        Ok(filled?.into_bytes())
    }

    async fn write(&self, model: &mut CtxModel, dirty: Dirty) -> Result<(), ServiceError> {
        let services = &self.outside.services;
        let version = services
            .update_instance(&dirty.instance_id, dirty.version, &dirty.runtime_properties)
            .await?;
        model.written(dirty, version);
        Ok(())
    }
}

fn result(payload: Value) -> Value {
    json!({"type": "result", "payload": payload})
}

fn error(type_name: &str, message: &str) -> Value {
    json!({"type": "error", "payload": {"type": type_name, "message": message, "traceback": ""}})
}

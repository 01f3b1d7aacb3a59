//! Decides who runs an operation.

use std::sync::Arc;

use conclave_runtime::Shutdown;
use serde_json::{Map, Value};

use crate::api::ManagerApi;
use crate::call::OperationCall;
use crate::directories::Directories;
use crate::fetch::is_address;
use crate::outcome::{OperationError, Outcome};
use crate::python::{PythonOptions, PythonRunner, Talk};
use crate::script_language::{is_python, names_library};
use crate::scripts::ScriptRunner;
use crate::services::{OperationServices, Origin};
use crate::workplace::{Workplace, WorkplaceError, WorkplaceOptions};

/// The function that runs scripts.
pub const SCRIPT_TASK: &str = "script_runner.tasks.run";

/// Who runs an operation.
enum Runner {
    Python,
    Process,
}

/// Runs operations, any number at a time. A cheap handle.
#[derive(Clone)]
pub struct Dispatcher {
    scripts: ScriptRunner,
    python: PythonRunner,
    directories: Arc<Directories>,
}

impl Dispatcher {
    /// Prepares the working directory and the runners.
    ///
    /// # Errors
    /// When the machine refuses.
    pub fn new(options: WorkplaceOptions, python: PythonOptions) -> Result<Self, WorkplaceError> {
        let workplace = Arc::new(Workplace::prepare(options)?);
        let api = ManagerApi::new(python.api.clone());
        Ok(Self {
            directories: Arc::clone(workplace.directories()),
            scripts: ScriptRunner::new(Arc::clone(&workplace), api),
            python: PythonRunner::new(workplace, python)?,
        })
    }

    /// Returns the directories that operations run in.
    pub fn directories(&self) -> Arc<Directories> {
        Arc::clone(&self.directories)
    }

    /// Runs one attempt at an operation until its end, its timeout, or until `shutdown` asks for its end.
    pub async fn run(&self, call: OperationCall, services: Arc<dyn OperationServices>, shutdown: Shutdown) -> Outcome {
        match shutdown.run_until(self.choose(call, &*services)).await {
            None => Outcome::Cancelled,
            Some(Err(error)) => Outcome::Failed(error),
            Some(Ok((Runner::Python, call))) => self.python.run(call, services, shutdown).await,
            Some(Ok((Runner::Process, call))) => self.scripts.run(call, services, shutdown).await,
        }
    }

    /// A file of this machine, as a script of that context would find it.
    ///
    /// # Errors
    /// When such a script could not read it.
    pub async fn read_file(&self, context: &crate::OperationContext, path: &str) -> std::io::Result<Vec<u8>> {
        self.scripts.read_file(context, path).await
    }

    /// Runs the code of a plugin's workflow until its end, or until `shutdown` asks for that. Who holds the other ends of `talk` runs its
    /// operations.
    pub async fn run_workflow(
        &self,
        call: OperationCall,
        services: Arc<dyn OperationServices>,
        talk: Talk,
        shutdown: Shutdown,
    ) -> Outcome {
        self.python.run_workflow(call, services, talk, shutdown).await
    }

    /// Functions of plugins, and Python scripts that use Cloudify's library, are run by it. Every other script is a process, which needs
    /// no library.
    async fn choose(
        &self,
        mut call: OperationCall,
        services: &dyn OperationServices,
    ) -> Result<(Runner, OperationCall), OperationError> {
        if call.context.task_name != SCRIPT_TASK {
            return Ok((Runner::Python, call));
        }
        if !is_python(&call.inputs) {
            return Ok((Runner::Process, call));
        }
        let text = |name: &str| call.inputs.get(name).and_then(Value::as_str).map(str::to_owned);
        let is_for_library = match (text("script_source"), text("script_path")) {
            (Some(source), _) => names_library(source.as_bytes()),
            (None, Some(path)) if is_address(&path) => {
                let script = self.scripts.fetch(&call, &path).await?;
                let is_for_library = names_library(&script);
                make_inline(&mut call.inputs, &script);
                is_for_library
            }
            // Who runs scripts says what is wrong with one that cannot be read.
            (None, Some(path)) => {
                let script = services.resource(&path, Origin::Script).await;
                script.is_ok_and(|script| names_library(&script))
            }
            (None, None) => false,
        };
        let runner = if is_for_library {
            Runner::Python
        } else {
            Runner::Process
        };
        Ok((runner, call))
    }
}

/// Puts a Python script that has been fetched in the place of its address.
fn make_inline(inputs: &mut Map<String, Value>, script: &[u8]) {
    inputs.retain(|name, _| name != "script_path" && name != "ssl_cert_content");
    inputs.insert("script_source".into(), String::from_utf8_lossy(script).into());
    let process = inputs.entry("process").or_insert(Value::Null);
    if process.is_null() {
        *process = Value::Object(Map::new());
    }
    if let Some(process) = process.as_object_mut() {
        process.insert("eval_python".into(), true.into());
    }
}

//! Completes a refusal with the `cfy` command that overrides it. Such a message can be stored as an execution's error,
//! or end up in a pipeline's log, so the command reads hidden values and secrets from a file instead of showing them.

use conclave_model::{CfyCommand, DeploymentId, JsonObject, StartUpdate, TenantName};
use conclave_store::{ClaimedExecution, MaskSubject, StoreError};
use conclave_types::ALLOW_REINSTALL_LABEL;
use conclave_workflow::Program;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::UpdateError;
use crate::handle::Executor;
use crate::mask::{DeploymentMask, MaskLoader};
use crate::update::UpdateDeploymentRequest;

/// The file in which the user provides the values that a command does not show. `cfy` fails if it is missing.
const VALUES_FILE: &str = "withheld-values.yaml";
/// Longer values would bury the message, and can exceed the length of a command line.
const MAX_SHOWN_BYTES: usize = 4096;

/// The declaration of an input or a parameter.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Declaration {
    hidden: bool,
    default: Value,
}

impl Declaration {
    fn of(declarations: &Value, name: &str) -> Self {
        Self::deserialize(&declarations[name]).unwrap_or_default()
    }
}

/// Removes the values that a message must not show, and returns their names.
fn withhold(values: &mut JsonObject, declarations: &Value, mask: &DeploymentMask) -> Vec<String> {
    let mut withheld = Vec::new();
    let mut shown_bytes = 0;
    values.retain(|name, value| {
        let bytes = value.to_string().len();
        let is_confidential = Declaration::of(declarations, name).hidden || !mask.secrets_in(&[&*value]).is_empty();
        if is_confidential || shown_bytes + bytes > MAX_SHOWN_BYTES {
            withheld.push(name.clone());
            return false;
        }
        shown_bytes += bytes;
        true
    });
    withheld
}

/// Returns the end of a sentence that advises a command, which gets a line of its own. `option` passes the values.
fn advise(command: CfyCommand, option: &str, withheld: &[String]) -> String {
    if withheld.is_empty() {
        return format!("run:\n{command}");
    }
    let command = command.options(option, [VALUES_FILE]);
    format!(
        "write your values of {} into the file {VALUES_FILE}, and run:\n{command}",
        withheld.join(", ")
    )
}

impl Executor {
    async fn mask_of(&self, subject: &MaskSubject) -> Result<DeploymentMask, StoreError> {
        MaskLoader::load(self.store(), &self.inner.options.secrets, subject).await
    }

    /// Completes an update's refusal for lack of consent. Any other error is returned as it is.
    pub(crate) async fn with_consenting_command(
        &self,
        request: &UpdateDeploymentRequest,
        error: UpdateError,
    ) -> UpdateError {
        let UpdateError::MissingConsent(mut refusal) = error else {
            return error;
        };
        let mut consenting = request.parameters.clone();
        let names = refusal.reinstall_list.iter();
        consenting.reinstall_list.extend(names.map(|name| name.as_str().into()));
        let change = format!("\"reinstall_list\": {}", json!(consenting.reinstall_list));
        let advice = self.advise_update(&request.reader.tenant, &request.deployment, consenting, &change);
        match advice.await {
            Ok(advice) => {
                refusal.message = format!("{}. To reinstall the instances instead, {advice}", refusal.message);
                UpdateError::MissingConsent(refusal)
            }
            Err(error) => error.into(),
        }
    }

    /// Advises the command for `request`. If `cfy` cannot send that request, the advice names the `change` to its body.
    async fn advise_update(
        &self,
        tenant: &TenantName,
        deployment: &DeploymentId,
        mut request: StartUpdate,
        change: &str,
    ) -> Result<String, StoreError> {
        let current = self.store().deployment_get(tenant, deployment).await?;
        request
            .runtime_only_evaluation
            .get_or_insert(current.runtime_only_evaluation);
        if current.labels.iter().all(|label| label.key != ALLOW_REINSTALL_LABEL) {
            request.reinstall_on_failure.take_if(|is_set| !*is_set);
        }
        let blueprint = request.blueprint_id.get_or_insert(current.blueprint_id);
        let plan = self.store().blueprint_plan_get(tenant, blueprint).await?;
        let mask = self
            .mask_of(&MaskSubject::Deployment(tenant.clone(), deployment.clone()))
            .await?;
        let withheld = withhold(&mut request.inputs, &plan["inputs"], &mask);
        Ok(match CfyCommand::update(tenant, deployment, &request) {
            Some(command) => advise(command, "-i", &withheld),
            None => format!("repeat the API request with {change}"),
        })
    }

    /// Completes the refusal of a running execution whose deployment has dependents. A resume cannot be forced past
    /// them, so the command starts a new execution.
    pub(crate) async fn with_forcing_command(
        &self,
        claim: &ClaimedExecution,
        program: &Program,
        refusal: &str,
    ) -> Result<String, StoreError> {
        let advice = if program.is_update() {
            let request = StartUpdate::deserialize(&claim.parameters);
            let mut request = request.map_err(|error| StoreError::Internal(error.to_string()))?;
            request.force = true;
            self.advise_update(&claim.tenant, &claim.deployment, request, "\"force\": true")
                .await?
        } else {
            self.advise_forced_execution(claim).await?
        };
        Ok(format!("{refusal}\nTo delete the instances anyway, {advice}"))
    }

    async fn advise_forced_execution(&self, claim: &ClaimedExecution) -> Result<String, StoreError> {
        let deployment = self
            .store()
            .deployment_workflows_get(&claim.tenant, &claim.deployment)
            .await?;
        let workflow = deployment
            .workflows
            .into_iter()
            .find(|known| known.name == claim.workflow);
        let declarations = workflow.map(|workflow| workflow.parameters).unwrap_or_default();
        let mut parameters = claim.parameters.as_object().cloned().unwrap_or_default();
        // Only an explicit `allow_reinstall` is a consent, even if it equals the default.
        parameters
            .retain(|name, value| name == "allow_reinstall" || *value != Declaration::of(&declarations, name).default);
        let has_custom = parameters.keys().any(|name| declarations.get(name).is_none());
        let mask = self.mask_of(&MaskSubject::Execution(claim.id)).await?;
        let withheld = withhold(&mut parameters, &declarations, &mask);
        let command = CfyCommand::start_execution(&claim.tenant, &claim.deployment, &claim.workflow)
            .mapping("-p", &parameters)
            .flag("--allow-custom-parameters", has_custom)
            .flag("--force", true);
        Ok(advise(command, "-p", &withheld))
    }
}

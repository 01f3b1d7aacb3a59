//! Evaluates the settings of a component for the preview of an update, and finds the inputs that may still change.

use conclave_blueprint::functions::{
    Call, EvaluationContext, FunctionName, call, contains_calls, is_call, redact_secrets,
};
use conclave_blueprint::{Text, Value as PlanValue};
use conclave_executor::component::{ComponentRecord, DeploymentConfig, ResourceConfig, parse_or_default};
use conclave_executor::{DataError, DeploymentData, PlannedComponent};
use conclave_model::{DeploymentId, JsonObject};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Result;
use crate::component_blueprints::BlueprintConfig;

/// An input whose value is not known yet is planned as a reference to this secret.
pub(crate) const UNKNOWN: &str = "conclave.unknown-input";

/// A component's settings, with their functions evaluated.
pub(crate) struct Settings {
    pub(crate) blueprint: BlueprintConfig,
    pub(crate) child_id: DeploymentId,
    pub(crate) is_adopted: bool,
    pub(crate) inputs: JsonObject,
    /// The inputs that cannot be evaluated yet.
    pub(crate) unknown_inputs: Vec<String>,
    /// The inputs whose value may change during the update.
    pub(crate) volatile_inputs: Vec<String>,
    pub(crate) secret_names: Vec<String>,
    /// The secrets in which the component stores protected values from attributes.
    pub(crate) input_secrets: Vec<String>,
    /// The inputs without references. A child that has one of these values keeps it.
    pub(crate) plain_inputs: JsonObject,
}

/// The evaluated settings that select the child and its blueprint.
#[derive(Deserialize)]
struct ChildIdentity {
    blueprint: BlueprintConfig,
    child_id: Value,
    is_adopted: Value,
}

/// The setting `resource_config.blueprint` before its evaluation.
#[derive(Default, Deserialize)]
struct DeclaredBlueprint {
    id: Option<Value>,
}

/// The values that an update may change before it reaches a component.
#[derive(Clone, Copy)]
struct PossibleChanges {
    attributes_and_capabilities: bool,
    secrets: bool,
}

impl PossibleChanges {
    fn affect(self, value: &PlanValue) -> bool {
        if call(value).is_some_and(|function| self.affect_call(function)) {
            return true;
        }
        match value {
            PlanValue::List(items) => items.iter().any(|item| self.affect(item)),
            PlanValue::Map(entries) => entries.values().any(|entry| self.affect(entry)),
            _ => false,
        }
    }

    fn affect_call(self, function: Call<'_>) -> bool {
        match function.name {
            FunctionName::GetSecret => {
                let name = match function.argument {
                    PlanValue::List(path) => path.first(),
                    name => Some(name),
                };
                self.secrets || name.and_then(PlanValue::as_str) == Some(UNKNOWN)
            }
            FunctionName::GetAttribute
            | FunctionName::GetAttributesList
            | FunctionName::GetAttributesDict
            | FunctionName::GetCapability
            | FunctionName::GetGroupCapability
            | FunctionName::GetEnvironmentCapability => self.attributes_and_capabilities,
            _ => false,
        }
    }
}

/// Evaluates functions with what a deployment has now, and with its new inputs.
pub(crate) struct Evaluator<'w> {
    data: DeploymentData,
    context: EvaluationContext,
    secret_values: &'w mut Vec<Text>,
    input_secrets: Vec<String>,
}

impl<'w> Evaluator<'w> {
    /// Creates an evaluator that adds the secrets that it reads to `secret_values`.
    pub(crate) fn new(data: DeploymentData, component: &PlannedComponent, secret_values: &'w mut Vec<Text>) -> Self {
        Self {
            data,
            context: EvaluationContext {
                self_id: Some(component.instance_id.clone()),
                self_node: Some(component.node_id.clone()),
                ..EvaluationContext::default()
            },
            secret_values,
            input_secrets: Vec::new(),
        }
    }

    /// Returns a component's settings, or `None` if its blueprint or ID cannot be evaluated yet, or shows a secret.
    pub(crate) async fn settings(
        mut self,
        component: &PlannedComponent,
        may_secrets_change: bool,
    ) -> Result<Option<Settings>> {
        let resource_config = &component.settings.resource_config;
        let config: ResourceConfig = parse_or_default(&self.outermost(resource_config).await?);
        let Ok(deployment) = DeploymentConfig::deserialize(self.outermost(&config.deployment).await?) else {
            return Ok(None);
        };
        let inputs = match self.inputs_with_references(resource_config).await? {
            Some(inputs) => inputs,
            None => self.outermost(&deployment.inputs).await?,
        };
        if !inputs.is_object() && !deployment.inputs.is_null() {
            return Ok(None);
        }
        let secrets: JsonObject = parse_or_default(&self.outermost(&component.settings.secrets).await?);
        let Some(identity) = self.identity(&config.blueprint, &deployment).await? else {
            return Ok(None);
        };
        let created_id = component.record.as_ref().and_then(ComponentRecord::child_id);
        let declared_id = identity.child_id.as_str().filter(|id| !id.is_empty());
        let is_adopted = PlanValue::from(&identity.is_adopted).is_truthy();
        // The preview would show the ID. The creation of such a child is refused.
        let has_secret =
            |id: &str| !resource_config.to_string().contains(id) && redact_secrets(id, self.secret_values) != id;
        if created_id.is_none() && !is_adopted && declared_id.is_some_and(has_secret) {
            return Ok(None);
        }
        let mut settings = Settings {
            blueprint: identity.blueprint,
            child_id: created_id.or(declared_id).unwrap_or(&component.instance_id).into(),
            is_adopted,
            inputs: JsonObject::default(),
            unknown_inputs: Vec::new(),
            volatile_inputs: Vec::new(),
            input_secrets: Vec::new(),
            plain_inputs: JsonObject::default(),
            secret_names: secrets.keys().cloned().collect(),
        };
        let changes = PossibleChanges {
            attributes_and_capabilities: component.depends_on_change,
            secrets: may_secrets_change,
        };
        for (name, declared) in inputs.as_object().into_iter().flatten() {
            let is_volatile = changes.affect(&PlanValue::from(declared));
            if let Some(plain) = self.value(declared).await?.filter(|plain| !plain.is_null()) {
                settings.plain_inputs.insert(name.clone(), plain);
            }
            match self.child_input(declared).await? {
                Some(value) if !(value.is_null() && is_volatile) => {
                    settings.inputs.insert(name.clone(), value);
                    settings.volatile_inputs.extend(is_volatile.then(|| name.clone()));
                }
                _ => {
                    settings.unknown_inputs.push(name.clone());
                    settings.volatile_inputs.push(name.clone());
                }
            }
        }
        settings.input_secrets = self.input_secrets;
        Ok(Some(settings))
    }

    async fn identity(&mut self, blueprint: &Value, deployment: &DeploymentConfig) -> Result<Option<ChildIdentity>> {
        let declared = json!({
            "blueprint": blueprint,
            "child_id": deployment.id,
            "is_adopted": deployment.external_resource,
        });
        // An error may quote these values, so the secrets in their attributes must be known.
        self.child_input(&declared).await?;
        let evaluated = self.value(&declared).await?.unwrap_or_default();
        let identity = ChildIdentity::deserialize(evaluated).ok();
        // An attribute that is not set yet evaluates to null.
        let has_declared_id = parse_or_default::<DeclaredBlueprint>(blueprint).id.is_some();
        Ok(identity.filter(|identity| identity.blueprint.id.is_some() || !has_declared_id))
    }

    /// Returns `None` if a function needs something that does not exist yet.
    async fn value(&mut self, value: &Value) -> Result<Option<Value>> {
        if !contains_calls(&PlanValue::from(value)) {
            return Ok(Some(value.clone()));
        }
        match self.data.evaluate_with_secrets(value, &self.context).await {
            Ok(evaluated) => {
                self.secret_values.extend(evaluated.secrets);
                Ok(Some(evaluated.value))
            }
            Err(DataError::Value(_)) => Ok(None),
            Err(DataError::Store(error)) => Err(error.into()),
        }
    }

    /// Like [`Self::value`], with references in place of private and hidden secrets, as a child receives them.
    async fn child_input(&mut self, value: &Value) -> Result<Option<Value>> {
        if self.value(value).await?.is_none() {
            return Ok(None);
        }
        let evaluated = self.data.evaluate_for_child(value, &self.context).await?;
        for (name, text) in evaluated.secrets {
            self.input_secrets.push(name);
            self.secret_values.push(text.into());
        }
        Ok(Some(evaluated.value))
    }

    /// Returns a component's declared inputs without the values of secrets, unless the inputs as a whole are one.
    async fn inputs_with_references(&mut self, resource_config: &Value) -> Result<Option<Value>> {
        let config: ResourceConfig = parse_or_default(&self.outermost_with_references(resource_config).await?);
        let deployment: DeploymentConfig = parse_or_default(&self.outermost_with_references(&config.deployment).await?);
        let inputs = self.outermost_with_references(&deployment.inputs).await?;
        let is_resolved = inputs.is_object() && !is_call(&PlanValue::from(&inputs));
        Ok(is_resolved.then_some(inputs))
    }

    async fn outermost_with_references(&mut self, value: &Value) -> Result<Value> {
        match is_call(&PlanValue::from(value)) {
            true => Ok(self.child_input(value).await?.unwrap_or_default()),
            false => Ok(value.clone()),
        }
    }

    /// Evaluates a value only if it is itself a function. Returns null if that is not possible yet.
    async fn outermost(&mut self, value: &Value) -> Result<Value> {
        match is_call(&PlanValue::from(value)) {
            true => Ok(self.value(value).await?.unwrap_or_default()),
            false => Ok(value.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_function_calls_make_an_input_volatile() {
        let is_volatile = |value: &Value, has_changes| {
            let changes = PossibleChanges {
                attributes_and_capabilities: has_changes,
                secrets: has_changes,
            };
            changes.affect(&PlanValue::from(value))
        };
        let text = json!({"network_capability": ["get_attribute", "get_secret", UNKNOWN]});
        assert!(!is_volatile(&text, true));
        for function in ["get_attribute", "get_capability", "get_secret"] {
            let nested = json!({"url": {"concat": ["http://", {function: ["a", "b"]}]}});
            assert!(is_volatile(&nested, true), "{function}");
            assert!(!is_volatile(&nested, false), "{function}");
        }
        assert!(is_volatile(&json!({"get_secret": UNKNOWN}), false));
        assert!(is_volatile(&json!({"get_secret": [UNKNOWN, "key"]}), false));
    }
}

//! Refuses the decimal numbers that a user gives for strings (docs/reference/language.md#inputs). The check belongs to
//! the request, so that stored schedules, policies and components keep working.

use conclave_blueprint::deployment::{reject_decimal_inputs, reject_decimals};
use conclave_blueprint::schema::DataTypes;
use conclave_blueprint::{Map, Value as PlanValue};
use conclave_model::{BlueprintId, DeploymentId, ErrorCode, JsonObject};
use serde_json::Value;

use crate::{Error, Result, Session};

fn has_decimal(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_f64(),
        Value::Array(items) => items.iter().any(has_decimal),
        Value::Object(fields) => fields.values().any(has_decimal),
        _ => false,
    }
}

impl Session {
    /// Returns the values that need the check. An operation sends numbers as its blueprint has them.
    fn with_decimals<'v>(&self, given: &'v JsonObject) -> Vec<(&'v String, &'v Value)> {
        let is_user = self.principal.execution.is_none();
        Vec::from_iter(given.iter().filter(|(_, value)| is_user && has_decimal(value)))
    }

    /// Checks the inputs of an update. A value that the deployment has had is accepted, so that it can return to it.
    pub(crate) async fn reject_decimal_update(
        &self,
        deployment: &DeploymentId,
        blueprint: &BlueprintId,
        inputs: &JsonObject,
    ) -> Result<()> {
        let tenant = self.tenant()?;
        let mut new = Vec::new();
        for (name, value) in self.with_decimals(inputs) {
            if !self.store.had_input(tenant, deployment, name, value).await? {
                new.push((name.as_str(), PlanValue::from(value)));
            }
        }
        if !new.is_empty() {
            let plan = self.plan(tenant, blueprint).await?;
            reject_decimal_inputs(&plan, &new.into_iter().collect())?;
        }
        Ok(())
    }

    /// Checks the parameters of a workflow. Unknown workflows and parameters are left to the executor.
    pub(crate) async fn reject_decimal_parameters(
        &self,
        deployment: &DeploymentId,
        workflow: &str,
        parameters: &JsonObject,
    ) -> Result<()> {
        let given = self.with_decimals(parameters);
        if given.is_empty() {
            return Ok(());
        }
        let tenant = self.tenant()?;
        let declared = self.store.deployment_workflows_get(tenant, deployment).await?.workflows;
        let Some(declared) = declared.iter().find(|known| known.name == workflow) else {
            return Ok(());
        };
        let data_types = PlanValue::from(&self.store.deployment_data_types(tenant, deployment).await?);
        let data_types = DataTypes::new(data_types.as_map().unwrap_or(&Map::new()));
        for (name, value) in given {
            let schema = &declared.parameters[name];
            if let Some(fields) = PlanValue::from(schema).as_map().filter(|_| *value != schema["default"]) {
                reject_decimals(&format!("parameters.{name}"), fields, &value.into(), &data_types)
                    .map_err(|error| Error::new(ErrorCode::IllegalExecutionParameters, error.message))?;
            }
        }
        Ok(())
    }
}

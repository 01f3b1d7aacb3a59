//! The rules for a deployment that a component creates (docs/applications/composition.md).

use conclave_blueprint::deployment::check_value;
use conclave_blueprint::functions::{EvaluationContext, is_call};
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_executor::{Audience, DeploymentData};
use conclave_model::{Deployment, VisibilityLevel};
use conclave_store::{COMPONENT_LABEL, DeploymentInfo};
use serde_json::Value;

use crate::labels::{Labels, PARENT_KEY};
use crate::{Error, Result, Session};

impl Session {
    /// Returns the owner of a component's parent, if that is private. The child then has the same owner and visibility.
    pub(crate) async fn owner_of_private_parent(&self, labels: &Labels) -> Result<Option<i32>> {
        if labels.values(COMPONENT_LABEL).next().is_none() {
            return Ok(None);
        }
        for parent in labels.values(PARENT_KEY) {
            let owner = self.read::<Deployment>(parent).await?.owner;
            if let (VisibilityLevel::Private, Some(name)) = (owner.visibility, owner.created_by) {
                return Ok(self.store.user_find(&name).await?.map(|user| user.id));
            }
        }
        Ok(None)
    }

    /// Checks the constraints of the inputs that refer to secrets. The error does not show the value.
    pub(crate) async fn check_secret_inputs(&self, plan: &Plan, child: &DeploymentInfo) -> Result<()> {
        for (name, schema) in plan.inputs.iter() {
            let input = &child.inputs[&**name];
            let schema = schema.as_map().filter(|schema| schema.contains_key("constraints"));
            let Some(schema) = schema.filter(|_| is_call(&PlanValue::from(input))) else {
                continue;
            };
            let reader = self.reader()?;
            let data = DeploymentData::planned(&self.store, &self.secrets, reader, child.clone(), Audience::Manager);
            let value = data.evaluate(input, &EvaluationContext::default()).await?;
            // A secret is a string, also for an input of another type.
            let converted: Option<Value> = value.as_str().and_then(|text| serde_json::from_str(text).ok());
            let is_valid = |value: &Value| check_value(name, schema, &PlanValue::from(value), None).is_ok();
            if !is_valid(&value) && !converted.as_ref().is_some_and(is_valid) {
                return Err(Error::bad_request(format!(
                    "the secret in input {name} does not meet its constraints"
                )));
            }
        }
        Ok(())
    }
}

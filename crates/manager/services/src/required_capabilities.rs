//! Checks that the parent of a new deployment has the capabilities that its blueprint reads.

use conclave_blueprint::functions::contains_calls;
use conclave_blueprint::{Plan, Value as PlanValue};
use conclave_model::stored::{self, DeclaredOutput, Requirements};
use serde_json::Value;

use crate::deployment_factory::read_section;
use crate::labels::{Labels, PARENT_KEY};
use crate::{Error, Result, Session};

impl Session {
    /// Rejects a deployment for which a `get_environment_capability` call is certain to fail.
    pub(crate) async fn check_required_capabilities(&self, plan: &Plan, labels: &Labels) -> Result<()> {
        let requirements: Requirements = read_section(&plan.requirements);
        let required = requirements.parent_capabilities;
        let Some(first) = required.first() else { return Ok(()) };
        let mut parents = Vec::new();
        for id in labels.values(PARENT_KEY) {
            parents.push(
                self.store
                    .deployment_info_get_visible(&self.reader()?, &id.into())
                    .await?,
            );
        }
        let Some(parent) = parents.first() else {
            return Err(Error::bad_request(format!(
                "the blueprint needs the capability {first} of an environment: name a parent deployment with the label \
                 `{PARENT_KEY}`"
            )));
        };
        let is_missing = |path: &&Value| !parents.iter().any(|parent| may_provide(&parent.capabilities, path));
        match required.iter().find(is_missing) {
            Some(path) => Err(Error::bad_request(format!(
                "the blueprint needs the capability {path}, which the environment {} does not have",
                parent.id
            ))),
            None => Ok(()),
        }
    }
}

/// Returns whether a capability's name and nested keys may lead to a value. What a function returns is not known yet.
fn may_provide(capabilities: &Value, path: &Value) -> bool {
    let path = path.as_array().map_or(std::slice::from_ref(path), Vec::as_slice);
    let Some((Value::String(name), keys)) = path.split_first() else {
        return true;
    };
    let Some(capability) = capabilities.get(name).map(stored::read::<DeclaredOutput>) else {
        return false;
    };
    let mut value = capability.value.as_ref().unwrap_or(&Value::Null);
    for key in keys {
        let next = match key {
            Value::String(key) => value.get(key),
            Value::Number(index) => match index.as_u64() {
                Some(index) => value.get(index as usize),
                None => return true,
            },
            _ => return true,
        };
        let is_computed =
            || value.as_object().is_some_and(|map| map.len() == 1) && contains_calls(&PlanValue::from(value));
        let Some(next) = next else { return is_computed() };
        value = next;
    }
    true
}

//! Keeps the hidden and private secrets in attributes out of the inputs of a component's child.
//!
//! An attribute has no secret that the child could refer to. The component therefore stores such a value as a hidden
//! secret of its own. A changed value gets a new name, so that the child's update sees a changed input.

use std::collections::{BTreeMap, HashSet};

use conclave_blueprint::Value as PlanValue;
use conclave_blueprint::functions::{EvaluationContext, contains_calls, evaluate};
use conclave_operations::component::{DeploymentConfig, ResourceConfig, parse_or_default};
use conclave_workflow::OperationTask;
use futures::future::BoxFuture;
use serde::Serialize;
use serde_json::{Value, json};

use super::cache::EvaluationCache;
use super::{Audience, DataError, DeploymentData};

/// The functions whose calls stay in a child's inputs in place of a protected value.
const REFERENCES: [&str; 2] = ["get_secret", "get_capability"];
/// The longest part that each ID contributes to the name of a secret.
const MAX_ID_CHARS: usize = 100;

/// A value as a child receives it.
#[derive(Debug, Default, Serialize)]
pub struct ChildValue {
    pub value: Value,
    /// The secrets that the component must store for the references in the value, by name.
    pub secrets: BTreeMap<String, String>,
}

/// The settings of a composition node, if its operation has read an attribute. Python's `cloudify_types` reads this.
#[derive(Debug, Default, Serialize)]
pub(super) struct ProtectedSettings {
    child_inputs: ChildValue,
    /// The entries of `secrets` as every uploader may see them. One that differs from the real value must be hidden.
    public_secrets: Value,
}

/// A value with references to protected secrets, and the same with the masks of all attributes applied.
struct Comparison {
    real: Value,
    public: Value,
}

/// Chooses the names of one instance's secrets.
struct SecretNames {
    prefix: String,
    taken: HashSet<String>,
    by_value: BTreeMap<String, String>,
    used: BTreeMap<String, String>,
}

impl SecretNames {
    fn name_for(&mut self, text: String) -> String {
        let name = self.by_value.entry(text.clone()).or_insert_with(|| {
            let mut number = 1;
            while !self.taken.insert(format!("{}{number}", self.prefix)) {
                number += 1;
            }
            format!("{}{number}", self.prefix)
        });
        self.used.insert(name.clone(), text);
        name.clone()
    }

    /// Replaces each part of `real` that differs from `public` with a reference.
    fn replace_differences(&mut self, real: &mut Value, public: &Value) {
        if real == public || REFERENCES.iter().any(|function| real.get(function).is_some()) {
            return;
        }
        let has_calls = contains_calls(&PlanValue::from(&*real));
        match real {
            Value::Null | Value::Bool(_) => {}
            Value::String(text) => *real = json!({"get_secret": self.name_for(text.clone())}),
            Value::Array(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.replace_differences(item, &public[index]);
                }
            }
            Value::Object(fields) if has_calls || fields.keys().all(|key| public.get(key).is_some()) => {
                for (key, field) in fields {
                    self.replace_differences(field, &public[key]);
                }
            }
            // A path into a JSON secret keeps the value's type.
            Value::Number(_) | Value::Object(_) => {
                let name = self.name_for(json!({"value": real}).to_string());
                *real = json!({"get_secret": [name, "value"]});
            }
        }
    }
}

fn inputs_in(resource_config: &Value) -> Value {
    let config: ResourceConfig = parse_or_default(resource_config);
    let deployment: DeploymentConfig = parse_or_default(&config.deployment);
    deployment.inputs
}

/// Returns the end of an ID, with only the characters that the name of a secret may have.
fn name_part(id: &str) -> String {
    let excess = id.chars().count().saturating_sub(MAX_ID_CHARS);
    let allowed = |c: char| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' };
    id.chars().skip(excess).map(allowed).collect()
}

impl DeploymentData {
    /// Evaluates an input of a child deployment. The result has references in place of private and hidden values.
    ///
    /// # Errors
    /// Fails if a function cannot be evaluated or the database cannot be read.
    pub async fn evaluate_for_child(
        &self,
        value: &Value,
        context: &EvaluationContext,
    ) -> Result<ChildValue, DataError> {
        let Comparison { mut real, public } = self.compare(value, context).await?;
        let mut secrets = BTreeMap::new();
        if real != public {
            let mut names = self.secret_names(context).await?;
            names.replace_differences(&mut real, &public);
            secrets = names.used;
        }
        Ok(ChildValue { value: real, secrets })
    }

    /// Finds the protected values in the settings of a composition node. `stored` is the instance's runtime properties.
    pub(super) fn protected_settings<'a>(
        &'a self,
        task: &'a OperationTask,
        stored: &'a Value,
    ) -> BoxFuture<'a, Result<ProtectedSettings, DataError>> {
        Box::pin(async move {
            let context = EvaluationContext {
                self_id: Some(task.instance.clone()),
                self_node: Some(task.node.clone()),
                ..EvaluationContext::default()
            };
            let node = self.nodes().await?.get(&task.node);
            let declared = |name: &str| {
                if PlanValue::from(&task.inputs[name]).is_truthy() {
                    task.inputs[name].clone()
                } else if PlanValue::from(&stored[name]).is_truthy() {
                    json!({"get_attribute": ["SELF", name]})
                } else {
                    node.map(|node| node.row.properties[name].clone()).unwrap_or_default()
                }
            };
            let mut settings = ProtectedSettings {
                public_secrets: self.compare(&declared("secrets"), &context).await?.public,
                ..ProtectedSettings::default()
            };
            let config = self.compare(&declared("resource_config"), &context).await?;
            let mut inputs = inputs_in(&config.real);
            let public = inputs_in(&config.public);
            if inputs != public {
                let mut names = self.secret_names(&context).await?;
                for (name, input) in inputs.as_object_mut().into_iter().flatten() {
                    names.replace_differences(input, &public[name]);
                }
                settings.child_inputs = ChildValue {
                    value: inputs,
                    secrets: names.used,
                };
            }
            Ok(settings)
        })
    }

    async fn compare(&self, declared: &Value, context: &EvaluationContext) -> Result<Comparison, DataError> {
        let real = Box::pin(self.keeping_references(declared, context)).await?;
        let for_uploaders = self.for_other(self.facts.clone(), Audience::AnyUploader, self.depth);
        let public = match Box::pin(for_uploaders.keeping_references(declared, context)).await {
            Ok(public) => public,
            // A function needs the secret's text, so every computed value counts as protected.
            Err(DataError::Value(_)) => declared.clone(),
            Err(error) => return Err(error),
        };
        Ok(Comparison { real, public })
    }

    async fn keeping_references(&self, value: &Value, context: &EvaluationContext) -> Result<Value, DataError> {
        let value = PlanValue::from(value);
        let work = |cache: &EvaluationCache<'_>| {
            cache.keeping_references(|| {
                cache.collect_missing(&value, &|call| drop(evaluate(call, context, cache)));
                evaluate(&value, context, cache)
            })
        };
        Ok(self.evaluate_in_rounds(&mut self.new_cache(), work).await?.to_json())
    }

    async fn secret_names(&self, context: &EvaluationContext) -> Result<SecretNames, DataError> {
        let instance = context.self_id.as_deref().unwrap_or_default();
        let prefix = format!("component-input.{}.{}.", name_part(&self.facts.id), name_part(instance));
        let mut taken = self.store.secret_keys(&self.reader).await?;
        taken.retain(|name| name.starts_with(&prefix));
        let mut by_value = BTreeMap::new();
        for name in &taken {
            let row = self.store.secret_get(&self.reader, &name.as_str().into()).await?;
            let text = self.secret(row.as_ref()).await?.map_err(DataError::Value)?;
            by_value.extend(text.map(|content| (content.text, name.clone())));
        }
        Ok(SecretNames {
            prefix,
            taken,
            by_value,
            used: BTreeMap::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masked_strings_numbers_and_keys_become_references_and_an_unchanged_value_keeps_its_name() {
        let mut names = SecretNames {
            prefix: "s".into(),
            taken: ["s1".into(), "s2".into()].into(),
            by_value: [("old".into(), "s1".into()), ("kept".into(), "s2".into())].into(),
            used: BTreeMap::new(),
        };
        let mut real = json!(["plain", {"concat": [{"get_secret": "a"}, "kept"]}, "new", 4711, {"key": 1}]);
        let public = json!(["plain", {"concat": [{"get_secret": "a"}, "*"]}, "*", "*", {"*": 1}]);
        names.replace_differences(&mut real, &public);
        let expected = json!([
            "plain", {"concat": [{"get_secret": "a"}, {"get_secret": "s2"}]}, {"get_secret": "s3"},
            {"get_secret": ["s4", "value"]}, {"get_secret": ["s5", "value"]},
        ]);
        assert_eq!(real, expected);
        let stored = Vec::from_iter(names.used.into_values());
        assert_eq!(stored, ["kept", "new", r#"{"value":4711}"#, r#"{"value":{"key":1}}"#]);
    }
}

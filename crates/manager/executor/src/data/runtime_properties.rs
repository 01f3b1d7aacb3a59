//! Evaluates the functions in runtime properties.
//!
//! Hosts and users with few permissions can write runtime properties, but the functions in them are evaluated as the
//! user who runs the next operation. These functions may therefore not read a hidden or private secret. They can read
//! the others, because plugins store such references in place of values.

use conclave_blueprint::functions::{EvaluationContext, contains_calls, evaluate};
use conclave_blueprint::{BlueprintError, ErrorClass, Map as PlanMap, Value as PlanValue};
use serde_json::{Map, Value};

use super::cache::EvaluationCache;

/// Whether the current evaluation started in a runtime property.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Restriction {
    #[default]
    None,
    Active,
    /// A function has requested a private or hidden secret.
    Violated,
}

pub(super) fn protected_secret_error() -> BlueprintError {
    let message = "a function in a runtime property cannot read a private or hidden secret";
    BlueprintError::new(ErrorClass::FunctionEvaluation, message, "")
}

impl EvaluationCache<'_> {
    /// Returns an instance's runtime properties with their functions evaluated. A rejected function is left
    /// unevaluated.
    pub(super) fn evaluated_runtime_properties(
        &self,
        properties: &Value,
        context: &EvaluationContext,
    ) -> Result<Map<String, Value>, BlueprintError> {
        let evaluated = |(name, value): (&String, &Value)| {
            let parsed = PlanValue::from(value);
            let result = if contains_calls(&parsed) {
                self.restricted(&parsed, context)?
            } else {
                None
            };
            Ok((
                name.clone(),
                result.map_or_else(|| value.clone(), |result| result.to_json()),
            ))
        };
        properties.as_object().into_iter().flatten().map(evaluated).collect()
    }

    /// Returns the runtime properties that `path` leads into, without any functions, for `get_attribute`.
    pub(super) fn attributes(
        &self,
        properties: &PlanMap,
        path: &[PlanValue],
        context: &EvaluationContext,
    ) -> Result<PlanMap, BlueprintError> {
        let first = path.first().and_then(PlanValue::as_str);
        let mut result = PlanMap::new();
        for (name, value) in properties
            .iter()
            .filter(|(name, _)| first.is_none_or(|first| first == &***name))
        {
            let value = if contains_calls(value) {
                self.restricted(value, context)?.ok_or_else(protected_secret_error)?
            } else {
                value.clone()
            };
            result.insert(name.clone(), value);
        }
        // The caller would evaluate any remaining functions without the restriction.
        if contains_calls(&result.clone().into()) {
            return Err(protected_secret_error());
        }
        Ok(result)
    }

    /// Returns `None` if the value needs a private or hidden secret.
    fn restricted(&self, value: &PlanValue, context: &EvaluationContext) -> Result<Option<PlanValue>, BlueprintError> {
        let before = self.restriction.replace(Restriction::Active);
        self.collect_missing(value, &|call| drop(evaluate(call, context, self)));
        let result = evaluate(value, context, self);
        match self.restriction.replace(before) {
            Restriction::Violated => Ok(None),
            _ => result.map(Some),
        }
    }

    /// Fails if a runtime property is being evaluated.
    pub(super) fn allow_protected(&self) -> Result<(), BlueprintError> {
        if self.restriction.get() == Restriction::None {
            return Ok(());
        }
        self.restriction.set(Restriction::Violated);
        Err(protected_secret_error())
    }
}

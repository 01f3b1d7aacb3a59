//! Making a deployment's plan is pure, and can't look into the record: what its inputs name is taken to be there, and noted for who can.

use std::cell::RefCell;
use std::collections::HashSet;

use conclave_blueprint::deployment::{Search, Surroundings};
use conclave_blueprint::{Fault, Value as PlanValue};
use serde_json::{Map, Value};

use crate::parameters::fits_by_name;

/// What the value of an input has to be the name of.
#[derive(Debug, Clone, PartialEq)]
pub struct Named {
    /// The input's type, such as `deployment_id`.
    pub kind: String,
    /// The value.
    pub value: Value,
    /// Arguments by operator.
    pub constraints: Map<String, Value>,
}

/// The surroundings of a plan. By default all secrets are there, as for a deployment that has been made.
#[derive(Default)]
pub struct Assumptions {
    secrets: Option<HashSet<String>>,
    named: RefCell<Vec<Named>>,
}

impl Assumptions {
    /// With the secrets that a user sees: a deployment that needs another one is refused.
    pub fn with_secrets(names: HashSet<String>) -> Self {
        Self {
            secrets: Some(names),
            ..Self::default()
        }
    }

    /// What has been taken to be there.
    pub fn into_named(self) -> Vec<Named> {
        self.named.into_inner()
    }
}

impl Surroundings for Assumptions {
    fn has_secret(&self, key: &str) -> Result<Option<bool>, Fault> {
        Ok(Some(self.secrets.as_ref().is_none_or(|names| names.contains(key))))
    }

    fn search(&self) -> Option<&dyn Search> {
        Some(self)
    }
}

impl Search for Assumptions {
    fn has_deployment(&self) -> bool {
        false
    }

    fn has_blueprint(&self) -> bool {
        true
    }

    fn finds(&self, kind: &str, value: &PlanValue, constraints: &[(&str, &PlanValue)]) -> Result<bool, Fault> {
        let is_elsewhere = ["blueprint_id", "deployment_id", "secret_key"].contains(&kind)
            || constraints.iter().any(|(operator, _)| *operator == "deployment_id");
        if !is_elsewhere {
            return Ok(fits_by_name(value, constraints));
        }
        let constraints = constraints
            .iter()
            .map(|(operator, argument)| ((*operator).to_owned(), argument.to_json()));
        self.named.borrow_mut().push(Named {
            kind: kind.to_owned(),
            value: value.to_json(),
            constraints: constraints.collect(),
        });
        Ok(true)
    }
}

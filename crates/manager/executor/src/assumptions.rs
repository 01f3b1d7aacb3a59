//! Deployment planning cannot query the database. It assumes that the resources named by inputs exist, and collects
//! these references so that the caller can verify them.

use std::cell::RefCell;
use std::collections::HashSet;

use conclave_blueprint::deployment::{EntitySearch, ManagerLookup};
use conclave_blueprint::{BlueprintError, Value as PlanValue};

use crate::references::InputReference;

/// Environment for planning a deployment. By default every secret is assumed to exist, which suits a deployment that
/// has already been created.
#[derive(Default)]
pub struct Assumptions {
    secrets: Option<HashSet<String>>,
    references: RefCell<Vec<InputReference>>,
}

impl Assumptions {
    /// Uses the secrets that are visible to a user. A deployment that needs any other secret is rejected.
    pub fn with_secrets(names: HashSet<String>) -> Self {
        Self {
            secrets: Some(names),
            ..Self::default()
        }
    }

    /// Returns the references that were assumed to exist.
    pub fn into_references(self) -> Vec<InputReference> {
        self.references.into_inner()
    }
}

impl ManagerLookup for Assumptions {
    fn has_secret(&self, key: &str) -> Result<Option<bool>, BlueprintError> {
        Ok(Some(self.secrets.as_ref().is_none_or(|names| names.contains(key))))
    }

    fn search(&self) -> Option<&dyn EntitySearch> {
        Some(self)
    }
}

impl EntitySearch for Assumptions {
    fn has_deployment(&self) -> bool {
        false
    }

    fn has_blueprint(&self) -> bool {
        true
    }

    fn entity_exists(
        &self,
        kind: &str,
        value: &PlanValue,
        constraints: &[(&str, &PlanValue)],
    ) -> Result<bool, BlueprintError> {
        let reference = InputReference::new(kind, value, constraints);
        if !reference.is_external() {
            return Ok(reference.meets_name_constraints(&[]));
        }
        self.references.borrow_mut().push(reference);
        Ok(true)
    }
}

//! Deployment planning cannot query the database. It assumes that the resources named by inputs exist, and collects
//! these references so that the caller can verify them.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashSet;

use conclave_blueprint::deployment::{EntitySearch, ManagerLookup};
use conclave_blueprint::{BlueprintError, Plan, Value as PlanValue};

use crate::references::{DefinedNames, InputReference};

/// Environment for planning a deployment.
pub struct Assumptions<'p> {
    /// The blueprint and the visible secrets, unless the deployment's inputs have already been accepted.
    known: Option<(&'p Plan, &'p HashSet<String>)>,
    /// Most blueprints have no input that refers to their own nodes, so the names are collected on demand.
    names: OnceCell<DefinedNames>,
    references: RefCell<Vec<InputReference>>,
    accepts_calls: bool,
    has_checked_secret: Cell<bool>,
}

impl<'p> Assumptions<'p> {
    /// Accepts the names that `plan` defines, and the secrets that are visible to a user.
    pub fn new(plan: &'p Plan, secrets: &'p HashSet<String>) -> Self {
        Self {
            known: Some((plan, secrets)),
            accepts_calls: false,
            ..Self::accepting_all()
        }
    }

    /// Lets the inputs of a component's child refer to secrets despite constraints. The caller must check those.
    #[must_use]
    pub fn for_component(self, is_component: bool) -> Self {
        Self {
            accepts_calls: is_component,
            ..self
        }
    }

    /// Assumes that everything exists, which suits a deployment that has already been created.
    pub(crate) fn accepting_all() -> Self {
        Self {
            known: None,
            names: OnceCell::new(),
            references: RefCell::default(),
            accepts_calls: true,
            has_checked_secret: Cell::new(false),
        }
    }

    /// Returns whether the result of planning depends on the visible secrets.
    pub fn has_checked_secret(&self) -> bool {
        self.has_checked_secret.get()
    }

    /// Returns the references that were assumed to exist.
    pub fn into_references(self) -> Vec<InputReference> {
        self.references.into_inner()
    }
}

impl ManagerLookup for Assumptions<'_> {
    fn has_secret(&self, key: &str) -> Result<Option<bool>, BlueprintError> {
        self.has_checked_secret.set(true);
        Ok(Some(self.known.is_none_or(|(_, secrets)| secrets.contains(key))))
    }

    fn search(&self) -> Option<&dyn EntitySearch> {
        Some(self)
    }
}

impl EntitySearch for Assumptions<'_> {
    fn checks_calls(&self) -> bool {
        self.accepts_calls
    }

    fn has_deployment(&self) -> bool {
        false
    }

    fn has_blueprint(&self) -> bool {
        true
    }

    fn entity_exists(
        &self,
        input: &str,
        kind: &str,
        value: &PlanValue,
        constraints: &[(&str, &PlanValue)],
    ) -> Result<bool, BlueprintError> {
        let reference = InputReference::new(input, kind, value, constraints);
        if !reference.is_external() {
            let names = self
                .known
                .map(|(plan, _)| self.names.get_or_init(|| DefinedNames::of_plan(plan)));
            return Ok(names.is_none_or(|names| names.contains(&reference)));
        }
        self.references.borrow_mut().push(reference);
        Ok(true)
    }
}

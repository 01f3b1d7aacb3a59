//! Finds the IDs of children with which an update would fail only after it has deleted a deployment.

use std::collections::{BTreeMap, HashSet};

use conclave_executor::PlannedComponent;
use conclave_model::{DeploymentId, New};

use crate::{Error, Result};

/// Rejects an ID with which the component cannot create its child.
pub(crate) fn check_new_id(component: &PlannedComponent, id: &DeploymentId) -> Result<()> {
    let has_suffix = component.settings.deployment().has_suffix();
    let first_candidate = if has_suffix { format!("{id}-0") } else { id.to_string() };
    match New::<DeploymentId>::parse(first_candidate) {
        Ok(_) => Ok(()),
        Err(error) => Err(Error::bad_request(error.to_string())),
    }
}

/// The deployments that an update adopts and deletes, at any depth.
#[derive(Default)]
pub(crate) struct Adoptions {
    /// The node that adopts each deployment.
    adopters: BTreeMap<String, String>,
    deleted: HashSet<String>,
}

impl Adoptions {
    pub(crate) fn record_adoption(&mut self, component: &PlannedComponent, id: &DeploymentId) {
        // A reinstalled component keeps the child that it adopts.
        if component.former_child.as_deref() != Some(id.as_str()) {
            self.adopters.insert(id.to_string(), component.node_id.clone());
        }
    }

    pub(crate) fn record_deletion(&mut self, id: &str) {
        self.deleted.insert(id.to_owned());
    }

    pub(crate) fn check(&self) -> Result<()> {
        let Some((id, node)) = self.adopters.iter().find(|(id, _)| self.deleted.contains(*id)) else {
            return Ok(());
        };
        Err(Error::bad_request(format!(
            "component {node}: deployment {id} cannot be adopted, because this update deletes it with the component \
             that owns it now. Keep that component and its name"
        )))
    }
}

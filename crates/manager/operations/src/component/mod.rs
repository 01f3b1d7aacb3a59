//! Plans what happens to the child deployment of a component (docs/applications/composition.md#updates). This module
//! does no I/O.
//!
//! The preview of an update calls it with the facts that it expects. The operation sends the facts that it observes to
//! its worker (`cloudify_types/_plan.py`), and follows the result. A plan is never stored or sent to another node.

mod plan;
mod properties;
#[cfg(test)]
mod tests;

pub(crate) use plan::PlanRequest;
pub use plan::{BlueprintChoice, ChildAction, ChildFacts, ChildPlan, SOURCE_LABEL, is_renamed};
pub use properties::{
    BlueprintVersion, ComponentRecord, ComponentSettings, DeploymentConfig, ResourceConfig, parse_or_default,
};

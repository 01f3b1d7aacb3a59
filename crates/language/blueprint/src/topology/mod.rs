//! Expands node templates and scaling groups into instances, according to how they are nested
//! (docs/reference/language.md#the-deployment-plan).
//!
//! A deployment plan expands the templates from scratch. A modification expands them again and reuses the existing
//! instances. Both use the same algorithm.

mod connect;
mod expand;
mod graph;
mod instance;

pub use instance::{GroupInstance, IdSource, Instance, InstanceRelationship};

pub(crate) use connect::{TargetChoice, connect};
pub(crate) use expand::{ExistingInstance, ExpandedInstance, Expansion, expand};
pub(crate) use graph::{Connection, Graph, Template, VertexId};

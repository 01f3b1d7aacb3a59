//! The keys of the labels that both the workflows and the store interpret.

/// The key of the deployment's label that names the nodes which a workflow may reinstall unasked.
pub const ALLOW_REINSTALL_LABEL: &str = "csys-allow-reinstall";

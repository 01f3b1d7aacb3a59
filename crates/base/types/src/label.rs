//! The keys of the labels that both the workflows and the store interpret.

/// The key of the deployment's label that names the nodes which a workflow may reinstall unasked.
pub const ALLOW_REINSTALL_LABEL: &str = "csys-allow-reinstall";

/// The key of the label that makes a deployment's updates and deleting workflows wait for a second user's approval.
pub const APPROVAL_LABEL: &str = "csys-requires-approval";

/// The key of the label that says how many instances of a node or a scaling group an update changes at a time.
pub const UPDATE_BATCH_LABEL: &str = "csys-update-batch";

//! IDs that the manager generates.

/// Defines an ID that is a UUID. The calling crate must depend on `schemars`, `serde` and `uuid`.
#[macro_export]
macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        #[serde(transparent)]
        pub struct $name(pub uuid::Uuid);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = uuid::Error;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

uuid_id!(
    /// The ID of one run of a workflow.
    ExecutionId
);
uuid_id!(
    /// The ID of a task in a stored graph. A retry is a new operation with its own ID
    /// (docs/applications/workflows.md#tasks).
    OperationId
);
uuid_id!(
    /// The ID of a stored task graph.
    GraphId
);

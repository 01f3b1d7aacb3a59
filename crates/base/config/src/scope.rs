//! The scopes that a key can declare.

/// The places in which a key can be set, and the rules for its changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope {
    /// The cluster can store the key for all nodes.
    pub is_cluster: bool,
    /// A node's file cannot set the key.
    pub is_cluster_only: bool,
    /// The status warns if the nodes have different values.
    pub must_match: bool,
    /// A change takes effect when the manager restarts.
    pub needs_restart: bool,
    /// The value is stored encrypted, and is never shown.
    pub is_secret: bool,
    /// The key decides what is deleted, so retention pauses while the nodes have different values.
    pub is_retention: bool,
    /// The least and the greatest value that the cluster stores. Existing files need not meet these limits, but a
    /// mistake in a cluster setting would affect all nodes together.
    pub range: Option<(i32, i32)>,
}

/// A key that describes the machine.
pub(crate) const NODE: Scope = Scope {
    is_cluster: false,
    is_cluster_only: false,
    must_match: false,
    needs_restart: true,
    is_secret: false,
    is_retention: false,
    range: None,
};

/// A key that must be the same on all nodes, but that a node needs before it joins.
pub(crate) const MATCHING: Scope = Scope {
    must_match: true,
    ..NODE
};

/// A cluster setting that must not change under running elections or operations.
pub(crate) const RESTART: Scope = Scope {
    is_cluster: true,
    ..MATCHING
};

/// A cluster setting that the running nodes apply.
pub(crate) const LIVE: Scope = Scope {
    needs_restart: false,
    ..RESTART
};

impl Scope {
    #[must_use]
    pub const fn cluster_only(mut self) -> Self {
        self.is_cluster_only = true;
        self
    }

    pub(crate) const fn between(mut self, min: i32, max: i32) -> Self {
        self.range = Some((min, max));
        self
    }

    pub(crate) const fn may_differ(mut self) -> Self {
        self.must_match = false;
        self
    }

    pub(crate) const fn secret(mut self) -> Self {
        self.is_secret = true;
        self
    }

    pub(crate) const fn retention(mut self) -> Self {
        self.is_retention = true;
        self
    }

    /// Returns the name that the manual and the commands use.
    pub fn name(self) -> &'static str {
        match self {
            Self {
                is_cluster_only: true, ..
            } => "cluster only",
            Self {
                is_cluster: true,
                needs_restart: true,
                ..
            } => "cluster, restart",
            Self { is_cluster: true, .. } => "cluster",
            Self { must_match: true, .. } => "node, equal",
            _ => "node",
        }
    }
}

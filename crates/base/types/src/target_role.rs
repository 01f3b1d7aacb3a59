//! Names the two backup targets that a cluster can have.

/// One of the backup targets. Each has its own backups and archive, so either alone restores everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetRole {
    First,
    Second,
}

impl TargetRole {
    pub const ALL: [Self; 2] = [Self::First, Self::Second];

    /// Returns the one of two values that belongs to this target.
    pub fn pick<T>(self, first: T, second: T) -> T {
        match self {
            Self::First => first,
            Self::Second => second,
        }
    }

    #[must_use]
    pub fn other(self) -> Self {
        self.pick(Self::Second, Self::First)
    }

    /// Returns the section of the configuration that has the target's keys `target` and `s3`.
    pub fn section(self) -> &'static str {
        self.pick("backup", "backup.second")
    }

    /// Returns whether a key of the configuration says where this target is, or how a node reaches it.
    pub fn has_access_key(self, key: &str) -> bool {
        let name = key.strip_prefix(self.section());
        name.is_some_and(|name| name == ".target" || name.starts_with(".s3."))
    }
}

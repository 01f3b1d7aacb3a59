//! The cluster version, and the features that wait for one (docs/development/stored-data.md).

/// The newest cluster version that this build supports (docs/operations/upgrades.md). Each release that stores anything
/// new increases it. Code asks for a [`Feature`] and never compares with this constant.
pub const CLUSTER_VERSION: u32 = 7;

/// The only earlier cluster version in which this build runs beside another release, and which it can roll back to.
pub const PREVIOUS_CLUSTER_VERSION: u32 = CLUSTER_VERSION - 1;

/// Declares the features, each as `Name since VERSION,`. Only the current version may have any, so raising
/// [`CLUSTER_VERSION`] does not compile until the previous version's features and their gates are deleted.
macro_rules! features {
    ($($(#[doc = $doc:literal])+ $name:ident since $version:literal,)*) => {
        /// A behaviour that must wait until no node can go back to the previous release. Each comment says what that
        /// release would do wrong.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Feature {
            $($(#[doc = $doc])+ $name,)*
        }

        $(const _: () = assert!(
            $version == CLUSTER_VERSION,
            concat!("every supported release has `Feature::", stringify!($name), "`: delete it and its gates")
        );)*
    };
}

features! {
    /// API tokens that are limited to one tenant and role. Version 0.6 would reject them, and fail their executions.
    LimitedTokens since 7,
    /// Base backups that are compressed with zstd. Version 0.6 could not restore them.
    ZstdBackups since 7,
    /// Long-term backups and a second backup target. Version 0.6 would delete the former, and abandon the latter.
    ExtendedBackups since 7,
    /// Schedules with a time zone. Version 0.6 could not parse their recurrence.
    ScheduleTimeZones since 7,
    /// Updates in several batches. Version 0.6 would take one over, and end it after its first batch.
    UpdateBatches since 7,
    /// Approvals and their webhook event. Version 0.6 would start an execution that nobody has approved.
    Approvals since 7,
}

impl Feature {
    pub const fn is_enabled_in(self, cluster_version: u32) -> bool {
        cluster_version >= CLUSTER_VERSION
    }
}

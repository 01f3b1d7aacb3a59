//! The evidence about a node's copy of the database that elections and repairs use.

use conclave_cluster_state::database::Lsn;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A position in the WAL. A later timeline comes after every position on an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct WalPosition {
    pub timeline: u32,
    #[schemars(with = "u64")]
    pub lsn: Lsn,
}

/// The state of a node's copy of the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DatabaseCopy {
    /// Whether the node has not caught up with a primary since it started, so that its disk may be older than it was.
    pub is_unproven: bool,
    /// Whether the server is replaying the WAL with which it started.
    pub is_recovering: bool,
    /// The highest position that the node knows a quorum to have had.
    pub acknowledged: Option<WalPosition>,
    /// The primary's timeline, if the node has WAL on it that the primary lacks.
    pub ahead_on_timeline: Option<u32>,
    pub repair: Option<Repair>,
}

/// A rewind or a replacement of a standby's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Repair {
    pub reason: RepairReason,
    /// Whether the node has stopped its server for the repair. Otherwise, the repair is waiting.
    pub is_running: bool,
}

macro_rules! repair_reasons {
    ($($variant:ident = $evidence:literal,)*) => {
        /// The evidence that justifies a repair.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[serde(rename_all = "snake_case")]
        pub enum RepairReason {
            $(#[doc = $evidence] $variant,)*
        }

        impl RepairReason {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the evidence as a clause.
            pub fn evidence(self) -> &'static str {
                match self { $(Self::$variant => $evidence,)* }
            }
        }
    };
}

repair_reasons! {
    NoData = "the node has no data directory",
    RewindInterrupted = "a rewind of the data directory did not finish",
    UnacknowledgedWal = "the node has unacknowledged WAL beyond the start of the primary's timeline",
    ConflictingWal = "the node has WAL that the primary lacks and that a rewind cannot undo",
    OtherDatabase = "the primary has another major version or system identifier",
    WalRemoved = "the primary has removed the WAL that the node needs",
    RecoveryIncomplete = "the primary accepted ten connections that could not complete the node's recovery",
    StartFails = "the server exited during three consecutive starts",
    Rebuild = "a page fails its checksum, or an operator requested a rebuild",
    UncertainWal = "the node has WAL that the primary lacks, and restarted nodes continued without it",
    LostWrites = "the node has acknowledged WAL that the primary lacks",
}

impl RepairReason {
    /// Returns whether the repair uses `pg_rewind`. Every other repair copies the primary.
    pub fn is_rewind(self) -> bool {
        matches!(self, Self::UnacknowledgedWal | Self::UncertainWal)
    }

    /// Returns whether the node has a complete data directory before the repair.
    pub fn has_usable_data(self) -> bool {
        !matches!(self, Self::NoData | Self::RewindInterrupted)
    }
}

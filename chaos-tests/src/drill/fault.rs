//! The faults that a drill can inject.

/// A fault to inject. It targets the primary's node unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Kills PostgreSQL with SIGKILL.
    KillPostgres,
    /// Kills the manager with SIGKILL.
    KillManager,
    /// Kills all processes on the node with SIGKILL.
    KillNode,
    /// Kills all processes on a standby's node.
    KillStandby,
    /// Kills all processes on all nodes.
    KillAll,
    /// Kills the node, then kills the new primary's node as soon as it has acknowledged a write.
    KillSuccessor,
    /// Kills PostgreSQL, then kills the new primary's PostgreSQL as soon as it has acknowledged a write.
    KillSuccessorPostgres,
    /// Kills the node, then kills the new primary's node after its promotion but before its first write.
    KillCandidate,
    /// Suspends the manager with SIGSTOP for a few seconds.
    PauseManager,
    /// Suspends the manager for a minute.
    PauseManagerForLong,
    /// Suspends the manager for less than a second.
    BlinkManager,
    /// Suspends a standby's manager.
    PauseStandbyManager,
    /// Suspends PostgreSQL for a few seconds.
    PausePostgres,
    /// Suspends PostgreSQL for a minute.
    PausePostgresForLong,
    /// Suspends both the manager and PostgreSQL, like a machine that hangs for a few seconds.
    PauseNode,
    /// Suspends a standby's PostgreSQL.
    PauseStandbyPostgres,
    /// Partitions the node from all others.
    Isolate,
    /// Partitions a standby from all other nodes.
    IsolateStandby,
    /// One-way partition: drops all packets from the node to the others.
    Mute,
    /// One-way partition: drops all packets from the others to the node.
    Deaf,
    /// One-way partition: drops packets from the node to one standby.
    MuteToOne,
    /// Partitions the node from one standby. Both can still reach the third node.
    Bridge,
    /// Partitions the standbys from each other. Both can still reach the primary.
    BridgeByPrimary,
    /// Repeatedly isolates and reconnects the node.
    Flap,
    /// Repeatedly breaks and restores one direction of one link.
    FlapOneWay,
    /// Takes the node's link down, so that clients cannot reach it either.
    Unplug,
    /// Deletes a standby's data directory.
    WipeStandby,
    /// Corrupts a standby's data directory.
    DamageStandby,
    /// Fills the node's disk.
    FillDisk,
    /// Fills a standby's disk.
    FillStandbyDisk,
    /// Sets the node's clock ahead by an hour, then resets it.
    ClockAhead,
    /// Sets the node's clock back by an hour, then resets it.
    ClockBehind,
    /// Sets a standby's clock ahead by an hour, then resets it.
    StandbyClockAhead,
    /// Performs a planned switchover to a standby. Nothing fails.
    Switchover,
    /// For five nodes: partitions the node and one standby from the other three.
    SplitWithOne,
    /// For five nodes: partitions the node and two standbys from the other two.
    SplitWithTwo,
    /// For five nodes: partitions two pairs from each other, one of which includes the node. The fifth node can reach
    /// both.
    BridgeOfFive,
    /// For five nodes: kills the node, then kills the new primary's node as soon as it has acknowledged a write.
    KillTwo,
}

/// All faults for a three-node cluster.
pub const ALL_FAULTS: [Fault; 34] = [
    Fault::KillPostgres,
    Fault::KillManager,
    Fault::KillNode,
    Fault::KillStandby,
    Fault::KillAll,
    Fault::KillSuccessor,
    Fault::KillSuccessorPostgres,
    Fault::KillCandidate,
    Fault::PauseManager,
    Fault::PauseManagerForLong,
    Fault::BlinkManager,
    Fault::PauseStandbyManager,
    Fault::PausePostgres,
    Fault::PausePostgresForLong,
    Fault::PauseNode,
    Fault::PauseStandbyPostgres,
    Fault::Isolate,
    Fault::IsolateStandby,
    Fault::Mute,
    Fault::Deaf,
    Fault::MuteToOne,
    Fault::Bridge,
    Fault::BridgeByPrimary,
    Fault::Flap,
    Fault::FlapOneWay,
    Fault::Unplug,
    Fault::WipeStandby,
    Fault::DamageStandby,
    Fault::FillDisk,
    Fault::FillStandbyDisk,
    Fault::ClockAhead,
    Fault::ClockBehind,
    Fault::StandbyClockAhead,
    Fault::Switchover,
];

/// The faults for a five-node cluster, which tolerates the loss of two nodes.
pub const FIVE_NODE_FAULTS: [Fault; 7] = [
    Fault::SplitWithOne,
    Fault::SplitWithTwo,
    Fault::BridgeOfFive,
    Fault::Isolate,
    Fault::KillTwo,
    Fault::KillNode,
    Fault::Flap,
];

/// The subset of faults that every push must pass.
pub const SMOKE_TEST_FAULTS: [Fault; 2] = [Fault::Isolate, Fault::WipeStandby];

impl Fault {
    /// Returns whether the fault must result in a different primary.
    pub(super) fn must_change_primary(self) -> bool {
        use Fault::{
            Deaf, Isolate, KillManager, KillNode, KillTwo, Mute, PauseManager, PauseManagerForLong, PauseNode,
            PausePostgres, PausePostgresForLong, SplitWithOne, Switchover, Unplug,
        };
        matches!(
            self,
            KillManager
                | KillNode
                | KillTwo
                | PauseManager
                | PauseManagerForLong
                | PausePostgres
                | PausePostgresForLong
                | PauseNode
                | Isolate
                | Mute
                | Deaf
                | SplitWithOne
                | Switchover
                | Unplug
        )
    }
}

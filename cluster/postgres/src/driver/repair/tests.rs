//! Tests that each repair needs its evidence, and that nothing else causes one.

use super::*;
use crate::driver::decide::DriverState;
use crate::driver::server_settings::SyncQuorum;
use crate::driver::session::ServerState;

/// Changes the driver's inputs before each iteration.
type Fault = fn(&mut DriverView<'_>, &mut Findings);

/// Runs a standby that does not stream for 120 s, and returns its first repair. The cluster responds to the checks
/// for which `responds` is true.
fn first_repair(fault: Fault, responds: fn(&DriverView<'_>) -> bool, other_repairs: &[Repair]) -> Option<RepairReason> {
    next_repair(DriverState::default(), fault, responds, other_repairs)
}

fn next_repair(
    mut state: DriverState,
    fault: Fault,
    responds: fn(&DriverView<'_>) -> bool,
    other_repairs: &[Repair],
) -> Option<RepairReason> {
    let database = DatabaseState::default();
    let goal = Goal::Standby {
        epoch: 3,
        upstream: Some(NodeId(3)),
    };
    let server = ServerState {
        in_recovery: true,
        has_received: true,
        timeline: 1,
        ..ServerState::default()
    };
    let mut running = true;
    for iteration in 0..1200 {
        let mut view = DriverView {
            me: NodeId(1),
            is_only_node: false,
            goal: &goal,
            server: running.then_some(&server),
            running,
            wal_requests: 0,
            recovery_streams: 0,
            is_stream_refused: false,
            has_data: true,
            rewind_incomplete: false,
            is_rebuild_due: false,
            reported_acknowledged: None,
            raft_term: 1,
            findings: None,
            database: &database,
            now: Duration::from_millis(iteration * 100),
        };
        let mut findings = Findings {
            timeline: 2,
            relation: Some(WalRelation::Contained),
            is_spare: true,
            other_repairs: other_repairs.to_vec(),
            ..Findings::default()
        };
        fault(&mut view, &mut findings);
        let observation = state.observe(&view, 3);
        view.findings = (state.repair.needs_findings(&view) && responds(&view)).then_some(findings);
        match state.step(&view, &SyncQuorum::default()) {
            Step::StopForRepair(_) | Step::RestartStandby => running = false,
            Step::StartStandby => running = true,
            Step::Repair(reason) => {
                assert!(!running, "the server could acknowledge commits during {reason:?}");
                assert_eq!(
                    observation.copy.repair,
                    Some(Repair {
                        reason,
                        is_running: true
                    })
                );
                return Some(reason);
            }
            step => assert_eq!(step, Step::Idle),
        }
    }
    None
}

fn evidence(reason: RepairReason) -> Fault {
    match reason {
        RepairReason::NoData => |view, _| view.has_data = false,
        RepairReason::RewindInterrupted => |view, _| view.rewind_incomplete = true,
        RepairReason::UnacknowledgedWal => |_, findings| findings.relation = Some(WalRelation::Branched),
        RepairReason::ConflictingWal => |_, findings| findings.relation = Some(WalRelation::Conflicting),
        RepairReason::OtherDatabase => |_, findings| findings.version_differs = true,
        RepairReason::WalRemoved => |_, findings| findings.is_wal_removed = true,
        RepairReason::Rebuild => |view, _| view.is_rebuild_due = true,
        RepairReason::UncertainWal => |_, findings| {
            findings.relation = Some(WalRelation::Branched);
            findings.is_tail_uncertain = true;
        },
        RepairReason::LostWrites => |view, findings| {
            view.is_rebuild_due = true;
            findings.is_wal_removed = true;
            findings.relation = Some(WalRelation::Branched);
            findings.acknowledged_relation = Some(WalRelation::Branched);
        },
        RepairReason::RecoveryIncomplete => |view, _| {
            view.server = None;
            view.recovery_streams = view.now.as_secs();
        },
        RepairReason::StartFails => |view, _| {
            view.server = None;
            view.running = false;
        },
    }
}

#[test]
fn every_repair_needs_evidence_a_second_check_and_its_turn() {
    let other_rewind = Repair {
        reason: RepairReason::UnacknowledgedWal,
        is_running: true,
    };
    for reason in RepairReason::ALL.iter().copied() {
        let fault = evidence(reason);
        assert_eq!(first_repair(fault, |_| true, &[]), Some(reason));
        assert_eq!(first_repair(fault, |_| false, &[]), None);
        assert_eq!(first_repair(fault, |view| view.running, &[]), None);
        let concurrent = first_repair(fault, |_| true, &[other_rewind]);
        assert_eq!(concurrent.is_none(), reason.has_usable_data(), "{reason:?}");
    }
}

#[test]
fn a_standby_is_never_repaired_because_of_a_timeout() {
    let faults: [Fault; 3] = [
        |_, _| {},
        |view, _| view.server = None,
        |view, _| {
            view.server = None;
            view.recovery_streams = view.now.as_secs() / 5;
        },
    ];
    for fault in faults {
        assert_eq!(first_repair(fault, |_| true, &[]), None);
        assert_eq!(first_repair(fault, |view| view.now.as_secs() >= 12, &[]), None);
    }
}

#[test]
fn a_standby_that_cannot_be_spared_keeps_its_data() {
    let is_ahead: Fault = |_, findings| {
        findings.relation = Some(WalRelation::Ahead);
        findings.is_wal_removed = true;
        findings.is_spare = false;
    };
    let is_damaged: Fault = |view, findings| {
        view.is_rebuild_due = true;
        findings.is_spare = false;
    };
    assert_eq!(first_repair(is_ahead, |_| true, &[]), None);
    assert_eq!(first_repair(is_damaged, |_| true, &[]), None);
}

#[test]
fn a_copy_that_does_not_start_either_is_replaced_only_on_request() {
    let mut copied = DriverState::default();
    copied.record_repaired(RepairReason::StartFails, Duration::ZERO);
    let fails = evidence(RepairReason::StartFails);
    assert_eq!(next_repair(copied.clone(), fails, |_| true, &[]), None);

    let is_requested: Fault = |view, findings| {
        evidence(RepairReason::StartFails)(view, findings);
        view.is_rebuild_due = true;
    };
    let repair = next_repair(copied, is_requested, |_| true, &[]);
    assert_eq!(repair, Some(RepairReason::StartFails));
}

//! Breaks one rule at a time, to show that the simulation notices.

use std::time::Duration;

use super::{Violation, run};
use crate::{
    Admission, Applicant, CommitVerdict, Delivery, FileState, Holder, LeaseTimes, OwnerStep, Position, TaskState,
    admit, check_commit, delivery, keeps_leftovers, oldest_valid_epoch, owner_step,
};

const MAX_SEEDS: u64 = 5000;

#[derive(Clone, Copy)]
pub(super) struct Rules {
    pub(super) admit: fn(Applicant<'_>, &[Holder]) -> Admission,
    pub(super) check_commit: fn(bool, Position, Position) -> CommitVerdict,
    pub(super) delivery: fn(FileState) -> Delivery,
    pub(super) keeps_leftovers: fn(i64, i64, bool) -> bool,
    pub(super) oldest_valid_epoch: fn(i64) -> i64,
    pub(super) owner_step: fn(TaskState, bool) -> OwnerStep,
    pub(super) times: LeaseTimes,
    /// The remaining rules are SQL in the product.
    pub(super) renews_cancelled: bool,
    pub(super) revocation_closes_task: bool,
    pub(super) step_checks_leases: bool,
    pub(super) exit_checks_incarnation: bool,
    pub(super) exit_keeps_held_leases: bool,
}

impl Rules {
    pub(super) fn real() -> Self {
        Self {
            admit,
            check_commit,
            delivery,
            keeps_leftovers,
            oldest_valid_epoch,
            owner_step,
            times: LeaseTimes::scaled(1),
            renews_cancelled: true,
            revocation_closes_task: true,
            step_checks_leases: true,
            exit_checks_incarnation: true,
            exit_keeps_held_leases: true,
        }
    }
}

fn assert_caught(expected: Violation, mutate: fn(&mut Rules)) {
    let mut rules = Rules::real();
    mutate(&mut rules);
    assert!(
        (0..MAX_SEEDS).any(|seed| run(seed, rules) == Err(expected)),
        "no seed showed {expected:?}"
    );
}

#[test]
fn two_nodes_share_the_directories() {
    assert_caught(Violation::Overlap, |rules| {
        rules.admit = |applicant, holders| {
            admit(
                Applicant {
                    is_spread: true,
                    ..applicant
                },
                holders,
            )
        };
    });
}

#[test]
fn an_execution_does_not_wait_for_a_cancelled_one() {
    assert_caught(Violation::Overlap, |rules| {
        rules.admit = |applicant, holders| {
            admit(
                Applicant {
                    is_forced: true,
                    ..applicant
                },
                holders,
            )
        };
    });
}

#[test]
fn a_worker_suspends_too_late() {
    assert_caught(Violation::Overlap, |rules| {
        rules.times.duration = 2 * rules.times.timeout;
    });
}

#[test]
fn a_cancelled_attempt_is_not_renewed() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.renews_cancelled = false;
    });
}

#[test]
fn a_result_does_not_wait_for_its_files() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.delivery = |_| Delivery::Record;
    });
}

#[test]
fn a_commit_needs_no_lease() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.check_commit = |_, base, current| check_commit(true, base, current);
    });
}

#[test]
fn a_commit_ignores_other_commits() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.check_commit = |lease, base, current| {
            check_commit(
                lease,
                Position {
                    epoch: base.epoch,
                    ..current
                },
                current,
            )
        };
    });
}

#[test]
fn a_commit_ignores_garbage_collections() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.check_commit = |lease, base, current| {
            check_commit(
                lease,
                Position {
                    epoch: current.epoch,
                    ..base
                },
                current,
            )
        };
    });
}

#[test]
fn garbage_collection_ignores_commits_in_flight() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.oldest_valid_epoch = |epoch| epoch;
    });
}

#[test]
fn leftovers_are_always_kept() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.keeps_leftovers = |_, _, _| true;
    });
}

#[test]
fn a_revocation_leaves_the_task_open() {
    assert_caught(Violation::LostFiles, |rules| {
        rules.revocation_closes_task = false;
    });
}

#[test]
fn an_owner_gives_up_too_early() {
    assert_caught(Violation::NeedlessRepeat, |rules| {
        rules.times.timeout = Duration::from_secs(2);
    });
}

#[test]
fn an_owner_never_gives_up() {
    assert_caught(Violation::NeverEnded, |rules| {
        rules.owner_step = |task, _| owner_step(task, false);
    });
}

#[test]
fn a_step_takes_directories_that_are_in_use() {
    assert_caught(Violation::Overlap, |rules| {
        rules.step_checks_leases = false;
    });
}

#[test]
fn a_worker_returns_the_leases_of_another_worker() {
    assert_caught(Violation::NeedlessRepeat, |rules| {
        rules.exit_checks_incarnation = false;
    });
}

#[test]
fn a_worker_returns_the_leases_of_running_operations() {
    assert_caught(Violation::NeedlessRepeat, |rules| {
        rules.exit_keeps_held_leases = false;
    });
}

//! Sets of execution states as SQL lists, for `status IN ...`. The constants suit `format!`, and the macros `concat!`.
//!
//! The lists must reach PostgreSQL as literals. With a parameter, a cached plan could not use the partial indexes on
//! unfinished executions.

/// The states of an execution that has ended, followed by any further states.
macro_rules! ended {
    ($($further:literal),*) => {
        concat!("('terminated', 'failed', 'cancelled'", $(", '", $further, "'",)* ")")
    };
}

/// The states of an execution that has ended or is waiting for its start.
macro_rules! inactive {
    () => {
        ended!("queued", "scheduled")
    };
}

/// Condition: the execution with this alias waits for a user's approval.
macro_rules! awaits_approval {
    ($execution:literal) => {
        concat!(
            "(",
            $execution,
            ".status IN ('queued', 'scheduled') AND EXISTS (SELECT FROM execution_admissions decision
            WHERE decision.execution_id = ",
            $execution,
            ".id AND decision.approval = 'waiting' OFFSET 0))"
        )
    };
}

/// Condition: the execution with this alias may wait for a person, because it needs an approval or its group can
/// pause. That can take days, so it keeps no other execution of its deployment from beginning.
macro_rules! is_parked {
    ($execution:literal) => {
        concat!(
            "(",
            awaits_approval!($execution),
            " OR ",
            $execution,
            ".status = 'queued' AND EXISTS (
            SELECT FROM execution_groups rollout WHERE rollout.id = ",
            $execution,
            ".execution_group_id
                AND rollout.max_failures IS NOT NULL OFFSET 0))"
        )
    };
}

pub(crate) const ENDED: &str = ended!();
pub(crate) const INACTIVE: &str = inactive!();

#[cfg(test)]
mod tests {
    use conclave_types::ExecutionStatus;

    use super::*;

    #[test]
    fn ended_states_are_the_final_states_and_match_the_partial_indexes() {
        for index in ["executions_active", "executions_unfinished"] {
            let mut schema = include_str!("../../schema.txt").lines();
            let definition = schema.find(|line| line.contains(index)).unwrap();
            for status in ExecutionStatus::ALL {
                let literal = format!("'{status}'");
                assert_eq!(ENDED.contains(&literal), status.is_final(), "{status}");
                assert_eq!(definition.contains(&literal), status.is_final(), "{definition}");
            }
        }
    }
}

//! Linearizability checker for the history of operations on one key.
//!
//! It uses the Wing and Gong search with Lowe's memoization: an operation may be linearized next if it started before
//! every other remaining operation ended. Each value is written only once, so a write with an unknown outcome can be
//! omitted if no read returned its value.

use std::collections::HashSet;

/// A read or write with its value. Written values are positive, and zero means that the key does not exist yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Write(u64),
    Read(u64),
}

/// An action with its logical start and end times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Operation {
    pub(super) action: Action,
    pub(super) started: u64,
    /// `None` if it is unknown whether or when the operation took effect.
    pub(super) ended: Option<u64>,
}

/// Maximum number of operations per key that the checker supports.
pub(super) const OPERATIONS_MAX: usize = 128;

pub(super) fn is_linearizable(history: &[Operation]) -> bool {
    let read: HashSet<u64> = history
        .iter()
        .filter_map(|operation| match (operation.action, operation.ended) {
            (Action::Read(value), Some(_)) => Some(value),
            _ => None,
        })
        .collect();
    let operations: Vec<Operation> = history
        .iter()
        .filter(|operation| match operation.action {
            Action::Write(value) => operation.ended.is_some() || read.contains(&value),
            Action::Read(_) => operation.ended.is_some(),
        })
        .copied()
        .collect();
    assert!(
        operations.len() <= OPERATIONS_MAX,
        "{} operations of one key",
        operations.len()
    );
    let certain = mask(&operations, |operation| operation.ended.is_some());
    let mut visited = HashSet::new();
    let mut stack = vec![(0_u128, 0_u64)];
    while let Some((done, value)) = stack.pop() {
        if done & certain == certain {
            return true;
        }
        if !visited.insert((done, value)) {
            continue;
        }
        let is_remaining = |index: usize| done & (1 << index) == 0;
        let first_end = operations
            .iter()
            .enumerate()
            .filter(|(index, _)| is_remaining(*index))
            .filter_map(|(_, operation)| operation.ended)
            .min()
            .unwrap_or(u64::MAX);
        for (index, operation) in operations.iter().enumerate() {
            if !is_remaining(index) || operation.started > first_end {
                continue;
            }
            match operation.action {
                Action::Write(written) => stack.push((done | 1 << index, written)),
                Action::Read(seen) if seen == value => stack.push((done | 1 << index, value)),
                Action::Read(_) => {}
            }
        }
    }
    false
}

fn mask(operations: &[Operation], predicate: impl Fn(&Operation) -> bool) -> u128 {
    operations
        .iter()
        .enumerate()
        .filter(|(_, operation)| predicate(operation))
        .fold(0, |mask, (index, _)| mask | 1 << index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(action: Action, started: u64, ended: u64) -> Operation {
        Operation {
            action,
            started,
            ended: (ended > 0).then_some(ended),
        }
    }

    #[test]
    fn checker_accepts_only_linearizable_histories() {
        use Action::{Read, Write};
        let write = operation(Write(1), 1, 2);
        assert!(is_linearizable(&[write, operation(Read(1), 3, 4)]));
        assert!(!is_linearizable(&[write, operation(Read(0), 3, 4)]), "a stale read");
        let open = operation(Write(2), 3, 0);
        assert!(is_linearizable(&[
            write,
            open,
            operation(Read(1), 5, 6),
            operation(Read(2), 7, 8)
        ]));
        assert!(
            !is_linearizable(&[write, open, operation(Read(2), 5, 6), operation(Read(1), 7, 8)]),
            "a read returns an older value than the previous read"
        );
        assert!(
            !is_linearizable(&[operation(Read(9), 1, 2)]),
            "a read returns a value that was never written"
        );
        let concurrent = [
            operation(Write(1), 1, 10),
            operation(Write(2), 2, 9),
            operation(Read(1), 11, 12),
        ];
        assert!(is_linearizable(&concurrent));
    }
}

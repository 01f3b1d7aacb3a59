//! Topological sort with cycle detection.

/// The result of a topological sort: elements after their dependencies, and the cycles that were found.
pub(super) struct SortResult {
    /// All elements that are not in a cycle and do not depend on one.
    pub(super) order: Vec<usize>,
    /// Each cycle as the list of its elements, without repeating the first.
    pub(super) cycles: Vec<Vec<usize>>,
}

#[derive(Clone, Copy, PartialEq)]
enum VisitState {
    Unvisited,
    InProgress,
    Done,
    /// In a cycle, or dependent on one.
    Cyclic,
}

/// Sorts `0..edges.len()`, where `edges[n]` lists the dependencies of `n`. Runs in linear time and without recursion,
/// so long chains cannot overflow the stack. Later elements are visited before earlier ones, as in Cloudify.
pub(super) fn topological_sort(edges: &[Vec<usize>]) -> SortResult {
    let mut states = vec![VisitState::Unvisited; edges.len()];
    let mut result = SortResult {
        order: Vec::with_capacity(edges.len()),
        cycles: Vec::new(),
    };
    let mut path: Vec<(usize, usize)> = Vec::new();
    for start in (0..edges.len()).rev() {
        if states[start] != VisitState::Unvisited {
            continue;
        }
        states[start] = VisitState::InProgress;
        path.push((start, 0));
        while let Some((node, next)) = path.last_mut() {
            let node = *node;
            let left = edges[node].len().checked_sub(*next + 1);
            let Some(target) = left.and_then(|left| edges[node].get(left)).copied() else {
                if states[node] == VisitState::InProgress {
                    let is_cyclic = edges[node].iter().any(|target| states[*target] == VisitState::Cyclic);
                    states[node] = if is_cyclic {
                        VisitState::Cyclic
                    } else {
                        VisitState::Done
                    };
                    if !is_cyclic {
                        result.order.push(node);
                    }
                }
                path.pop();
                continue;
            };
            *next += 1;
            match states[target] {
                VisitState::Unvisited => {
                    states[target] = VisitState::InProgress;
                    path.push((target, 0));
                }
                VisitState::InProgress => {
                    let from = path.iter().position(|(node, _)| *node == target).unwrap_or(0);
                    let cycle: Vec<usize> = path[from..].iter().map(|(node, _)| *node).collect();
                    cycle.iter().for_each(|node| states[*node] = VisitState::Cyclic);
                    result.cycles.push(cycle);
                }
                VisitState::Done | VisitState::Cyclic => {}
            }
        }
    }
    result
}

/// Returns the error message for a cycle, which it formats as `a --> b --> a`.
pub(super) fn cycle_message<'n>(cycle: &[usize], name: impl Fn(usize) -> &'n str) -> String {
    let names: Vec<&str> = cycle.iter().chain(cycle.first()).map(|node| name(*node)).collect();
    format!("Parsing failed. Circular dependency detected: {}", names.join(" --> "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_come_first() {
        let ordered = topological_sort(&[vec![1, 2], vec![2], vec![], vec![0]]);
        assert_eq!(ordered.order, [2, 1, 0, 3]);
        assert_eq!(topological_sort(&[vec![], vec![], vec![0, 1]]).order, [1, 0, 2]);
        assert!(ordered.cycles.is_empty());
    }

    #[test]
    fn cycles_are_detected_and_their_dependents_are_omitted() {
        let ordered = topological_sort(&[vec![1], vec![2], vec![1], vec![3], vec![]]);
        assert_eq!(ordered.cycles, [vec![3], vec![2, 1]]);
        assert_eq!(ordered.order, [4]);
    }

    #[test]
    fn long_chains_do_not_overflow_the_stack() {
        let edges: Vec<Vec<usize>> = (0..200_000).map(|n| if n > 0 { vec![n - 1] } else { vec![] }).collect();
        assert_eq!(topological_sort(&edges).order.len(), 200_000);
    }
}

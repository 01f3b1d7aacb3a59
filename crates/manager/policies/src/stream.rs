//! The stream tree that a Riemann policy is translated to.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use regex::Regex;

use crate::Point;

#[derive(Debug, Clone)]
pub(crate) enum Stream {
    All(Vec<Stream>),
    /// Passes a point to the first stream if the predicate matches, and otherwise to the second.
    Where(Predicate, Box<[Stream; 2]>),
    WithState(String, Box<Stream>),
    /// Passes on points whose state differs from the previous one. The number is the key under which the previous state
    /// is stored.
    Changed(usize, Option<String>, Box<Stream>),
    Fire,
}

#[derive(Debug, Clone)]
pub(crate) enum Predicate {
    Service(Regex),
    State(Regex),
    /// Matches if comparing the metric to the number gives one of these orderings.
    Metric(&'static [Ordering], f64),
    Not(Box<Predicate>),
    All(Vec<Predicate>),
    Any(Vec<Predicate>),
}

impl Predicate {
    fn matches(&self, point: &Point<'_>) -> bool {
        match self {
            Self::Service(pattern) => pattern.is_match(&point.service),
            Self::State(pattern) => point.state.as_ref().is_some_and(|state| pattern.is_match(state)),
            Self::Metric(orderings, number) => point
                .metric
                .and_then(|metric| metric.partial_cmp(number))
                .is_some_and(|ordering| orderings.contains(&ordering)),
            Self::Not(predicate) => !predicate.matches(point),
            Self::All(predicates) => predicates.iter().all(|predicate| predicate.matches(point)),
            Self::Any(predicates) => predicates.iter().any(|predicate| predicate.matches(point)),
        }
    }
}

impl Stream {
    /// Processes a point. Returns the point as it reaches the triggers, or `None` if it is filtered out.
    pub(crate) fn process_point<'p>(
        &self,
        states: &mut BTreeMap<usize, Option<String>>,
        point: &Point<'p>,
    ) -> Option<Point<'p>> {
        match self {
            Self::All(streams) => streams
                .iter()
                .map(|stream| stream.process_point(states, point))
                .fold(None, Option::or),
            Self::Where(predicate, branches) => {
                branches[usize::from(!predicate.matches(point))].process_point(states, point)
            }
            Self::WithState(state, next) => next.process_point(
                states,
                &Point {
                    state: Some(state.clone()),
                    ..point.clone()
                },
            ),
            Self::Changed(key, initial, next) => {
                let previous = states
                    .insert(*key, point.state.clone())
                    .unwrap_or_else(|| initial.clone());
                (previous != point.state).then(|| next.process_point(states, point))?
            }
            Self::Fire => Some(point.clone()),
        }
    }
}

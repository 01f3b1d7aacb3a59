//! What a policy in Riemann's language is translated to.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use regex::Regex;

use crate::Point;

#[derive(Debug, Clone)]
pub(crate) enum Stream {
    All(Vec<Stream>),
    /// The first when the test holds, else the second.
    Where(Test, Box<[Stream; 2]>),
    WithState(String, Box<Stream>),
    /// Passes points whose state is another than before. The number names its memory.
    Changed(usize, Option<String>, Box<Stream>),
    Fire,
}

#[derive(Debug, Clone)]
pub(crate) enum Test {
    Service(Regex),
    State(Regex),
    /// The metric stands to the number in one of these ways.
    Metric(&'static [Ordering], f64),
    Not(Box<Test>),
    All(Vec<Test>),
    Any(Vec<Test>),
}

impl Test {
    fn holds(&self, point: &Point<'_>) -> bool {
        match self {
            Self::Service(pattern) => pattern.is_match(&point.service),
            Self::State(pattern) => point.state.as_ref().is_some_and(|state| pattern.is_match(state)),
            Self::Metric(ways, number) => point
                .metric
                .and_then(|metric| metric.partial_cmp(number))
                .is_some_and(|way| ways.contains(&way)),
            Self::Not(test) => !test.holds(point),
            Self::All(tests) => tests.iter().all(|test| test.holds(point)),
            Self::Any(tests) => tests.iter().any(|test| test.holds(point)),
        }
    }
}

impl Stream {
    /// The point as it reaches the triggers, if it does.
    pub(crate) fn take<'p>(
        &self,
        states: &mut BTreeMap<usize, Option<String>>,
        point: &Point<'p>,
    ) -> Option<Point<'p>> {
        match self {
            Self::All(streams) => streams
                .iter()
                .map(|stream| stream.take(states, point))
                .fold(None, Option::or),
            Self::Where(test, branches) => branches[usize::from(!test.holds(point))].take(states, point),
            Self::WithState(state, next) => next.take(
                states,
                &Point {
                    state: Some(state.clone()),
                    ..point.clone()
                },
            ),
            Self::Changed(memory, first, next) => {
                let before = states
                    .insert(*memory, point.state.clone())
                    .unwrap_or_else(|| first.clone());
                (before != point.state).then(|| next.take(states, point))?
            }
            Self::Fire => Some(point.clone()),
        }
    }
}

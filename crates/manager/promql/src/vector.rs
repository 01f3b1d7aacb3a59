//! What an expression is at all steps.

use std::collections::{BTreeMap, HashMap};

use promql_parser::parser::LabelModifier;

use crate::error::{PromqlError, Result};
use crate::selection::{Labels, NAME};

/// Of one vector, 16 bytes each.
const VALUES_MAX: usize = 2_000_000;

/// One for each step; none where a series is absent.
pub(crate) type Values = Vec<Option<f64>>;

/// A series at the steps. A scalar is one line without labels.
#[derive(Debug, Clone)]
pub(crate) struct Line {
    pub(crate) labels: Labels,
    pub(crate) values: Values,
}

/// Lines with labels of their own and a value at some step, in the order of their coming.
#[derive(Debug, Default)]
pub(crate) struct Vector {
    lines: Vec<Line>,
    places: HashMap<Labels, usize>,
}

impl Vector {
    pub(crate) fn of(lines: impl IntoIterator<Item = Line>) -> Result<Self> {
        let mut vector = Self::default();
        lines.into_iter().try_for_each(|line| vector.add(line))?;
        Ok(vector)
    }

    pub(crate) fn unlabelled(values: Values) -> Result<Self> {
        Self::of([Line {
            labels: Labels::new(),
            values,
        }])
    }

    /// Lines with the same labels become one, if they take turns.
    pub(crate) fn add(&mut self, line: Line) -> Result<()> {
        if line.values.iter().all(Option::is_none) {
            return Ok(());
        }
        if let Some(&place) = self.places.get(&line.labels) {
            return fill(&mut self.lines[place].values, &line.values, &line.labels);
        }
        if (self.lines.len() + 1) * line.values.len() > VALUES_MAX {
            return Err(PromqlError::TooLarge(VALUES_MAX, "values"));
        }
        self.places.insert(line.labels.clone(), self.lines.len());
        self.lines.push(line);
        Ok(())
    }

    pub(crate) fn lines(&self) -> &[Line] {
        &self.lines
    }

    pub(crate) fn into_lines(self) -> Vec<Line> {
        self.lines
    }

    /// Changes each value, knowing its step. What comes of it is not the metric that it was, and loses the name.
    pub(crate) fn map(self, change: impl Fn(f64, usize) -> Option<f64>) -> Result<Self> {
        Self::of(self.lines.into_iter().map(|line| Line {
            labels: unnamed(line.labels),
            values: mapped(&line.values, &change),
        }))
    }

    pub(crate) fn groups(&self, key: impl Fn(&Labels) -> Labels) -> BTreeMap<Labels, Vec<&Line>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for line in &self.lines {
            groups.entry(key(&line.labels)).or_default().push(line);
        }
        groups
    }
}

/// Puts `more` into the gaps of `values`.
///
/// # Errors
/// Where there is no gap for one: two series go by `labels`.
pub(crate) fn fill(values: &mut Values, more: &Values, labels: &Labels) -> Result<()> {
    for (value, more) in values.iter_mut().zip(more) {
        if more.is_some() && std::mem::replace(value, *more).is_some() {
            return Err(PromqlError::Ambiguous(format!("{labels:?}")));
        }
    }
    Ok(())
}

pub(crate) fn mapped(values: &Values, change: impl Fn(f64, usize) -> Option<f64>) -> Values {
    let steps = values.iter().enumerate();
    steps.map(|(step, value)| change((*value)?, step)).collect()
}

pub(crate) fn unnamed(mut labels: Labels) -> Labels {
    labels.remove(NAME);
    labels
}

/// The labels that `by` and `on` keep, or that `without` and `ignoring` leave.
pub(crate) fn narrowed(labels: &Labels, modifier: &LabelModifier) -> Labels {
    let mut labels = labels.clone();
    labels.retain(|name, _| match modifier {
        LabelModifier::Include(named) => named.labels.contains(name),
        LabelModifier::Exclude(named) => name != NAME && !named.labels.contains(name),
    });
    labels
}

/// An empty value is no label.
pub(crate) fn set(labels: &mut Labels, name: &str, value: &str) {
    match value {
        "" => labels.remove(name),
        _ => labels.insert(name.to_owned(), value.to_owned()),
    };
}

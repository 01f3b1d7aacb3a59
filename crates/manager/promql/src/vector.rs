//! The value of an expression at all steps.

use std::collections::{BTreeMap, HashMap};

use promql_parser::parser::LabelModifier;

use crate::error::{PromqlError, Result};
use crate::selection::{Labels, NAME_LABEL};

/// Maximum number of values in one vector. Each takes 16 bytes.
const MAX_VALUES: usize = 2_000_000;

/// One value per step, or `None` where the series is absent.
pub(crate) type Values = Vec<Option<f64>>;

/// A series evaluated at each step. A scalar is a single series without labels.
#[derive(Debug, Clone)]
pub(crate) struct StepSeries {
    pub(crate) labels: Labels,
    pub(crate) values: Values,
}

/// A set of series in insertion order. Each has unique labels and a value for at least one step.
#[derive(Debug, Default)]
pub(crate) struct Vector {
    series: Vec<StepSeries>,
    index_by_labels: HashMap<Labels, usize>,
}

impl Vector {
    pub(crate) fn from_series(series: impl IntoIterator<Item = StepSeries>) -> Result<Self> {
        let mut vector = Self::default();
        series.into_iter().try_for_each(|line| vector.add(line))?;
        Ok(vector)
    }

    pub(crate) fn unlabelled(values: Values) -> Result<Self> {
        Self::from_series([StepSeries {
            labels: Labels::new(),
            values,
        }])
    }

    /// Adds a series. Series with the same labels are merged if they never have a value at the same step.
    pub(crate) fn add(&mut self, line: StepSeries) -> Result<()> {
        if line.values.iter().all(Option::is_none) {
            return Ok(());
        }
        if let Some(&index) = self.index_by_labels.get(&line.labels) {
            return merge_values(&mut self.series[index].values, &line.values, &line.labels);
        }
        if (self.series.len() + 1) * line.values.len() > MAX_VALUES {
            return Err(PromqlError::TooLarge(MAX_VALUES, "values"));
        }
        self.index_by_labels.insert(line.labels.clone(), self.series.len());
        self.series.push(line);
        Ok(())
    }

    pub(crate) fn series(&self) -> &[StepSeries] {
        &self.series
    }

    pub(crate) fn into_series(self) -> Vec<StepSeries> {
        self.series
    }

    /// Applies a function to each value and its step index. The metric name is dropped, because the result is no longer
    /// the same metric.
    pub(crate) fn map(self, transform: impl Fn(f64, usize) -> Option<f64>) -> Result<Self> {
        Self::from_series(self.series.into_iter().map(|line| StepSeries {
            labels: without_metric_name(line.labels),
            values: map_values(&line.values, &transform),
        }))
    }

    pub(crate) fn groups(&self, key: impl Fn(&Labels) -> Labels) -> BTreeMap<Labels, Vec<&StepSeries>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for line in &self.series {
            groups.entry(key(&line.labels)).or_default().push(line);
        }
        groups
    }
}

/// Fills the gaps in `values` with the values in `other`.
///
/// # Errors
/// Fails if both have a value at the same step, which means that two series share `labels`.
pub(crate) fn merge_values(values: &mut Values, other: &Values, labels: &Labels) -> Result<()> {
    for (value, other) in values.iter_mut().zip(other) {
        if other.is_some() && std::mem::replace(value, *other).is_some() {
            return Err(PromqlError::Ambiguous(format!("{labels:?}")));
        }
    }
    Ok(())
}

pub(crate) fn map_values(values: &Values, transform: impl Fn(f64, usize) -> Option<f64>) -> Values {
    let steps = values.iter().enumerate();
    steps.map(|(step, value)| transform((*value)?, step)).collect()
}

pub(crate) fn without_metric_name(mut labels: Labels) -> Labels {
    labels.remove(NAME_LABEL);
    labels
}

/// Returns the labels that `by` and `on` keep, or that `without` and `ignoring` leave.
pub(crate) fn grouping_labels(labels: &Labels, modifier: &LabelModifier) -> Labels {
    let mut labels = labels.clone();
    labels.retain(|name, _| match modifier {
        LabelModifier::Include(listed) => listed.labels.contains(name),
        LabelModifier::Exclude(listed) => name != NAME_LABEL && !listed.labels.contains(name),
    });
    labels
}

/// Sets a label, or removes it if the value is empty.
pub(crate) fn set_label(labels: &mut Labels, name: &str, value: &str) {
    match value {
        "" => labels.remove(name),
        _ => labels.insert(name.to_owned(), value.to_owned()),
    };
}

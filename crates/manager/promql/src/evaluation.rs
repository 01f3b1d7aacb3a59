//! Evaluates an expression tree and reads the samples of its selectors.

use std::time::Duration;

use promql_parser::parser::{Expr, Offset, VectorSelector};

use crate::error::{PromqlError, Result, invalid, unsupported};
use crate::query::Steps;
use crate::selection::{DownsampleMethod, Sample, Selection, Series};
use crate::vector::{StepSeries, Vector};

/// Lookback window: a sample remains the value of its series for three scrapes. It is short because there are no
/// staleness markers, and a dead leader must not appear to lead for minutes.
const LOOKBACK: i64 = 30_000;
const MAX_DEPTH: usize = 64;
/// Maximum number of samples scanned across all windows, which takes about one second.
const MAX_SCANNED_SAMPLES: usize = 100_000_000;
/// Maximum of series times steps across all selectors. It limits memory, because one side of each operator is kept
/// while the other is evaluated.
const MAX_WINDOWS: usize = 4_000_000;
/// Maximum range or offset: 100 years, which keeps time arithmetic far from overflow.
const MAX_DURATION: Duration = Duration::from_secs(100 * 366 * 86_400);

/// The samples of one series for one step. There is at least one sample.
pub(crate) struct Window<'a> {
    pub(crate) samples: &'a [Sample],
    /// Start of the window (exclusive).
    pub(crate) after: i64,
    /// End of the window (inclusive).
    pub(crate) until: i64,
    pub(crate) step: usize,
    /// The time of the step. With an offset, it differs from the end of the window.
    pub(crate) time: i64,
}

pub(crate) struct Evaluation<'read, 'series> {
    pub(crate) steps: Steps,
    read: &'read mut dyn FnMut(&Selection) -> &'series [Series],
    depth: usize,
    windows: usize,
    scanned_samples: usize,
}

pub(crate) fn strip_parens(mut expression: &Expr) -> &Expr {
    while let Expr::Paren(inner) = expression {
        expression = &inner.expr;
    }
    expression
}

fn milliseconds(duration: Duration) -> Result<i64> {
    match duration {
        _ if duration > MAX_DURATION => invalid("a range or offset must not exceed 100 years"),
        _ => Ok(duration.as_millis() as i64),
    }
}

fn offset(selector: &VectorSelector) -> Result<i64> {
    match selector.offset {
        None => Ok(0),
        Some(Offset::Pos(back)) => milliseconds(back),
        Some(Offset::Neg(ahead)) => Ok(-milliseconds(ahead)?),
    }
}

/// Returns the selector of a range vector and the length of its window.
fn range_selector(expression: &Expr) -> Result<(&VectorSelector, i64)> {
    match strip_parens(expression) {
        Expr::MatrixSelector(matrix) => Ok((&matrix.vs, milliseconds(matrix.range)?)),
        _ => unsupported("a subquery"),
    }
}

fn samples_between(samples: &[Sample], after: i64, until: i64) -> &[Sample] {
    let end = samples.partition_point(|(time, _)| *time <= until);
    &samples[samples[..end].partition_point(|(time, _)| *time <= after)..end]
}

impl<'read, 'series> Evaluation<'read, 'series> {
    pub(crate) fn new(steps: Steps, read: &'read mut dyn FnMut(&Selection) -> &'series [Series]) -> Self {
        Self {
            steps,
            read,
            depth: 0,
            windows: 0,
            scanned_samples: 0,
        }
    }

    /// Evaluates an instant vector or scalar expression.
    pub(crate) fn vector(&mut self, expression: &Expr) -> Result<Vector> {
        if self.depth == MAX_DEPTH {
            return invalid(format!(
                "a query must not nest more than {MAX_DEPTH} operators and functions"
            ));
        }
        self.depth += 1;
        let vector = match strip_parens(expression) {
            Expr::NumberLiteral(number) => Vector::unlabelled(vec![Some(number.val); self.steps.count]),
            Expr::VectorSelector(selector) => self.latest_values(selector),
            Expr::Unary(minus) => self.vector(&minus.expr)?.map(|value, _| Some(-value)),
            Expr::Binary(binary) => self.evaluate_binary(binary),
            Expr::Aggregate(aggregation) => self.aggregate(aggregation),
            Expr::Call(call) => self.call(call),
            other => unsupported(format!("`{other}` as a value")),
        };
        self.depth -= 1;
        vector
    }

    /// Evaluates an expression as a scalar. At each step the result is the value of the only series present, or NaN if
    /// there is not exactly one.
    pub(crate) fn scalar(&mut self, expression: &Expr) -> Result<Vec<f64>> {
        let vector = self.vector(expression)?;
        let only = |step: usize| {
            let mut present = vector.series().iter().filter_map(|line| line.values[step]);
            present.next().filter(|_| present.next().is_none()).unwrap_or(f64::NAN)
        };
        Ok((0..self.steps.count).map(only).collect())
    }

    /// Returns the samples of a range vector in an instant query.
    pub(crate) fn samples(&mut self, expression: &Expr) -> Result<Vec<Series>> {
        let (selector, length) = range_selector(expression)?;
        let selection = self.selection(selector, length)?;
        let selected = (self.read)(&selection)
            .iter()
            .filter(|series| selection.matches(&series.labels));
        let trimmed = selected.map(|series| Series {
            labels: series.labels.clone(),
            samples: samples_between(&series.samples, selection.after, selection.until).to_vec(),
        });
        Ok(trimmed.filter(|series| !series.samples.is_empty()).collect())
    }

    /// Computes a value for each window of a range vector. If `method` is `None`, `reduce` needs every sample, so
    /// nothing is downsampled.
    pub(crate) fn over_windows(
        &mut self,
        expression: &Expr,
        method: Option<DownsampleMethod>,
        reduce: impl Fn(&Window<'_>) -> Option<f64>,
    ) -> Result<Vector> {
        let (selector, length) = range_selector(expression)?;
        let mut selection = self.selection(selector, length)?;
        if let Some(method) = method {
            selection.downsample(method, Some(length));
        }
        self.windows(&selection, offset(selector)?, length, reduce)
    }

    fn latest_values(&mut self, selector: &VectorSelector) -> Result<Vector> {
        let mut selection = self.selection(selector, LOOKBACK)?;
        selection.downsample(DownsampleMethod::Last, None);
        let length = LOOKBACK.max(selection.downsampling.map_or(0, |downsampling| downsampling.interval));
        selection.after -= length - LOOKBACK;
        self.windows(&selection, offset(selector)?, length, |window| {
            Some(window.samples.last()?.1)
        })
    }

    fn selection(&self, selector: &VectorSelector, length: i64) -> Result<Selection> {
        let offset = offset(selector)?;
        let end = self.steps.time(self.steps.count - 1);
        Selection::new(selector, self.steps.start - offset - length, end - offset)
    }

    fn windows(
        &mut self,
        selection: &Selection,
        offset: i64,
        length: i64,
        reduce: impl Fn(&Window<'_>) -> Option<f64>,
    ) -> Result<Vector> {
        let mut vector = Vector::default();
        for series in (self.read)(selection)
            .iter()
            .filter(|series| selection.matches(&series.labels))
        {
            self.windows += self.steps.count;
            if self.windows > MAX_WINDOWS {
                return Err(PromqlError::TooLarge(MAX_WINDOWS, "selector values in total"));
            }
            let mut values = Vec::with_capacity(self.steps.count);
            for (step, time) in self.steps.times().enumerate() {
                let after = time - offset - length;
                let until = time - offset;
                let samples = samples_between(&series.samples, after, until);
                self.scanned_samples += samples.len();
                if self.scanned_samples > MAX_SCANNED_SAMPLES {
                    return Err(PromqlError::TooLarge(MAX_SCANNED_SAMPLES, "samples in its windows"));
                }
                let window = Window {
                    samples,
                    after,
                    until,
                    step,
                    time,
                };
                values.push(if samples.is_empty() { None } else { reduce(&window) });
            }
            vector.add(StepSeries {
                labels: series.labels.clone(),
                values,
            })?;
        }
        Ok(vector)
    }
}

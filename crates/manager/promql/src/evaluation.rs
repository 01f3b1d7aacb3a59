//! Walks an expression, and reads the samples of its selectors.

use std::time::Duration;

use promql_parser::parser::{Expr, Offset, VectorSelector};

use crate::error::{PromqlError, Result, invalid, unserved};
use crate::query::Steps;
use crate::selection::{Kept, Sample, Selection, Series};
use crate::vector::{Line, Vector};

/// So long a sample is its series' value: three scrapes. Nothing marks the end of a series, and a dead leader must not lead for minutes.
const LOOKBACK: i64 = 30_000;
const DEPTH_MAX: usize = 64;
/// Samples in all windows together: about a second of work.
const LOOKED_AT_MAX: usize = 100_000_000;
/// Series times steps, of all selectors together: one side of each operator is held while the other is evaluated.
const WINDOWS_MAX: usize = 4_000_000;
/// A century: times stay far from the end of their numbers.
const DURATION_MAX: Duration = Duration::from_secs(100 * 366 * 86_400);

/// The samples of one series for one step: one at least.
pub(crate) struct Window<'a> {
    pub(crate) samples: &'a [Sample],
    /// They are later than this,
    pub(crate) after: i64,
    /// and not later than this.
    pub(crate) until: i64,
    pub(crate) step: usize,
    /// Of the step: an offset moves the window away from it.
    pub(crate) time: i64,
}

pub(crate) struct Evaluation<'read, 'series> {
    pub(crate) steps: Steps,
    read: &'read mut dyn FnMut(&Selection) -> &'series [Series],
    depth: usize,
    windows: usize,
    looked_at: usize,
}

pub(crate) fn unwrapped(mut expression: &Expr) -> &Expr {
    while let Expr::Paren(inner) = expression {
        expression = &inner.expr;
    }
    expression
}

fn milliseconds(duration: Duration) -> Result<i64> {
    match duration {
        _ if duration > DURATION_MAX => invalid("a range or offset must not exceed 100 years"),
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

/// The selector of a range vector, and the length of its window.
fn ranged(expression: &Expr) -> Result<(&VectorSelector, i64)> {
    match unwrapped(expression) {
        Expr::MatrixSelector(matrix) => Ok((&matrix.vs, milliseconds(matrix.range)?)),
        _ => unserved("a subquery"),
    }
}

fn within(samples: &[Sample], after: i64, until: i64) -> &[Sample] {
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
            looked_at: 0,
        }
    }

    /// Of an instant vector or a scalar.
    pub(crate) fn vector(&mut self, expression: &Expr) -> Result<Vector> {
        if self.depth == DEPTH_MAX {
            return invalid(format!(
                "a query must not nest more than {DEPTH_MAX} operators and functions"
            ));
        }
        self.depth += 1;
        let vector = match unwrapped(expression) {
            Expr::NumberLiteral(number) => Vector::unlabelled(vec![Some(number.val); self.steps.count]),
            Expr::VectorSelector(selector) => self.latest(selector),
            Expr::Unary(minus) => self.vector(&minus.expr)?.map(|value, _| Some(-value)),
            Expr::Binary(binary) => self.operate(binary),
            Expr::Aggregate(aggregation) => self.aggregate(aggregation),
            Expr::Call(call) => self.call(call),
            other => unserved(format!("`{other}` as a value")),
        };
        self.depth -= 1;
        vector
    }

    /// At each step, the value of the one series that there is; else NaN.
    pub(crate) fn scalar(&mut self, expression: &Expr) -> Result<Vec<f64>> {
        let vector = self.vector(expression)?;
        let only = |step: usize| {
            let mut present = vector.lines().iter().filter_map(|line| line.values[step]);
            present.next().filter(|_| present.next().is_none()).unwrap_or(f64::NAN)
        };
        Ok((0..self.steps.count).map(only).collect())
    }

    /// Of a range vector at an instant.
    pub(crate) fn samples(&mut self, expression: &Expr) -> Result<Vec<Series>> {
        let (selector, length) = ranged(expression)?;
        let selection = self.selection(selector, length)?;
        let selected = (self.read)(&selection)
            .iter()
            .filter(|series| selection.matches(&series.labels));
        let cut = selected.map(|series| Series {
            labels: series.labels.clone(),
            samples: within(&series.samples, selection.after, selection.until).to_vec(),
        });
        Ok(cut.filter(|series| !series.samples.is_empty()).collect())
    }

    /// A value for each window of a range vector. Without `kept`, `reduce` needs every sample.
    pub(crate) fn over_windows(
        &mut self,
        expression: &Expr,
        kept: Option<Kept>,
        reduce: impl Fn(&Window<'_>) -> Option<f64>,
    ) -> Result<Vector> {
        let (selector, length) = ranged(expression)?;
        let mut selection = self.selection(selector, length)?;
        if let Some(kept) = kept {
            selection.thin(kept, Some(length));
        }
        self.windows(&selection, offset(selector)?, length, reduce)
    }

    fn latest(&mut self, selector: &VectorSelector) -> Result<Vector> {
        let mut selection = self.selection(selector, LOOKBACK)?;
        selection.thin(Kept::Last, None);
        let length = LOOKBACK.max(selection.thinning.map_or(0, |thinning| thinning.interval));
        selection.after -= length - LOOKBACK;
        self.windows(&selection, offset(selector)?, length, |window| {
            Some(window.samples.last()?.1)
        })
    }

    fn selection(&self, selector: &VectorSelector, length: i64) -> Result<Selection> {
        let (offset, end) = (offset(selector)?, self.steps.time(self.steps.count - 1));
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
            if self.windows > WINDOWS_MAX {
                return Err(PromqlError::TooLarge(WINDOWS_MAX, "selector values in total"));
            }
            let mut values = Vec::with_capacity(self.steps.count);
            for (step, time) in self.steps.times().enumerate() {
                let (after, until) = (time - offset - length, time - offset);
                let samples = within(&series.samples, after, until);
                self.looked_at += samples.len();
                if self.looked_at > LOOKED_AT_MAX {
                    return Err(PromqlError::TooLarge(LOOKED_AT_MAX, "samples in its windows"));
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
            vector.add(Line {
                labels: series.labels.clone(),
                values,
            })?;
        }
        Ok(vector)
    }
}

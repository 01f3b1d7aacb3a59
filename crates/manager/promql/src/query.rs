//! Parses and evaluates a query.

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{self, Expr};

use crate::error::{PromqlError, Result, invalid};
use crate::evaluation::Evaluation;
use crate::result::PromqlResult;
use crate::selection::{Selection, Series};

/// Maximum query length. The depth of the syntax tree can grow with the length, and the tree is walked recursively.
const MAX_QUERY_BYTES: usize = 2048;
/// Maximum number of regular expressions. The parser compiles each one, and a dozen characters can compile to 10 MB.
const MAX_REGEXES: usize = 12;
/// Maximum number of steps, the same as in Prometheus.
const MAX_STEPS: usize = 11_000;
const MAX_SELECTIONS: usize = 20;

/// The times at which a query is evaluated. There is at least one.
#[derive(Debug, Clone, Copy)]
pub struct Steps {
    pub(crate) start: i64,
    /// The interval between steps, or `None` for an instant query.
    step: Option<i64>,
    pub(crate) count: usize,
}

impl Steps {
    /// Returns the single step of an instant query.
    #[must_use]
    pub fn at(time: i64) -> Self {
        Self {
            start: time,
            step: None,
            count: 1,
        }
    }

    /// Returns the steps from `start` to `end`, inclusive.
    ///
    /// # Errors
    /// Fails if there would be no steps or more than 11,000.
    pub fn between(start: i64, end: i64, step: i64) -> Result<Self> {
        if end < start || step <= 0 {
            return invalid("end must not be before start, and step must be at least one millisecond");
        }
        match usize::try_from((end - start) / step + 1) {
            Ok(count @ ..=MAX_STEPS) => Ok(Self {
                start,
                step: Some(step),
                count,
            }),
            _ => Err(PromqlError::TooLarge(MAX_STEPS, "steps")),
        }
    }

    pub(crate) fn is_instant(self) -> bool {
        self.step.is_none()
    }

    pub(crate) fn time(self, index: usize) -> i64 {
        self.start + self.step.unwrap_or(0) * index as i64
    }

    pub(crate) fn times(self) -> impl Iterator<Item = i64> {
        (0..self.count).map(move |index| self.time(index))
    }
}

/// A parsed query that uses only supported features.
#[derive(Debug)]
pub struct Query {
    expression: Expr,
    steps: Steps,
    selections: Vec<Selection>,
}

pub(crate) fn parse(text: &str) -> Result<Expr> {
    if text.len() > MAX_QUERY_BYTES {
        return invalid(format!("a query must not exceed {MAX_QUERY_BYTES} bytes"));
    }
    if text.matches("=~").chain(text.matches("!~")).count() > MAX_REGEXES {
        return invalid(format!(
            "a query must not have more than {MAX_REGEXES} regular expressions"
        ));
    }
    parser::parse(text).or_else(|error| invalid(format!("{error}, in `{text}`")))
}

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    /// Fails if the text is not valid PromQL or uses an unsupported feature.
    pub fn parse(text: &str, steps: Steps) -> Result<Self> {
        let mut query = Self {
            expression: parse(text)?,
            steps,
            selections: Vec::new(),
        };
        // A dry run with no data collects the selections and detects unsupported features.
        let mut selections = Vec::new();
        query.evaluate_with(&mut |selection| {
            if !selections.contains(selection) {
                selections.push(selection.clone());
            }
            &[]
        })?;
        if selections.len() > MAX_SELECTIONS {
            return Err(PromqlError::TooLarge(MAX_SELECTIONS, "selectors"));
        }
        query.selections = selections;
        Ok(query)
    }

    /// Returns the selections whose samples the caller must read.
    #[must_use]
    pub fn selections(&self) -> &[Selection] {
        &self.selections
    }

    /// Evaluates the query. `data` holds the series for each of the [`selections`](Self::selections), in the same
    /// order, and may include additional series and samples.
    ///
    /// # Errors
    /// Fails if two series have the same labels or if there are too many series.
    pub fn evaluate(&self, data: &[Vec<Series>]) -> Result<PromqlResult> {
        self.evaluate_with(&mut |selection| {
            let found = self
                .selections
                .iter()
                .zip(data)
                .find(|(candidate, _)| *candidate == selection);
            found.map_or(&[], |(_, series)| series)
        })
    }

    fn evaluate_with<'a>(&self, read: &mut dyn FnMut(&Selection) -> &'a [Series]) -> Result<PromqlResult> {
        let mut evaluation = Evaluation::new(self.steps, read);
        match self.expression.value_type() {
            ValueType::Matrix if self.steps.is_instant() => {
                evaluation.samples(&self.expression).map(PromqlResult::from_samples)
            }
            ValueType::Matrix => {
                invalid("a range vector has no single value at a step: apply a function, such as rate")
            }
            kind => Ok(PromqlResult::from_vector(
                evaluation.vector(&self.expression)?,
                kind == ValueType::Scalar,
                self.steps,
            )),
        }
    }
}

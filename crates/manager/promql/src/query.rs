//! A query, from its text to its answer.

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{self, Expr};

use crate::answer::Answer;
use crate::error::{PromqlError, Result, invalid};
use crate::evaluation::Evaluation;
use crate::selection::{Selection, Series};

/// The parser's tree is as deep as a text is long, and is walked on the stack.
const BYTES_MAX: usize = 2048;
/// The parser compiles each, and a dozen letters can make 10 MB.
const PATTERNS_MAX: usize = 12;
/// As in Prometheus.
const STEPS_MAX: usize = 11_000;
const SELECTIONS_MAX: usize = 20;

/// The times for which a query is evaluated: one at least.
#[derive(Debug, Clone, Copy)]
pub struct Steps {
    pub(crate) start: i64,
    /// None for an instant.
    step: Option<i64>,
    pub(crate) count: usize,
}

impl Steps {
    /// An instant.
    #[must_use]
    pub fn at(time: i64) -> Self {
        Self {
            start: time,
            step: None,
            count: 1,
        }
    }

    /// From `start` to `end`, both included.
    ///
    /// # Errors
    /// When there are none, or more than 11,000.
    pub fn between(start: i64, end: i64, step: i64) -> Result<Self> {
        if end < start || step <= 0 {
            return invalid("end must not be before start, and step must be at least one millisecond");
        }
        match usize::try_from((end - start) / step + 1) {
            Ok(count @ ..=STEPS_MAX) => Ok(Self {
                start,
                step: Some(step),
                count,
            }),
            _ => Err(PromqlError::TooLarge(STEPS_MAX, "steps")),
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

/// An expression of which every part is served.
#[derive(Debug)]
pub struct Query {
    expression: Expr,
    steps: Steps,
    selections: Vec<Selection>,
}

pub(crate) fn parse(text: &str) -> Result<Expr> {
    if text.len() > BYTES_MAX {
        return invalid(format!("a query must not exceed {BYTES_MAX} bytes"));
    }
    if text.matches("=~").chain(text.matches("!~")).count() > PATTERNS_MAX {
        return invalid(format!(
            "a query must not have more than {PATTERNS_MAX} regular expressions"
        ));
    }
    parser::parse(text).or_else(|why| invalid(format!("{why}, in `{text}`")))
}

impl Query {
    /// # Errors
    /// When it is no PromQL, or has a part that is not served.
    pub fn parse(text: &str, steps: Steps) -> Result<Self> {
        let mut query = Self {
            expression: parse(text)?,
            steps,
            selections: Vec::new(),
        };
        // Evaluated over nothing, it shows what it reads and what is not served.
        let mut selections = Vec::new();
        query.evaluate_with(&mut |selection| {
            if !selections.contains(selection) {
                selections.push(selection.clone());
            }
            &[]
        })?;
        if selections.len() > SELECTIONS_MAX {
            return Err(PromqlError::TooLarge(SELECTIONS_MAX, "selectors"));
        }
        query.selections = selections;
        Ok(query)
    }

    /// What has to be read.
    #[must_use]
    pub fn selections(&self) -> &[Selection] {
        &self.selections
    }

    /// Takes the series of each of the [`selections`](Self::selections), in their order. Other series and samples may be among them.
    ///
    /// # Errors
    /// When series cannot be told apart, or there are too many.
    pub fn evaluate(&self, read: &[Vec<Series>]) -> Result<Answer> {
        self.evaluate_with(&mut |selection| {
            let found = self.selections.iter().zip(read).find(|(known, _)| *known == selection);
            found.map_or(&[], |(_, series)| series)
        })
    }

    fn evaluate_with<'a>(&self, read: &mut dyn FnMut(&Selection) -> &'a [Series]) -> Result<Answer> {
        let mut evaluation = Evaluation::new(self.steps, read);
        match self.expression.value_type() {
            ValueType::Matrix if self.steps.is_instant() => {
                evaluation.samples(&self.expression).map(Answer::of_samples)
            }
            ValueType::Matrix => {
                invalid("a range vector has no single value at a step: apply a function, such as rate")
            }
            kind => Ok(Answer::of(
                evaluation.vector(&self.expression)?,
                kind == ValueType::Scalar,
                self.steps,
            )),
        }
    }
}

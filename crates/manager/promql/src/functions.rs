//! Functions that take instant vectors and scalars.

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{Call, Expr};
use regex::Regex;

use crate::error::{Result, invalid, unsupported};
use crate::evaluation::{Evaluation, strip_parens};
use crate::selection::{Labels, Selection};
use crate::statistics::{compare_values, histogram_quantile};
use crate::vector::{StepSeries, Vector, set_label, without_metric_name};

/// The label that holds the upper bound of a histogram bucket.
const BUCKET_LABEL: &str = "le";
/// Maximum length of a label value, because each `label_replace` call can make it longer.
const MAX_LABEL_BYTES: usize = 1024;

/// A function that transforms each value independently, with up to two scalar arguments.
type Function = fn(f64, &[f64]) -> Option<f64>;

fn elementwise_function(name: &str) -> Option<Function> {
    Some(match name {
        "abs" => |value, _| Some(value.abs()),
        "ceil" => |value, _| Some(value.ceil()),
        "floor" => |value, _| Some(value.floor()),
        "sqrt" => |value, _| Some(value.sqrt()),
        "exp" => |value, _| Some(value.exp()),
        "ln" => |value, _| Some(value.ln()),
        "log2" => |value, _| Some(value.log2()),
        "log10" => |value, _| Some(value.log10()),
        "sgn" => |value, _| Some(if value == 0.0 { value } else { value.signum() }),
        "round" => |value, nearest| {
            // Dividing by ten is exact, whereas multiplying by a tenth is not.
            let inverse = nearest.first().map_or(1.0, |nearest| nearest.recip());
            Some((value * inverse + 0.5).floor() / inverse)
        },
        "clamp" => |value, bounds| clamped(value, *bounds.first()?, *bounds.last()?),
        "clamp_min" => |value, bounds| clamped(value, *bounds.first()?, f64::INFINITY),
        "clamp_max" => |value, bounds| clamped(value, f64::NEG_INFINITY, *bounds.first()?),
        _ => return None,
    })
}

fn clamped(value: f64, min: f64, max: f64) -> Option<f64> {
    if min.is_nan() || max.is_nan() {
        return Some(f64::NAN);
    }
    (min <= max).then(|| value.clamp(min, max))
}

fn string_literal(expression: &Expr) -> Result<&str> {
    match strip_parens(expression) {
        Expr::StringLiteral(literal) => Ok(&literal.val),
        other => invalid(format!("`{other}`: a string is expected")),
    }
}

fn label_replace(vector: Vector, [target, replacement, source, pattern]: [&str; 4]) -> Result<Vector> {
    let pattern =
        Regex::new(&format!("^(?s:{pattern})$")).or_else(|error| invalid(format!("label_replace: {error}")))?;
    if target.is_empty() {
        return invalid("label_replace: the destination label must have a name");
    }
    let mut lines = vector.into_series();
    for line in &mut lines {
        let Some(captures) = pattern.captures(line.labels.get(source).map_or("", String::as_str)) else {
            continue;
        };
        let mut value = String::new();
        captures.expand(replacement, &mut value);
        if value.len() > MAX_LABEL_BYTES {
            return invalid(format!(
                "label_replace: a label must not exceed {MAX_LABEL_BYTES} bytes"
            ));
        }
        set_label(&mut line.labels, target, &value);
    }
    Vector::from_series(lines)
}

/// Sorts the series by their values at the last step. The order is visible only in instant queries.
pub(crate) fn sorted(vector: Vector, descending: bool) -> Result<Vector> {
    let mut lines = vector.into_series();
    let last = |line: &StepSeries| line.values.last().copied().flatten().unwrap_or(f64::NAN);
    lines.sort_by(|one, other| compare_values(last(one), last(other), descending));
    Vector::from_series(lines)
}

impl Evaluation<'_, '_> {
    /// Evaluates a function call. The parser has already checked the number and types of the arguments.
    pub(crate) fn call(&mut self, call: &Call) -> Result<Vector> {
        let name = call.func.name;
        let arguments = call.args.args.as_slice();
        if arguments
            .iter()
            .any(|argument| argument.value_type() == ValueType::Matrix)
        {
            return self.call_over_windows(call);
        }
        match (name, arguments, elementwise_function(name)) {
            ("time", [], _) => Vector::unlabelled(self.steps.times().map(|time| Some(time as f64 / 1000.0)).collect()),
            ("vector", [scalar], _) => self.vector(scalar),
            ("scalar", [vector], _) => Vector::unlabelled(self.scalar(vector)?.into_iter().map(Some).collect()),
            ("sort" | "sort_desc", [vector], _) => sorted(self.vector(vector)?, name == "sort_desc"),
            ("absent", [vector], _) => self.absent(vector),
            ("histogram_quantile", [quantile, buckets], _) => self.histogram_quantile(quantile, buckets),
            ("label_replace", [vector, target, replacement, source, pattern], _) => {
                let strings = [
                    string_literal(target)?,
                    string_literal(replacement)?,
                    string_literal(source)?,
                    string_literal(pattern)?,
                ];
                label_replace(self.vector(vector)?, strings)
            }
            (_, [vector, scalars @ ..], Some(function)) => {
                let mut at_steps = vec![Vec::new(); self.steps.count];
                for scalar in scalars {
                    at_steps
                        .iter_mut()
                        .zip(self.scalar(scalar)?)
                        .for_each(|(at_step, value)| at_step.push(value));
                }
                self.vector(vector)?.map(|value, step| function(value, &at_steps[step]))
            }
            _ => unsupported(format!("the function {name}")),
        }
    }

    fn absent(&mut self, expression: &Expr) -> Result<Vector> {
        let vector = self.vector(expression)?;
        let labels = match strip_parens(expression) {
            Expr::VectorSelector(selector) => Selection::new(selector, 0, 0)?.fixed_labels(),
            _ => Labels::new(),
        };
        let is_absent = |step: usize| vector.series().iter().all(|line| line.values[step].is_none());
        let values = (0..self.steps.count)
            .map(|step| is_absent(step).then_some(1.0))
            .collect();
        Vector::from_series([StepSeries { labels, values }])
    }

    fn histogram_quantile(&mut self, quantile: &Expr, buckets: &Expr) -> Result<Vector> {
        let quantiles = self.scalar(quantile)?;
        let buckets = self.vector(buckets)?;
        let histograms = buckets.groups(|labels| {
            let mut labels = labels.clone();
            labels.remove(BUCKET_LABEL);
            labels
        });
        Vector::from_series(histograms.into_iter().map(|(labels, lines)| {
            let bounded = lines
                .iter()
                .filter_map(|line| Some((line.labels.get(BUCKET_LABEL)?.parse().ok()?, &line.values)));
            let mut bounded: Vec<(f64, _)> = bounded.collect();
            bounded.sort_by(|one, other| one.0.total_cmp(&other.0));
            let values = quantiles.iter().enumerate().map(|(step, quantile)| {
                let mut buckets = Vec::from_iter(
                    bounded
                        .iter()
                        .filter_map(|(bound, counts)| Some((*bound, counts[step]?))),
                );
                (!buckets.is_empty()).then(|| histogram_quantile(&mut buckets, *quantile))
            });
            StepSeries {
                labels: without_metric_name(labels),
                values: values.collect(),
            }
        }))
    }
}

//! The functions of instant vectors and scalars.

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{Call, Expr};
use regex::Regex;

use crate::error::{Result, invalid, unserved};
use crate::evaluation::{Evaluation, unwrapped};
use crate::selection::{Labels, Selection};
use crate::statistics::{histogram_quantile, order};
use crate::vector::{Line, Vector, set, unnamed};

/// The label with the upper bound of a bucket.
const BOUND: &str = "le";
/// `label_replace` can make a label longer with each call.
const LABEL_BYTES_MAX: usize = 1024;

/// Changes each value by itself, with up to two scalars.
type Function = fn(f64, &[f64]) -> Option<f64>;

fn of_each(name: &str) -> Option<Function> {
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
            // Dividing by ten is exact where multiplying by a tenth is not.
            let parts = nearest.first().map_or(1.0, |nearest| nearest.recip());
            Some((value * parts + 0.5).floor() / parts)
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

fn text(expression: &Expr) -> Result<&str> {
    match unwrapped(expression) {
        Expr::StringLiteral(text) => Ok(&text.val),
        other => invalid(format!("`{other}`: a string is expected")),
    }
}

fn label_replace(vector: Vector, [target, replacement, source, pattern]: [&str; 4]) -> Result<Vector> {
    let pattern = Regex::new(&format!("^(?s:{pattern})$")).or_else(|why| invalid(format!("label_replace: {why}")))?;
    if target.is_empty() {
        return invalid("label_replace: the destination label must have a name");
    }
    let mut lines = vector.into_lines();
    for line in &mut lines {
        let Some(found) = pattern.captures(line.labels.get(source).map_or("", String::as_str)) else {
            continue;
        };
        let mut value = String::new();
        found.expand(replacement, &mut value);
        if value.len() > LABEL_BYTES_MAX {
            return invalid(format!(
                "label_replace: a label must not exceed {LABEL_BYTES_MAX} bytes"
            ));
        }
        set(&mut line.labels, target, &value);
    }
    Vector::of(lines)
}

/// By the values at the last step: only an instant shows the order.
pub(crate) fn sorted(vector: Vector, descending: bool) -> Result<Vector> {
    let mut lines = vector.into_lines();
    let last = |line: &Line| line.values.last().copied().flatten().unwrap_or(f64::NAN);
    lines.sort_by(|one, other| order(last(one), last(other), descending));
    Vector::of(lines)
}

impl Evaluation<'_, '_> {
    /// The parser has checked the number and the kinds of the arguments.
    pub(crate) fn call(&mut self, call: &Call) -> Result<Vector> {
        let (name, arguments) = (call.func.name, call.args.args.as_slice());
        if arguments
            .iter()
            .any(|argument| argument.value_type() == ValueType::Matrix)
        {
            return self.call_over_windows(call);
        }
        match (name, arguments, of_each(name)) {
            ("time", [], _) => Vector::unlabelled(self.steps.times().map(|time| Some(time as f64 / 1000.0)).collect()),
            ("vector", [scalar], _) => self.vector(scalar),
            ("scalar", [vector], _) => Vector::unlabelled(self.scalar(vector)?.into_iter().map(Some).collect()),
            ("sort" | "sort_desc", [vector], _) => sorted(self.vector(vector)?, name == "sort_desc"),
            ("absent", [vector], _) => self.absent(vector),
            ("histogram_quantile", [share, buckets], _) => self.histogram_quantile(share, buckets),
            ("label_replace", [vector, target, replacement, source, pattern], _) => {
                let texts = [text(target)?, text(replacement)?, text(source)?, text(pattern)?];
                label_replace(self.vector(vector)?, texts)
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
            _ => unserved(format!("the function {name}")),
        }
    }

    fn absent(&mut self, expression: &Expr) -> Result<Vector> {
        let vector = self.vector(expression)?;
        let labels = match unwrapped(expression) {
            Expr::VectorSelector(selector) => Selection::new(selector, 0, 0)?.fixed(),
            _ => Labels::new(),
        };
        let is_absent = |step: usize| vector.lines().iter().all(|line| line.values[step].is_none());
        let values = (0..self.steps.count)
            .map(|step| is_absent(step).then_some(1.0))
            .collect();
        Vector::of([Line { labels, values }])
    }

    fn histogram_quantile(&mut self, share: &Expr, buckets: &Expr) -> Result<Vector> {
        let (shares, buckets) = (self.scalar(share)?, self.vector(buckets)?);
        let histograms = buckets.groups(|labels| {
            let mut labels = labels.clone();
            labels.remove(BOUND);
            labels
        });
        Vector::of(histograms.into_iter().map(|(labels, lines)| {
            let bounded = lines
                .iter()
                .filter_map(|line| Some((line.labels.get(BOUND)?.parse().ok()?, &line.values)));
            let mut bounded: Vec<(f64, _)> = bounded.collect();
            bounded.sort_by(|one, other| one.0.total_cmp(&other.0));
            let values = shares.iter().enumerate().map(|(step, share)| {
                let mut buckets = Vec::from_iter(
                    bounded
                        .iter()
                        .filter_map(|(bound, counts)| Some((*bound, counts[step]?))),
                );
                (!buckets.is_empty()).then(|| histogram_quantile(&mut buckets, *share))
            });
            Line {
                labels: unnamed(labels),
                values: values.collect(),
            }
        }))
    }
}

//! Binary operators (arithmetic, comparisons, `and`, `or` and `unless`) and their vector matching.

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{BinModifier, BinaryExpr, LabelModifier, VectorMatchCardinality as Cardinality};

use crate::error::{Result, unsupported};
use crate::evaluation::Evaluation;
use crate::selection::Labels;
use crate::vector::{StepSeries, Vector, grouping_labels, map_values, merge_values, set_label, without_metric_name};

#[derive(Clone, Copy)]
enum Operator {
    Arithmetic(fn(f64, f64) -> f64),
    /// A comparison that keeps the values for which it is true.
    Filter(fn(&f64, &f64) -> bool),
    /// A comparison with the `bool` modifier, which gives 1 for true and 0 for false.
    BoolComparison(fn(&f64, &f64) -> bool),
}

impl Operator {
    fn from_symbol(symbol: &str, returns_bool: bool) -> Option<Self> {
        let comparison = if returns_bool {
            Self::BoolComparison
        } else {
            Self::Filter
        };
        Some(match symbol {
            "+" => Self::Arithmetic(|left, right| left + right),
            "-" => Self::Arithmetic(|left, right| left - right),
            "*" => Self::Arithmetic(|left, right| left * right),
            "/" => Self::Arithmetic(|left, right| left / right),
            "%" => Self::Arithmetic(|left, right| left % right),
            "^" => Self::Arithmetic(f64::powf),
            "==" => comparison(f64::eq),
            "!=" => comparison(f64::ne),
            "<" => comparison(f64::lt),
            "<=" => comparison(f64::le),
            ">" => comparison(f64::gt),
            ">=" => comparison(f64::ge),
            _ => return None,
        })
    }

    /// Applies the operator. `kept` is the value that a filter returns if the comparison is true.
    fn apply(self, left: f64, right: f64, kept: f64) -> Option<f64> {
        match self {
            Self::Arithmetic(compute) => Some(compute(left, right)),
            Self::Filter(compare) => compare(&left, &right).then_some(kept),
            Self::BoolComparison(compare) => Some(compare(&left, &right).into()),
        }
    }

    /// Returns the labels of the result. Only a filter keeps the metric name, because it does not change the values.
    fn labels(self, labels: Labels) -> Labels {
        if matches!(self, Self::Filter(_)) {
            labels
        } else {
            without_metric_name(labels)
        }
    }
}

/// Returns the key for vector matching. Series with the same key match each other.
fn matching_key(labels: &Labels, modifier: &BinModifier) -> Labels {
    match &modifier.matching {
        Some(matching) => grouping_labels(labels, matching),
        None => without_metric_name(labels.clone()),
    }
}

/// Filters `vector` by its matches in `other`. A value is kept at the steps where the presence of a match equals
/// `keep_matched`.
fn filter_by_match(vector: &Vector, other: &Vector, modifier: &BinModifier, keep_matched: bool) -> Vec<StepSeries> {
    let groups = other.groups(|labels| matching_key(labels, modifier));
    let presence = groups.into_iter().map(|(key, group)| {
        let steps = 0..group[0].values.len();
        (
            key,
            Vec::from_iter(steps.map(|step| group.iter().any(|line| line.values[step].is_some()))),
        )
    });
    let presence = std::collections::HashMap::<_, _>::from_iter(presence);
    let filtered = vector.series().iter().map(|line| {
        let present = presence.get(&matching_key(&line.labels, modifier));
        let values = map_values(&line.values, |value, step| {
            (present.is_some_and(|present| present[step]) == keep_matched).then_some(value)
        });
        StepSeries {
            labels: line.labels.clone(),
            values,
        }
    });
    filtered.collect()
}

fn apply_to_vectors(left: &Vector, right: &Vector, operator: Operator, modifier: &BinModifier) -> Result<Vector> {
    let is_swapped = matches!(modifier.card, Cardinality::OneToMany(_));
    let (many, one) = if is_swapped { (right, left) } else { (left, right) };
    let partners = one.groups(|labels| matching_key(labels, modifier));
    let mut result = Vector::default();
    for line in many.series() {
        let key = matching_key(&line.labels, modifier);
        // A series may have only one match at each step.
        let mut matched = vec![None; line.values.len()];
        for partner in partners.get(&key).into_iter().flatten() {
            merge_values(&mut matched, &partner.values, &key)?;
            let mut labels = operator.labels(line.labels.clone());
            match (modifier.card.labels(), &modifier.matching) {
                (Some(copied), _) => {
                    for name in &copied.labels {
                        set_label(&mut labels, name, partner.labels.get(name).map_or("", String::as_str));
                    }
                }
                (None, Some(LabelModifier::Include(on))) => labels.retain(|name, _| on.labels.contains(name)),
                (None, Some(LabelModifier::Exclude(ignored))) => {
                    labels.retain(|name, _| !ignored.labels.contains(name))
                }
                (None, None) => {}
            }
            let values = map_values(&line.values, |value, step| {
                let other = partner.values[step]?;
                let (left, right) = if is_swapped { (other, value) } else { (value, other) };
                operator.apply(left, right, left)
            });
            result.add(StepSeries { labels, values })?;
        }
    }
    Ok(result)
}

impl Evaluation<'_, '_> {
    pub(crate) fn evaluate_binary(&mut self, binary: &BinaryExpr) -> Result<Vector> {
        let symbol = binary.op.to_string();
        let modifier = binary.modifier.clone().unwrap_or_default();
        if modifier.fill_values.lhs.or(modifier.fill_values.rhs).is_some() {
            return unsupported("the modifier fill");
        }
        if binary.op.is_set_operator() {
            let left = self.vector(&binary.lhs)?;
            let right = self.vector(&binary.rhs)?;
            return match symbol.as_str() {
                "or" => {
                    let unmatched = filter_by_match(&right, &left, &modifier, false);
                    Vector::from_series(left.into_series().into_iter().chain(unmatched))
                }
                _ => Vector::from_series(filter_by_match(&left, &right, &modifier, symbol == "and")),
            };
        }
        let Some(operator) = Operator::from_symbol(&symbol, modifier.return_bool) else {
            return unsupported(format!("the operator {symbol}"));
        };
        let (vector, scalar, is_swapped) = match (binary.lhs.value_type(), binary.rhs.value_type()) {
            (_, ValueType::Scalar) => (&binary.lhs, &binary.rhs, false),
            (ValueType::Scalar, _) => (&binary.rhs, &binary.lhs, true),
            _ => {
                return apply_to_vectors(
                    &self.vector(&binary.lhs)?,
                    &self.vector(&binary.rhs)?,
                    operator,
                    &modifier,
                );
            }
        };
        let vector = self.vector(vector)?;
        let scalar = self.scalar(scalar)?;
        Vector::from_series(vector.into_series().into_iter().map(|line| StepSeries {
            labels: operator.labels(line.labels),
            values: map_values(&line.values, |value, step| match is_swapped {
                true => operator.apply(scalar[step], value, value),
                false => operator.apply(value, scalar[step], value),
            }),
        }))
    }
}

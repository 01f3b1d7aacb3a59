//! Arithmetic, comparisons, `and`, `or` and `unless`, and which series they bring together.

use promql_parser::parser::value::ValueType;
use promql_parser::parser::{BinModifier, BinaryExpr, LabelModifier, VectorMatchCardinality as Cardinality};

use crate::error::{Result, unserved};
use crate::evaluation::Evaluation;
use crate::selection::Labels;
use crate::vector::{Line, Vector, fill, mapped, narrowed, set, unnamed};

#[derive(Clone, Copy)]
enum Operator {
    Arithmetic(fn(f64, f64) -> f64),
    /// Keeps the values for which it holds.
    Filter(fn(&f64, &f64) -> bool),
    /// With `bool`: 1 where it holds, else 0.
    Test(fn(&f64, &f64) -> bool),
}

impl Operator {
    fn named(sign: &str, is_test: bool) -> Option<Self> {
        let comparison = if is_test { Self::Test } else { Self::Filter };
        Some(match sign {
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

    /// `kept` is the value that a filter lets through.
    fn apply(self, left: f64, right: f64, kept: f64) -> Option<f64> {
        match self {
            Self::Arithmetic(compute) => Some(compute(left, right)),
            Self::Filter(holds) => holds(&left, &right).then_some(kept),
            Self::Test(holds) => Some(holds(&left, &right).into()),
        }
    }

    /// What a filter lets through is still the metric that it was.
    fn labels(self, labels: Labels) -> Labels {
        if matches!(self, Self::Filter(_)) {
            labels
        } else {
            unnamed(labels)
        }
    }
}

/// Series with the same key go together.
fn key(labels: &Labels, modifier: &BinModifier) -> Labels {
    match &modifier.matching {
        Some(matching) => narrowed(labels, matching),
        None => unnamed(labels.clone()),
    }
}

/// The lines of `vector` at the steps at which `other` has one that goes with them, or has none.
fn accompanied(vector: &Vector, other: &Vector, modifier: &BinModifier, is_wanted: bool) -> Vec<Line> {
    let groups = other.groups(|labels| key(labels, modifier));
    let presence = groups.into_iter().map(|(key, group)| {
        let steps = 0..group[0].values.len();
        (
            key,
            Vec::from_iter(steps.map(|step| group.iter().any(|line| line.values[step].is_some()))),
        )
    });
    let presence = std::collections::HashMap::<_, _>::from_iter(presence);
    let filtered = vector.lines().iter().map(|line| {
        let present = presence.get(&key(&line.labels, modifier));
        let values = mapped(&line.values, |value, step| {
            (present.is_some_and(|present| present[step]) == is_wanted).then_some(value)
        });
        Line {
            labels: line.labels.clone(),
            values,
        }
    });
    filtered.collect()
}

fn between_vectors(left: &Vector, right: &Vector, operator: Operator, modifier: &BinModifier) -> Result<Vector> {
    let is_swapped = matches!(modifier.card, Cardinality::OneToMany(_));
    let (many, one) = if is_swapped { (right, left) } else { (left, right) };
    let partners = one.groups(|labels| key(labels, modifier));
    let mut result = Vector::default();
    for line in many.lines() {
        let key = key(&line.labels, modifier);
        // A line has one partner at a time.
        let mut taken = vec![None; line.values.len()];
        for partner in partners.get(&key).into_iter().flatten() {
            fill(&mut taken, &partner.values, &key)?;
            let mut labels = operator.labels(line.labels.clone());
            match (modifier.card.labels(), &modifier.matching) {
                (Some(copied), _) => {
                    for name in &copied.labels {
                        set(&mut labels, name, partner.labels.get(name).map_or("", String::as_str));
                    }
                }
                (None, Some(LabelModifier::Include(on))) => labels.retain(|name, _| on.labels.contains(name)),
                (None, Some(LabelModifier::Exclude(ignored))) => {
                    labels.retain(|name, _| !ignored.labels.contains(name))
                }
                (None, None) => {}
            }
            let values = mapped(&line.values, |value, step| {
                let other = partner.values[step]?;
                let (left, right) = if is_swapped { (other, value) } else { (value, other) };
                operator.apply(left, right, left)
            });
            result.add(Line { labels, values })?;
        }
    }
    Ok(result)
}

impl Evaluation<'_, '_> {
    pub(crate) fn operate(&mut self, binary: &BinaryExpr) -> Result<Vector> {
        let (sign, modifier) = (binary.op.to_string(), binary.modifier.clone().unwrap_or_default());
        if modifier.fill_values.lhs.or(modifier.fill_values.rhs).is_some() {
            return unserved("the modifier fill");
        }
        if binary.op.is_set_operator() {
            let (left, right) = (self.vector(&binary.lhs)?, self.vector(&binary.rhs)?);
            return match sign.as_str() {
                "or" => {
                    let more = accompanied(&right, &left, &modifier, false);
                    Vector::of(left.into_lines().into_iter().chain(more))
                }
                _ => Vector::of(accompanied(&left, &right, &modifier, sign == "and")),
            };
        }
        let Some(operator) = Operator::named(&sign, modifier.return_bool) else {
            return unserved(format!("the operator {sign}"));
        };
        let (vector, scalar, is_swapped) = match (binary.lhs.value_type(), binary.rhs.value_type()) {
            (_, ValueType::Scalar) => (&binary.lhs, &binary.rhs, false),
            (ValueType::Scalar, _) => (&binary.rhs, &binary.lhs, true),
            _ => {
                return between_vectors(
                    &self.vector(&binary.lhs)?,
                    &self.vector(&binary.rhs)?,
                    operator,
                    &modifier,
                );
            }
        };
        let (vector, scalar) = (self.vector(vector)?, self.scalar(scalar)?);
        Vector::of(vector.into_lines().into_iter().map(|line| Line {
            labels: operator.labels(line.labels),
            values: mapped(&line.values, |value, step| match is_swapped {
                true => operator.apply(scalar[step], value, value),
                false => operator.apply(value, scalar[step], value),
            }),
        }))
    }
}

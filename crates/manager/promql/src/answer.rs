//! A result as Prometheus' API shows it.

use serde::{Serialize, Serializer};

use crate::query::Steps;
use crate::selection::{Labels, Sample, Series};
use crate::vector::Vector;

/// Serializes as the `data` of an answer.
#[derive(Debug, Serialize)]
pub struct Answer(Data);

#[derive(Debug, Serialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
enum Data {
    Scalar(Shown),
    Vector(Vec<Instant>),
    Matrix(Vec<Range>),
}

#[derive(Debug, Serialize)]
struct Instant {
    metric: Labels,
    value: Shown,
}

#[derive(Debug, Serialize)]
struct Range {
    metric: Labels,
    values: Vec<Shown>,
}

/// Seconds, and the value as a text: JSON has no NaN.
#[derive(Debug)]
struct Shown(Sample);

impl Serialize for Shown {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (time, value) = self.0;
        let text = match value {
            f64::INFINITY => "+Inf".to_owned(),
            f64::NEG_INFINITY => "-Inf".to_owned(),
            _ => value.to_string(),
        };
        match time % 1000 {
            0 => (time / 1000, text).serialize(serializer),
            _ => (time as f64 / 1000.0, text).serialize(serializer),
        }
    }
}

impl Answer {
    pub(crate) fn of(vector: Vector, is_scalar: bool, steps: Steps) -> Self {
        let series = vector.into_lines().into_iter().map(|line| Series {
            labels: line.labels,
            samples: steps
                .times()
                .zip(line.values)
                .filter_map(|(time, value)| Some((time, value?)))
                .collect(),
        });
        if !steps.is_instant() {
            return Self::of_samples(series.collect());
        }
        let mut instants = series.filter_map(|series| {
            Some(Instant {
                value: Shown(*series.samples.first()?),
                metric: series.labels,
            })
        });
        Self(match is_scalar {
            true => Data::Scalar(
                instants
                    .next()
                    .map_or(Shown((steps.start, f64::NAN)), |only| only.value),
            ),
            false => Data::Vector(instants.collect()),
        })
    }

    pub(crate) fn of_samples(mut series: Vec<Series>) -> Self {
        series.sort_by(|one, other| one.labels.cmp(&other.labels));
        let ranges = series.into_iter().map(|series| Range {
            metric: series.labels,
            values: series.samples.into_iter().map(Shown).collect(),
        });
        Self(Data::Matrix(ranges.collect()))
    }
}

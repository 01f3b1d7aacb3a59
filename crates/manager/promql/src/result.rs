//! Query results in the format of the Prometheus HTTP API.

use serde::{Serialize, Serializer};

use crate::query::Steps;
use crate::selection::{Labels, Sample, Series};
use crate::vector::Vector;

/// A query result. It serializes as the `data` field of a response.
#[derive(Debug, Serialize)]
pub struct PromqlResult(Data);

#[derive(Debug, Serialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
enum Data {
    Scalar(JsonSample),
    Vector(Vec<InstantSeries>),
    Matrix(Vec<RangeSeries>),
}

#[derive(Debug, Serialize)]
struct InstantSeries {
    metric: Labels,
    value: JsonSample,
}

#[derive(Debug, Serialize)]
struct RangeSeries {
    metric: Labels,
    values: Vec<JsonSample>,
}

/// A sample that serializes as a time in seconds and a string value. The value is a string because JSON has no NaN.
#[derive(Debug)]
struct JsonSample(Sample);

impl Serialize for JsonSample {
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

impl PromqlResult {
    /// Keeps at most `limit` series.
    pub fn truncate(&mut self, limit: usize) {
        match &mut self.0 {
            Data::Scalar(_) => {}
            Data::Vector(series) => series.truncate(limit),
            Data::Matrix(series) => series.truncate(limit),
        }
    }

    pub(crate) fn from_vector(vector: Vector, is_scalar: bool, steps: Steps) -> Self {
        let series = vector.into_series().into_iter().map(|line| Series {
            labels: line.labels,
            samples: steps
                .times()
                .zip(line.values)
                .filter_map(|(time, value)| Some((time, value?)))
                .collect(),
        });
        if !steps.is_instant() {
            return Self::from_samples(series.collect());
        }
        let mut instants = series.filter_map(|series| {
            Some(InstantSeries {
                value: JsonSample(*series.samples.first()?),
                metric: series.labels,
            })
        });
        Self(match is_scalar {
            true => Data::Scalar(
                instants
                    .next()
                    .map_or(JsonSample((steps.start, f64::NAN)), |only| only.value),
            ),
            false => Data::Vector(instants.collect()),
        })
    }

    pub(crate) fn from_samples(mut series: Vec<Series>) -> Self {
        series.sort_by(|one, other| one.labels.cmp(&other.labels));
        let ranges = series.into_iter().map(|series| RangeSeries {
            metric: series.labels,
            values: series.samples.into_iter().map(JsonSample).collect(),
        });
        Self(Data::Matrix(ranges.collect()))
    }
}

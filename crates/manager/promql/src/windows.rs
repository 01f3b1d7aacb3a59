//! The functions of range vectors: `rate` and its kin, and those called `…_over_time`.

use promql_parser::parser::Call;
use promql_parser::parser::value::ValueType;

use crate::error::{Result, unserved};
use crate::evaluation::{Evaluation, Window};
use crate::selection::{Kept, Sample};
use crate::statistics;
use crate::vector::Vector;

/// Takes the scalar argument of those that have one.
type Function = Box<dyn Fn(&Window<'_>, f64) -> Option<f64>>;

fn named(name: &str) -> Option<Function> {
    let plain: fn(&Window<'_>, f64) -> Option<f64> = match name {
        "rate" => |window, _| Some(window.growth(true)? / seconds(window.until - window.after)),
        "increase" => |window, _| window.growth(true),
        "delta" => |window, _| window.growth(false),
        "irate" => |window, _| {
            let [before, last] = *window.samples.last_chunk()?;
            Some(counted(before.1, last.1) / seconds(last.0 - before.0))
        },
        "idelta" => |window, _| window.samples.last_chunk().map(|[before, last]| last.1 - before.1),
        "changes" => |window, _| Some(window.pairs().filter(|(before, next)| next != before).count() as f64),
        "resets" => |window, _| Some(window.pairs().filter(|(before, next)| next < before).count() as f64),
        "deriv" => |window, _| Some(window.trend()?.0),
        "predict_linear" => |window, ahead| window.trend().map(|(slope, now)| now + slope * ahead),
        "last_over_time" => |window, _| Some(window.samples.last()?.1),
        _ => {
            let statistic = statistics::named(name.strip_suffix("_over_time")?)?;
            return Some(Box::new(move |window, parameter| {
                let mut values: Vec<f64> = window.samples.iter().map(|(_, value)| *value).collect();
                Some(statistic(&mut values, parameter))
            }));
        }
    };
    Some(Box::new(plain))
}

/// What may stand for many samples without changing what a function means. A peak must not be thinned away.
fn kept_for(name: &str) -> Option<Kept> {
    match name {
        "rate" | "increase" | "delta" | "deriv" | "predict_linear" | "last_over_time" | "present_over_time" => {
            Some(Kept::Last)
        }
        "min_over_time" => Some(Kept::Min),
        "max_over_time" => Some(Kept::Max),
        "avg_over_time" => Some(Kept::Mean),
        _ => None,
    }
}

fn seconds(milliseconds: i64) -> f64 {
    milliseconds as f64 / 1000.0
}

/// A counter that falls has begun anew.
fn counted(before: f64, next: f64) -> f64 {
    if next < before { next } else { next - before }
}

impl Window<'_> {
    fn pairs(&self) -> impl Iterator<Item = (f64, f64)> {
        self.samples.windows(2).map(|pair| (pair[0].1, pair[1].1))
    }

    /// Over the whole window: what the samples show goes on to its edges, unless the series begins or ends before them.
    fn growth(&self, is_counter: bool) -> Option<f64> {
        let [first, .., last] = *self.samples else { return None };
        let growth = match is_counter {
            true => self.pairs().map(|(before, next)| counted(before, next)).sum(),
            false => last.1 - first.1,
        };
        let seen = seconds(last.0 - first.0);
        let usual = seen / (self.samples.len() - 1) as f64;
        let beyond = |gap: i64| {
            if seconds(gap) < 1.1 * usual {
                seconds(gap)
            } else {
                usual / 2.0
            }
        };
        let mut before = beyond(first.0 - self.after);
        if is_counter && growth > 0.0 && first.1 >= 0.0 {
            // It never was below zero.
            before = before.min(seen * first.1 / growth);
        }
        Some(growth * (before + seen + beyond(self.until - last.0)) / seen)
    }

    /// The straight line of least squares: its slope a second, and its value at the time of the step.
    fn trend(&self) -> Option<(f64, f64)> {
        let count = Some(self.samples.len() as f64).filter(|count| *count > 1.0)?;
        let time = |sample: &Sample| seconds(sample.0 - self.time);
        let mean = |of: &dyn Fn(&Sample) -> f64| self.samples.iter().map(of).sum::<f64>() / count;
        let (mean_time, mean_value) = (mean(&time), mean(&|sample| sample.1));
        let covariance = mean(&|sample| (time(sample) - mean_time) * (sample.1 - mean_value));
        let slope = covariance / mean(&|sample| (time(sample) - mean_time).powi(2));
        Some((slope, mean_value - slope * mean_time))
    }
}

impl Evaluation<'_, '_> {
    /// A call that has a range vector among its arguments.
    pub(crate) fn call_over_windows(&mut self, call: &Call) -> Result<Vector> {
        let (name, arguments) = (call.func.name, &call.args.args);
        let of_kind = |kind| arguments.iter().find(|argument| argument.value_type() == kind);
        let (Some(function), Some(range)) = (named(name), of_kind(ValueType::Matrix)) else {
            return unserved(format!("the function {name}"));
        };
        let parameters = match of_kind(ValueType::Scalar) {
            Some(parameter) => self.scalar(parameter)?,
            None => vec![f64::NAN; self.steps.count],
        };
        let vector = self.over_windows(range, kept_for(name), |window| {
            function(window, parameters[window.step])
        })?;
        match name {
            "last_over_time" => Ok(vector),
            _ => vector.map(|value, _| Some(value)),
        }
    }
}

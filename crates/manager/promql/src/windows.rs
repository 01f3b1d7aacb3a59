//! Functions that take range vectors, such as `rate` and the `…_over_time` functions.

use promql_parser::parser::Call;
use promql_parser::parser::value::ValueType;

use crate::error::{Result, unsupported};
use crate::evaluation::{Evaluation, Window};
use crate::selection::{DownsampleMethod, Sample};
use crate::statistics;
use crate::vector::Vector;

/// A function of a window and of a scalar argument that only some functions use.
type Function = Box<dyn Fn(&Window<'_>, f64) -> Option<f64>>;

fn by_name(name: &str) -> Option<Function> {
    let plain: fn(&Window<'_>, f64) -> Option<f64> = match name {
        "rate" => |window, _| Some(window.extrapolated_delta(true)? / seconds(window.until - window.after)),
        "increase" => |window, _| window.extrapolated_delta(true),
        "delta" => |window, _| window.extrapolated_delta(false),
        "irate" => |window, _| {
            let [before, last] = *window.samples.last_chunk()?;
            Some(counter_increase(before.1, last.1) / seconds(last.0 - before.0))
        },
        "idelta" => |window, _| window.samples.last_chunk().map(|[before, last]| last.1 - before.1),
        "changes" => |window, _| Some(window.pairs().filter(|(before, next)| next != before).count() as f64),
        "resets" => |window, _| Some(window.pairs().filter(|(before, next)| next < before).count() as f64),
        "deriv" => |window, _| Some(window.linear_regression()?.0),
        "predict_linear" => |window, ahead| window.linear_regression().map(|(slope, now)| now + slope * ahead),
        "last_over_time" => |window, _| Some(window.samples.last()?.1),
        _ => {
            let statistic = statistics::by_name(name.strip_suffix("_over_time")?)?;
            return Some(Box::new(move |window, parameter| {
                let mut values: Vec<f64> = window.samples.iter().map(|(_, value)| *value).collect();
                Some(statistic(&mut values, parameter))
            }));
        }
    };
    Some(Box::new(plain))
}

/// Returns the downsampling method that preserves the meaning of a function, if there is one. Downsampling must not
/// remove peaks.
fn downsample_method(name: &str) -> Option<DownsampleMethod> {
    match name {
        "rate" | "increase" | "delta" | "deriv" | "predict_linear" | "last_over_time" | "present_over_time" => {
            Some(DownsampleMethod::Last)
        }
        "min_over_time" => Some(DownsampleMethod::Min),
        "max_over_time" => Some(DownsampleMethod::Max),
        "avg_over_time" => Some(DownsampleMethod::Mean),
        _ => None,
    }
}

fn seconds(milliseconds: i64) -> f64 {
    milliseconds as f64 / 1000.0
}

/// Returns the increase between two counter values. A decrease means that the counter was reset.
fn counter_increase(before: f64, next: f64) -> f64 {
    if next < before { next } else { next - before }
}

impl Window<'_> {
    fn pairs(&self) -> impl Iterator<Item = (f64, f64)> {
        self.samples.windows(2).map(|pair| (pair[0].1, pair[1].1))
    }

    /// Returns the change over the entire window. The sampled change is extrapolated to the window's edges, unless the
    /// series starts or ends inside the window.
    fn extrapolated_delta(&self, is_counter: bool) -> Option<f64> {
        let [first, .., last] = *self.samples else { return None };
        let delta = match is_counter {
            true => self.pairs().map(|(before, next)| counter_increase(before, next)).sum(),
            false => last.1 - first.1,
        };
        let sampled_secs = seconds(last.0 - first.0);
        let average_interval = sampled_secs / (self.samples.len() - 1) as f64;
        let extrapolate = |gap: i64| {
            if seconds(gap) < 1.1 * average_interval {
                seconds(gap)
            } else {
                average_interval / 2.0
            }
        };
        let mut before = extrapolate(first.0 - self.after);
        if is_counter && delta > 0.0 && first.1 >= 0.0 {
            // A counter cannot be extrapolated below zero.
            before = before.min(sampled_secs * first.1 / delta);
        }
        Some(delta * (before + sampled_secs + extrapolate(self.until - last.0)) / sampled_secs)
    }

    /// Fits a least-squares line. Returns its slope per second and its value at the time of the step.
    fn linear_regression(&self) -> Option<(f64, f64)> {
        let count = Some(self.samples.len() as f64).filter(|count| *count > 1.0)?;
        let time = |sample: &Sample| seconds(sample.0 - self.time);
        let mean = |of: &dyn Fn(&Sample) -> f64| self.samples.iter().map(of).sum::<f64>() / count;
        let mean_time = mean(&time);
        let mean_value = mean(&|sample| sample.1);
        let covariance = mean(&|sample| (time(sample) - mean_time) * (sample.1 - mean_value));
        let slope = covariance / mean(&|sample| (time(sample) - mean_time).powi(2));
        Some((slope, mean_value - slope * mean_time))
    }
}

impl Evaluation<'_, '_> {
    /// Evaluates a call that has a range vector argument.
    pub(crate) fn call_over_windows(&mut self, call: &Call) -> Result<Vector> {
        let name = call.func.name;
        let arguments = &call.args.args;
        let argument_of_type = |kind| arguments.iter().find(|argument| argument.value_type() == kind);
        let (Some(function), Some(range)) = (by_name(name), argument_of_type(ValueType::Matrix)) else {
            return unsupported(format!("the function {name}"));
        };
        let parameters = match argument_of_type(ValueType::Scalar) {
            Some(parameter) => self.scalar(parameter)?,
            None => vec![f64::NAN; self.steps.count],
        };
        let vector = self.over_windows(range, downsample_method(name), |window| {
            function(window, parameters[window.step])
        })?;
        match name {
            "last_over_time" => Ok(vector),
            _ => vector.map(|value, _| Some(value)),
        }
    }
}

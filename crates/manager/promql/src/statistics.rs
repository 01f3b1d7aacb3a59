//! Statistics that reduce many values to one: across series in aggregations, and across time in the `…_over_time`
//! functions.

use std::cmp::Ordering;

/// A function of one or more values, which it may reorder, and of a parameter that only some statistics use.
pub(crate) type Statistic = fn(&mut [f64], f64) -> f64;

pub(crate) fn by_name(name: &str) -> Option<Statistic> {
    Some(match name {
        "sum" => |values, _| values.iter().sum(),
        "avg" => |values, _| mean(values),
        "min" => |values, _| values.iter().copied().fold(f64::NAN, f64::min),
        "max" => |values, _| values.iter().copied().fold(f64::NAN, f64::max),
        "count" => |values, _| values.len() as f64,
        "group" | "present" => |_, _| 1.0,
        "stdvar" => |values, _| variance(values),
        "stddev" => |values, _| variance(values).sqrt(),
        "quantile" => quantile,
        _ => return None,
    })
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

fn variance(values: &[f64]) -> f64 {
    let mean = mean(values);
    values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / values.len() as f64
}

/// Returns the result for a quantile whose `phi` is not between 0 and 1, or `None` if `phi` is in range.
pub(crate) fn out_of_range_quantile(phi: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&phi)).then_some(phi * f64::INFINITY)
}

fn quantile(values: &mut [f64], phi: f64) -> f64 {
    out_of_range_quantile(phi).unwrap_or_else(|| {
        values.sort_unstable_by(|one, other| compare_values(*one, *other, true).reverse());
        let rank = phi * (values.len() - 1) as f64;
        values[rank.floor() as usize] * (1.0 - rank.fract()) + values[rank.ceil() as usize] * rank.fract()
    })
}

/// Compares two values. NaN sorts last in both directions.
pub(crate) fn compare_values(one: f64, other: f64, descending: bool) -> Ordering {
    let by_value = if descending {
        other.total_cmp(&one)
    } else {
        one.total_cmp(&other)
    };
    one.is_nan().cmp(&other.is_nan()).then(by_value)
}

/// Estimates a quantile from a histogram's buckets, given as upper bounds in ascending order with cumulative counts.
/// Values are assumed to be evenly distributed within a bucket.
pub(crate) fn histogram_quantile(buckets: &mut [(f64, f64)], phi: f64) -> f64 {
    if let Some(value) = out_of_range_quantile(phi) {
        return value;
    }
    // Bucket rates are subject to rounding, so the cumulative counts may decrease. This loop makes them monotonic.
    let mut max_count = f64::NEG_INFINITY;
    for (_, count) in buckets.iter_mut() {
        max_count = max_count.max(*count);
        *count = max_count;
    }
    let [.., (highest, _), (f64::INFINITY, total)] = *buckets else {
        return f64::NAN;
    };
    let rank = phi * total;
    let mut below = None;
    for &(bound, count) in buckets.iter() {
        match below {
            _ if total == 0.0 => break,
            _ if bound == f64::INFINITY => return highest,
            _ if count < rank => below = Some((bound, count)),
            None if bound <= 0.0 => return bound,
            _ => {
                let (start, count_below) = below.unwrap_or((0.0, 0.0));
                return start + (bound - start) * ((rank - count_below) / (count - count_below));
            }
        }
    }
    f64::NAN
}

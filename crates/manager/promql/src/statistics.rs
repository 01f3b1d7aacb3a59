//! One number for many: across series in aggregations, and across time in the functions `…_over_time`.

use std::cmp::Ordering;

/// Takes one value at least, which it may reorder, and the parameter of those that have one.
pub(crate) type Statistic = fn(&mut [f64], f64) -> f64;

pub(crate) fn named(name: &str) -> Option<Statistic> {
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

/// What a quantile is when its `share` is not between 0 and 1.
pub(crate) fn beyond(share: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&share)).then_some(share * f64::INFINITY)
}

fn quantile(values: &mut [f64], share: f64) -> f64 {
    beyond(share).unwrap_or_else(|| {
        values.sort_unstable_by(|one, other| order(*one, *other, true).reverse());
        let rank = share * (values.len() - 1) as f64;
        values[rank.floor() as usize] * (1.0 - rank.fract()) + values[rank.ceil() as usize] * rank.fract()
    })
}

/// NaN is last either way.
pub(crate) fn order(one: f64, other: f64, descending: bool) -> Ordering {
    let by_size = if descending {
        other.total_cmp(&one)
    } else {
        one.total_cmp(&other)
    };
    one.is_nan().cmp(&other.is_nan()).then(by_size)
}

/// From the upper bounds of a histogram's buckets, in order, and how much was counted up to each. Within a bucket, values are taken to be spread evenly.
pub(crate) fn histogram_quantile(buckets: &mut [(f64, f64)], share: f64) -> f64 {
    if let Some(value) = beyond(share) {
        return value;
    }
    // Rates of buckets are rounded, and may fall where they cannot.
    let mut most = f64::NEG_INFINITY;
    for (_, count) in buckets.iter_mut() {
        most = most.max(*count);
        *count = most;
    }
    let [.., (highest, _), (f64::INFINITY, all)] = *buckets else {
        return f64::NAN;
    };
    let (rank, mut below) = (share * all, None);
    for &(bound, count) in buckets.iter() {
        match below {
            _ if all == 0.0 => break,
            _ if bound == f64::INFINITY => return highest,
            _ if count < rank => below = Some((bound, count)),
            None if bound <= 0.0 => return bound,
            _ => {
                let (start, before) = below.unwrap_or((0.0, 0.0));
                return start + (bound - start) * ((rank - before) / (count - before));
            }
        }
    }
    f64::NAN
}

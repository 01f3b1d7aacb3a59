//! Clock skew detection. No cluster decision depends on wall clocks, but logs, schedules, tokens and certificates do.

use jiff::{SignedDuration, Timestamp};

/// Maximum skew that is not reported. With more, the events of two nodes appear to users in the wrong order.
const MAX_SKEW: SignedDuration = SignedDuration::from_secs(1);

/// A node's reported time, with the local times at which the request was sent and the response was received.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    pub sent_at: Timestamp,
    pub remote_time: Timestamp,
    pub received_at: Timestamp,
}

impl ClockReading {
    /// Returns the smallest offset from the local clock that is consistent with the reading. The exact offset is
    /// unknown, because the node read its clock at an unknown point during the round trip.
    fn min_offset(&self) -> SignedDuration {
        let lower_bound = self.remote_time.duration_since(self.received_at);
        let upper_bound = self.remote_time.duration_since(self.sent_at);
        if lower_bound > SignedDuration::ZERO {
            lower_bound
        } else {
            upper_bound.min(SignedDuration::ZERO)
        }
    }
}

/// Returns each node's offset from the median clock if it exceeds [`MAX_SKEW`]. With only two readings it is impossible
/// to know which clock is wrong, so the second is reported.
pub fn skews(readings: &[Option<ClockReading>]) -> Vec<Option<SignedDuration>> {
    let offset: Vec<Option<SignedDuration>> = readings
        .iter()
        .map(|reading| reading.map(|sample| sample.min_offset()))
        .collect();
    let mut sorted: Vec<SignedDuration> = offset.iter().copied().flatten().collect();
    sorted.sort_unstable();
    let median = match sorted.len() {
        0 => return vec![None; readings.len()],
        2 => offset.iter().copied().flatten().next().unwrap_or_default(),
        count => sorted[count / 2],
    };
    let skew = |offset: SignedDuration| Some(offset - median).filter(|skew| skew.abs() > MAX_SKEW);
    offset.into_iter().map(|offset| offset.and_then(skew)).collect()
}

/// Describes the skew for the status output.
pub fn describe(skew: SignedDuration) -> String {
    let seconds = skew.abs().as_secs_f64();
    let direction = if skew.is_positive() { "ahead of" } else { "behind" };
    format!("its clock is {seconds:.1} s {direction} the other nodes' clocks: synchronize all nodes with NTP")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(remote_time: i64, round_trip: i64) -> Option<ClockReading> {
        let at = |millis: i64| Timestamp::from_millisecond(1_000_000 + millis).unwrap();
        Some(ClockReading {
            sent_at: at(0),
            remote_time: at(remote_time),
            received_at: at(round_trip),
        })
    }

    #[test]
    fn only_clock_far_from_median_is_reported() {
        let skews = |readings: &[Option<ClockReading>]| -> Vec<i64> {
            let found = super::skews(readings).into_iter();
            found.map(|skew| skew.map_or(0, |skew| skew.as_secs())).collect()
        };
        assert_eq!(skews(&[reading(0, 0), reading(300, 700), reading(900, 10)]), [0, 0, 0]);
        assert_eq!(
            skews(&[reading(0, 0), reading(3_600_010, 20), reading(5, 9)]),
            [0, 3599, 0]
        );
        // The responding node is the one with the wrong clock.
        assert_eq!(
            skews(&[reading(0, 0), reading(-9_000, 0), reading(-9_000, 0)]),
            [9, 0, 0]
        );
        assert_eq!(skews(&[reading(0, 0), reading(-9_000, 0)]), [0, -9]);
        assert_eq!(skews(&[reading(0, 0), None]), [0, 0]);
        assert_eq!(skews(&[None]), [0]);
    }

    #[test]
    fn description_includes_direction_of_skew() {
        let text = describe(SignedDuration::from_millis(-3_200));
        assert!(text.starts_with("its clock is 3.2 s behind"), "{text}");
    }
}

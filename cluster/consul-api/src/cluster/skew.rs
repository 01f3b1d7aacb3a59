//! Clocks that are apart. Nothing in the cluster decides by them, but logs, schedules, tokens and certificates go by the time of day.

use jiff::{SignedDuration, Timestamp};

/// Further apart than that, the events of two nodes are in the wrong order for people.
const APART: SignedDuration = SignedDuration::from_secs(1);

/// What a node's clock said, between two looks at the own one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reading {
    pub(super) asked: Timestamp,
    pub(super) told: Timestamp,
    pub(super) answered: Timestamp,
}

impl Reading {
    /// How far it is ahead of the own clock at least: the answer was under way for an unknown part of the time.
    fn ahead(&self) -> SignedDuration {
        let (early, late) = (
            self.told.duration_since(self.answered),
            self.told.duration_since(self.asked),
        );
        if early > SignedDuration::ZERO {
            early
        } else {
            late.min(SignedDuration::ZERO)
        }
    }
}

/// For each node, how far its clock is from that of most, where that is too far. Where two nodes differ, nobody can say which is wrong: then
/// the second is named.
pub(super) fn skews(readings: &[Option<Reading>]) -> Vec<Option<SignedDuration>> {
    let ahead: Vec<Option<SignedDuration>> = readings.iter().map(|reading| reading.map(|one| one.ahead())).collect();
    let mut sorted: Vec<SignedDuration> = ahead.iter().copied().flatten().collect();
    sorted.sort_unstable();
    let middle = match sorted.len() {
        0 => return vec![None; readings.len()],
        2 => ahead.iter().copied().flatten().next().unwrap_or_default(),
        many => sorted[many / 2],
    };
    let apart = |ahead: SignedDuration| Some(ahead - middle).filter(|apart| apart.abs() > APART);
    ahead.into_iter().map(|ahead| ahead.and_then(apart)).collect()
}

/// For people.
pub(super) fn describe(skew: SignedDuration) -> String {
    let (seconds, way) = (
        skew.abs().as_secs_f64(),
        if skew.is_positive() { "ahead of" } else { "behind" },
    );
    format!("its clock is {seconds:.1} s {way} the other nodes' clocks: synchronize all nodes with NTP")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(told: i64, took: i64) -> Option<Reading> {
        let at = |millis: i64| Timestamp::from_millisecond(1_000_000 + millis).unwrap();
        Some(Reading {
            asked: at(0),
            told: at(told),
            answered: at(took),
        })
    }

    #[test]
    fn only_a_clock_that_is_far_from_most_is_named() {
        let skews = |readings: &[Option<Reading>]| -> Vec<i64> {
            let found = super::skews(readings).into_iter();
            found.map(|skew| skew.map_or(0, |skew| skew.as_secs())).collect()
        };
        assert_eq!(skews(&[reading(0, 0), reading(300, 700), reading(900, 10)]), [0, 0, 0]);
        assert_eq!(
            skews(&[reading(0, 0), reading(3_600_010, 20), reading(5, 9)]),
            [0, 3599, 0]
        );
        // The node that is asked is the one that is wrong.
        assert_eq!(
            skews(&[reading(0, 0), reading(-9_000, 0), reading(-9_000, 0)]),
            [9, 0, 0]
        );
        assert_eq!(skews(&[reading(0, 0), reading(-9_000, 0)]), [0, -9]);
        assert_eq!(skews(&[reading(0, 0), None]), [0, 0]);
        assert_eq!(skews(&[None]), [0]);
    }

    #[test]
    fn it_is_told_which_way() {
        let text = describe(SignedDuration::from_millis(-3_200));
        assert!(text.starts_with("its clock is 3.2 s behind"), "{text}");
    }
}

//! When a task for an agent is offered, offered again, and given up. Pure.

use std::time::Duration;

/// An offer that nobody takes is made anew: its message may be lost, or have gone to a connection that is dead.
const OFFER_LIFE: Duration = Duration::from_secs(10);
/// A Python agent installs plugins with an offer's token before it takes it.
const PYTHON_OFFER_LIFE: Duration = Duration::from_secs(600);
/// An agent has found another broker by then.
const MOVE: Duration = Duration::from_secs(3);
const PATIENCE_MIN: Duration = Duration::from_secs(10);

/// What is known of a task and its agent at one moment.
#[derive(Clone, Copy, Default)]
pub(super) struct Sight<'a> {
    /// The life that has taken the task.
    pub(super) taken_by: Option<&'a str>,
    /// The agent's present one; Python agents tell none.
    pub(super) life: Option<&'a str>,
    pub(super) heartbeat: Duration,
    /// Since its last heartbeat, as far as managers could have heard one.
    pub(super) silence: Duration,
    /// Since it was last seen at a broker; none when it is there.
    pub(super) absence: Option<Duration>,
    /// Since the offer went to the broker where it is now.
    pub(super) offered: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    /// With a message that lives so long.
    Offer(Duration),
    /// The agent has another life than the one that took the task.
    Restarted,
    /// It took the task, and is silent.
    Lost,
    /// It does not come for the task.
    Absent,
}

pub(super) fn judge(sight: Sight<'_>) -> Verdict {
    let patience = (2 * sight.heartbeat).max(PATIENCE_MIN);
    let is_silent = sight.life.is_none() || sight.silence >= patience;
    let offer_life = if sight.life.is_some() {
        OFFER_LIFE
    } else {
        PYTHON_OFFER_LIFE
    };
    match (sight.taken_by, sight.absence) {
        (Some(taker), _) if sight.life.is_some_and(|life| life != taker) => Verdict::Restarted,
        (Some(_), Some(absence)) if is_silent && absence >= patience => Verdict::Lost,
        (None, Some(absence)) if absence >= patience || sight.life.is_some() && is_silent && absence >= MOVE => {
            Verdict::Absent
        }
        (None, None) if sight.offered.is_none_or(|age| age >= offer_life) => Verdict::Offer(offer_life),
        _ => Verdict::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All sights of an agent with the usual heartbeat, at the times that matter.
    fn sights() -> impl Iterator<Item = Sight<'static>> {
        let times =
            [None, Some(0), Some(5), Some(59), Some(60), Some(900)].map(|seconds| seconds.map(Duration::from_secs));
        let lives = [None, Some("a"), Some("b")];
        (0..9 * 216).map(move |at| Sight {
            taken_by: lives[at % 3],
            life: lives[at / 3 % 3],
            heartbeat: Duration::from_secs(30),
            silence: times[at / 9 % 6].unwrap_or_default(),
            absence: times[at / 54 % 6],
            offered: times[at / 324],
        })
    }

    #[test]
    fn what_is_taken_is_never_offered_and_waited_for_while_its_taker_shows_life() {
        for sight in sights().filter(|sight| sight.taken_by.is_some()) {
            assert!(!matches!(judge(sight), Verdict::Offer(_) | Verdict::Absent));
            let shows_life = sight.absence.is_none() || sight.silence.as_secs() < 60;
            if sight.taken_by == sight.life && shows_life {
                assert_eq!(judge(sight), Verdict::Wait);
            }
        }
    }

    #[test]
    fn nothing_waits_for_ever() {
        let long = Some(Duration::from_secs(900));
        for sight in sights() {
            let is_gone = sight.absence == long && Some(sight.silence) == long;
            let is_unheard = sight.taken_by.is_none() && sight.absence.is_none() && sight.offered == long;
            assert!(!(is_gone || is_unheard) || judge(sight) != Verdict::Wait);
        }
    }
}

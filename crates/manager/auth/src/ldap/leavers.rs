//! Decides which accounts a check may suspend. When many people vanish together, it suspects the directory.

/// Fewer leavers than this are plausible even if they are the majority.
const MIN_SUSPICIOUS_LEAVERS: usize = 5;

/// What the directory says about an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryState {
    Member,
    Disabled,
    Expired,
    NoMappedGroup,
    Missing,
}

impl EntryState {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Member => "its LDAP entry is in a mapped group",
            Self::Disabled => "its LDAP entry is disabled",
            Self::Expired => "its LDAP entry has expired",
            Self::NoMappedGroup => "its LDAP entry is in no mapped group",
            Self::Missing => "its LDAP entry was not found",
        }
    }

    /// Returns whether wrong settings, access rules or clocks can cause this state too.
    fn is_inconclusive(self) -> bool {
        matches!(self, Self::Expired | Self::NoMappedGroup | Self::Missing)
    }
}

/// The state of an active account.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub(super) state: EntryState,
    /// Whether the current servers and search base have had the entry before.
    pub(super) was_seen_here: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Keep,
    Suspend,
    /// The account seems to be a leaver's, but an operator must decide.
    Report,
}

/// Returns the verdict for each observation.
pub(super) fn decide(observations: &[Observation]) -> Vec<Verdict> {
    let count = |matches: fn(&Observation) -> bool| observations.iter().filter(|one| matches(one)).count();
    let members = count(|one| one.state == EntryState::Member);
    let all_leavers = count(|one| one.state.is_inconclusive());
    let recent_leavers = count(|one| one.state.is_inconclusive() && one.was_seen_here);
    let verdicts = observations.iter().map(|one| {
        // The many old accounts of an upgraded or migrated cluster must not protect a person who leaves today.
        let leavers = if one.was_seen_here { recent_leavers } else { all_leavers };
        let is_suspicious = members == 0 || (leavers >= MIN_SUSPICIOUS_LEAVERS && leavers > members);
        match one.state {
            EntryState::Member => Verdict::Keep,
            state if state.is_inconclusive() && is_suspicious => Verdict::Report,
            _ => Verdict::Suspend,
        }
    });
    verdicts.collect()
}

#[cfg(test)]
mod tests {
    use super::EntryState::{Disabled, Expired, Member, Missing, NoMappedGroup};
    use super::Verdict::{Keep, Report, Suspend};
    use super::*;

    /// Returns the verdicts for groups of equal observations, without repetitions.
    fn verdicts(groups: &[(usize, EntryState, bool)]) -> Vec<Verdict> {
        let mut observations = Vec::new();
        for &(count, state, was_seen_here) in groups {
            observations.extend(vec![Observation { state, was_seen_here }; count]);
        }
        let mut verdicts = decide(&observations);
        verdicts.dedup();
        verdicts
    }

    #[test]
    fn no_account_is_suspended_when_all_or_most_people_vanish() {
        for state in [Missing, NoMappedGroup, Expired] {
            for count in 1..30 {
                assert_eq!(verdicts(&[(count, state, true)]), [Report]);
                assert_eq!(
                    verdicts(&[(count, Member, true), (count + 4, state, true)]),
                    [Keep, Report]
                );
                assert_eq!(
                    verdicts(&[(count, Member, true), (count, state, true)]),
                    [Keep, Suspend]
                );
            }
        }
    }

    #[test]
    fn a_disabled_entry_needs_no_other_evidence() {
        assert_eq!(verdicts(&[(9, Disabled, true), (1, Missing, true)]), [Suspend, Report]);
    }

    #[test]
    fn old_accounts_do_not_protect_a_new_leaver() {
        let groups = [(2, Member, true), (1, Missing, true), (50, Missing, false)];
        assert_eq!(verdicts(&groups), [Keep, Suspend, Report]);
    }
}

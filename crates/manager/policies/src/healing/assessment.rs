//! Assesses one policy on one host.

use super::census::{Census, SLACK, Silence, UnknownHosts};
use super::{Clock, HealStatus, Host, HostState, MetricStatus, Record, Verdict, Watch};

/// The longest time after the policy's timeout for which the decision waits for more evidence.
const MAX_EXTRA_WAIT: f64 = 20.0;
const PAUSED: &str = "a user has paused the policy";

/// The conclusion from a host's silence.
enum Finding {
    Responding,
    /// The host is silent, but the evidence does not suffice yet.
    Suspect,
    Outage(String),
    Dead,
}

pub(super) struct Assessment<'a> {
    pub(super) clock: &'a Clock,
    pub(super) census: &'a Census,
    pub(super) host: &'a Host,
    pub(super) watch: &'a Watch,
    pub(super) silence: Silence,
}

impl Assessment<'_> {
    /// Returns the new record, and whether a heal is due.
    pub(super) fn next_record(&self) -> (Record, bool) {
        let mut record = self.watch.record.clone();
        record.is_blocked = false;
        self.record_contact(&mut record);
        self.record_heal_progress(&mut record);
        if self.watch.is_healing() {
            let (verdict, reason) = self.verdict(&mut record);
            record.verdict = verdict;
            record.show(HostState::Healing, reason);
            return (record, false);
        }
        let is_due = self.needs_heal(&mut record) && self.may_start(&mut record);
        (record, is_due)
    }

    fn record_contact(&self, record: &mut Record) {
        if self.watch.metric != MetricStatus::Unseen {
            record.has_reported = true;
            record.is_misconfigured = false;
        }
        record.outage_start = record.outage_start.or(self.clock.outage_start);
        let contact = self.clock.now - self.silence.age;
        if !self.silence.is_overdue() {
            record.last_contact = None;
            record.outage_size = 0;
            record.is_released = false;
        } else if record.last_contact.is_none_or(|stored| contact > stored + SLACK) {
            record.last_contact = Some(contact);
        }
        if self.watch.is_release_requested {
            record.is_released = true;
            record.retry_at = None;
        }
    }

    fn record_heal_progress(&self, record: &mut Record) {
        let status = self.watch.heal_status();
        if record.healing_since.is_some() {
            record.needs_install |= self.watch.heal.is_some_and(|heal| heal.has_uninstalled);
        }
        if self.watch.is_healing() {
            record.healing_since.get_or_insert(self.clock.now);
            return;
        }
        if record.healing_since.take().is_some() {
            record.verdict = Verdict::Wait;
            record.timeout_from = None;
            record.is_released = false;
            if status == Some(HealStatus::Failed) {
                record.back_off(self.clock.now, self.watch.interval);
            }
        }
        if self.host.is_installed || status != Some(HealStatus::Failed) {
            record.needs_install = false;
        }
    }

    /// Returns the silence after which the host counts as dead. It covers two heartbeats if that delays the heal only
    /// a little, and always covers one.
    fn timeout(&self) -> f64 {
        let period = self.host.heartbeat.unwrap_or(self.silence.period);
        let two_periods = (2.0 * period + SLACK).min(self.watch.timeout + MAX_EXTRA_WAIT);
        self.watch.timeout.max(two_periods).max(period + SLACK)
    }

    /// Returns the time for which the host has been expected and the managers have been able to receive its contact.
    fn observed_for(&self, record: &Record) -> f64 {
        let expected_since = record.timeout_from.unwrap_or(self.clock.now);
        let start = expected_since.max(self.clock.available_since);
        let observed_for = (self.clock.now - start).min(self.host.tracked_for);
        observed_for.min(self.host.connected_for.unwrap_or(f64::INFINITY))
    }

    fn finding(&self, record: &mut Record) -> Finding {
        record.timeout_from.get_or_insert(self.clock.now);
        let timeout = self.timeout();
        if !self.silence.is_overdue() {
            let responded_for = self.observed_for(record) - self.silence.age;
            if responded_for >= timeout {
                record.outage_start = None;
            }
            return Finding::Responding;
        }
        let has_timed_out = self.silence.age >= timeout;
        if record.is_released && has_timed_out && self.clock.now - self.clock.available_since >= timeout {
            return Finding::Dead;
        }
        let outage = |unknown| self.census.outage(self.host, self.silence, timeout, unknown);
        let silent_hosts = self.census.silent_in_tenant(self.host, self.silence, timeout);
        if let Some(description) = outage(UnknownHosts::Ignore) {
            record.outage_size = silent_hosts;
            record.outage_start.get_or_insert(self.clock.now - self.silence.age);
            record.timeout_from = None;
            return if has_timed_out {
                Finding::Outage(description)
            } else {
                Finding::Suspect
            };
        }
        if silent_hosts < record.outage_size {
            // The hold has ended, but its hosts are still returning.
            record.outage_size = silent_hosts;
            record.timeout_from = Some(self.clock.now);
        }
        let can_wait = self.silence.age < self.watch.timeout + MAX_EXTRA_WAIT;
        let awaits_other_hosts = can_wait && outage(UnknownHosts::AssumeSilent).is_some();
        if !has_timed_out || self.observed_for(record) < timeout || awaits_other_hosts {
            return Finding::Suspect;
        }
        Finding::Dead
    }

    fn verdict(&self, record: &mut Record) -> (Verdict, String) {
        if self.watch.is_paused {
            return (Verdict::Cancel, PAUSED.into());
        }
        if record.needs_install {
            return (Verdict::Proceed, "the workflow is installing the host again".into());
        }
        match self.finding(record) {
            Finding::Responding => (Verdict::Cancel, "the host responds again".into()),
            Finding::Outage(description) => (Verdict::Cancel, description),
            Finding::Suspect => (Verdict::Wait, "the host has a new timeout".into()),
            Finding::Dead => (Verdict::Proceed, "the host is still silent".into()),
        }
    }

    /// Returns whether the host needs a heal. Otherwise the record gives the reason.
    fn needs_heal(&self, record: &mut Record) -> bool {
        if self.watch.is_paused {
            record.timeout_from = None;
            record.is_released = false;
            record.show(HostState::Paused, PAUSED);
            return false;
        }
        if record.needs_install {
            return true;
        }
        // A failed heal changes the states of instances, but not the state that the user wants.
        let has_failed = record.attempts > 0 && self.watch.heal_status() == Some(HealStatus::Failed);
        let is_interrupted = has_failed && !self.host.is_installed;
        if !self.watch.should_run && !is_interrupted {
            record.timeout_from = None;
            record.is_released = false;
            self.reset_expired_backoff(record);
            record.show(
                HostState::Inactive,
                "the host is not expected to report to this cluster",
            );
            return false;
        }
        let finding = self.finding(record);
        if self.check_misconfigured(record) {
            let services = record.services.join(", ");
            let advice = "check `service` and the host's collectors";
            record.show(
                HostState::Misconfigured,
                format!("no metric has ever matched {services}; {advice}"),
            );
            return false;
        }
        match finding {
            Finding::Dead => return true,
            Finding::Outage(description) => record.show(HostState::Held, description),
            Finding::Suspect => record.show(HostState::Silent, "the host is silent, and its timeout is running"),
            Finding::Responding => self.record_responding(record),
        }
        false
    }

    /// A host whose heartbeats stop before its first point is due is dead, and not misconfigured.
    fn check_misconfigured(&self, record: &mut Record) -> bool {
        let observed_for = self.observed_for(record);
        let alive_for = match self.host.heartbeat {
            Some(_) => observed_for - self.silence.age,
            None => observed_for,
        };
        let was_healed = record.attempts > 0 && self.silence.is_overdue();
        record.is_misconfigured |= !record.has_reported && !was_healed && alive_for >= self.watch.timeout;
        record.is_misconfigured
    }

    fn record_responding(&self, record: &mut Record) {
        self.reset_expired_backoff(record);
        let is_due = record.has_reported && self.observed_for(record) >= self.watch.timeout;
        if is_due && self.watch.metric != MetricStatus::Current {
            let reason = "the host responds, but a watched metric is overdue; check its collector and the broker port";
            record.show(HostState::MetricsMissing, reason);
        } else {
            record.show(HostState::Watching, "");
        }
    }

    fn reset_expired_backoff(&self, record: &mut Record) {
        if record.retry_at.is_none_or(|time| time <= self.clock.now) {
            record.attempts = 0;
            record.retry_at = None;
            record.start_error = None;
        }
    }

    fn may_start(&self, record: &mut Record) -> bool {
        if record.retry_at.is_some_and(|time| time > self.clock.now) {
            let outcome = match (&record.start_error, self.watch.heal_status()) {
                (Some(error), _) => format!("could not start ({error})"),
                (None, Some(HealStatus::Failed)) => "failed".to_owned(),
                (None, _) => "did not keep the host running".to_owned(),
            };
            let delay = record.backoff(self.watch.interval);
            let reason = format!("attempt {} {outcome}; retrying after {delay} s", record.attempts);
            record.show(HostState::Backoff, reason);
            return false;
        }
        let has_fired_recently = self.host.firing_age.is_some_and(|age| age < self.watch.interval);
        if has_fired_recently && !record.is_released {
            record.show(HostState::Waiting, "`interval_between_workflows` has not passed");
            return false;
        }
        let is_healing = self.host.watches.iter().any(Watch::is_healing);
        if is_healing || (self.host.is_busy && !self.watch.is_forced) {
            // After a failed heal, the other execution may be a user's repair of the replacement.
            record.is_blocked = !is_healing && !record.needs_install;
            record.show(HostState::Waiting, "another execution of the deployment is active");
            return false;
        }
        record.show(
            HostState::Waiting,
            "the workflow is due, and starts unless the cluster is in maintenance or held",
        );
        true
    }
}

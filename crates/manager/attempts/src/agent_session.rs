//! Decides which process holds an agent's session, and what that process is known to have received.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The traits that tell a host from a copy of its disk. An empty one could not be read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostIdentity {
    /// A hash of `/etc/machine-id`.
    pub machine_id: String,
    /// The local address of the host's route to the managers.
    pub address: String,
}

/// The managers' addresses and CAs that an agent has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownEndpoints {
    pub addresses: BTreeSet<String>,
    /// The fingerprints of the CA certificates.
    pub authorities: BTreeSet<String>,
}

impl KnownEndpoints {
    /// Returns whether the agent would have no address left. One that has acknowledged nothing may have any.
    #[must_use]
    pub fn loses_last_address(&self, retired: &BTreeSet<String>, remaining: &BTreeSet<String>) -> bool {
        let may_be_affected = self.addresses.is_empty() || !self.addresses.is_disjoint(retired);
        may_be_affected && self.addresses.is_disjoint(remaining)
    }
}

/// The process that may claim an agent's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentSession {
    pub incarnation: String,
    /// Agents of version 0.4 report no identity.
    pub host: Option<HostIdentity>,
    /// The previous holder, whose delayed heartbeat must not end this session.
    pub predecessor: Option<String>,
    /// The host that lost the session to a different one only because it was silent.
    pub displaced_host: Option<HostIdentity>,
    /// The version of the last document that was sent to the process.
    pub document_version: Option<String>,
    pub is_acknowledged: bool,
    pub known: KnownEndpoints,
}

/// The evidence about the process that holds a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HolderState {
    /// It has responded since the applicant started, so both are running.
    Running,
    Silent,
    /// It has been silent for the agent's timeout.
    Expired,
}

/// The response to a process that requests a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionVerdict {
    Granted,
    /// The applicant may be the holder's successor or a copy. It waits until the holder responds or expires.
    Wait,
    Duplicate,
}

impl AgentSession {
    /// Decides on the heartbeat of a process.
    pub fn admit(&self, incarnation: &str, host: Option<&HostIdentity>, holder: HolderState) -> SessionVerdict {
        let is_displaced_host = host.is_some() && host == self.displaced_host.as_ref();
        if incarnation == self.incarnation || is_displaced_host {
            return SessionVerdict::Granted;
        }
        let is_unrelated = host
            .zip(self.host.as_ref())
            .is_some_and(|(new, old)| new.machine_id != old.machine_id && new.address != old.address);
        if holder == HolderState::Running || is_unrelated {
            return SessionVerdict::Duplicate;
        }
        let is_same_host = self.host.is_none() || host == self.host.as_ref();
        let is_successor = is_same_host && self.predecessor.as_deref() != Some(incarnation);
        if is_successor || holder == HolderState::Expired {
            SessionVerdict::Granted
        } else {
            SessionVerdict::Wait
        }
    }

    /// Gives the session to a process that [`Self::admit`] has accepted.
    pub fn grant(&mut self, incarnation: &str, host: Option<&HostIdentity>) {
        let previous_host = std::mem::replace(&mut self.host, host.cloned());
        if incarnation != self.incarnation {
            self.predecessor = Some(std::mem::replace(&mut self.incarnation, incarnation.to_owned()));
            self.document_version = None;
            self.displaced_host = self.displaced_host.take().or(previous_host);
        }
        if self.displaced_host == self.host {
            self.displaced_host = None;
        }
    }

    /// Records that a document is sent to the holder, whose heartbeat has acknowledged the version `acknowledged`.
    pub fn send_document(&mut self, version: &str, content: KnownEndpoints, acknowledged: Option<&str>) {
        self.is_acknowledged = acknowledged == Some(version);
        self.document_version = Some(version.to_owned());
        if self.is_acknowledged {
            self.known = content;
            return;
        }
        // The response may be lost, so the agent is only certain to have what both documents contain.
        self.known.addresses = &self.known.addresses & &content.addresses;
        self.known.authorities = &self.known.authorities & &content.authorities;
    }
}

#[cfg(test)]
mod tests {
    use super::HolderState::{Expired, Running, Silent};
    use super::SessionVerdict::{Duplicate, Granted, Wait};
    use super::*;

    fn host(machine_id: &str, address: &str) -> Option<HostIdentity> {
        Some(HostIdentity {
            machine_id: machine_id.into(),
            address: address.into(),
        })
    }

    fn session_on(host: Option<HostIdentity>) -> AgentSession {
        let mut session = AgentSession::default();
        session.grant("first", host.as_ref());
        session
    }

    #[test]
    fn a_session_passes_only_to_a_plausible_successor() {
        for (holder, applicant, expected) in [
            (host("a", "1"), host("a", "1"), [Duplicate, Granted, Granted]),
            (host("a", "1"), host("a", "2"), [Duplicate, Wait, Granted]),
            (host("a", "1"), host("b", "1"), [Duplicate, Wait, Granted]),
            (host("a", "1"), host("b", "2"), [Duplicate, Duplicate, Duplicate]),
            (host("a", "1"), None, [Duplicate, Wait, Granted]),
            (None, host("a", "1"), [Duplicate, Granted, Granted]),
            (None, None, [Duplicate, Granted, Granted]),
        ] {
            let session = session_on(holder);
            let verdicts = [Running, Silent, Expired].map(|state| session.admit("second", applicant.as_ref(), state));
            assert_eq!(verdicts, expected, "{session:?} {applicant:?}");
        }
    }

    #[test]
    fn a_displaced_host_regains_its_session_and_keeps_it() {
        let original = host("a", "1");
        let copy = host("a", "2");
        let mut session = session_on(original.clone());
        session.grant("copy", copy.as_ref());
        session.grant("restarted copy", copy.as_ref());
        assert_eq!(session.admit("second", original.as_ref(), Running), Granted);
        session.grant("second", original.as_ref());
        assert_eq!(session.admit("restarted copy", copy.as_ref(), Running), Duplicate);
    }

    #[test]
    fn a_delayed_heartbeat_does_not_end_the_successors_session() {
        let mut session = session_on(host("a", "1"));
        session.grant("second", host("a", "1").as_ref());
        assert_eq!(session.admit("first", host("a", "1").as_ref(), Silent), Wait);
    }

    #[test]
    fn a_document_counts_only_after_its_acknowledgement() {
        let content = |names: &str| KnownEndpoints {
            addresses: names.chars().map(String::from).collect(),
            authorities: names.chars().map(String::from).collect(),
        };
        let mut session = session_on(None);
        session.send_document("1", content("ab"), Some("1"));
        session.send_document("2", content("bc"), Some("1"));
        assert_eq!(session.known, content("b"));
        session.send_document("2", content("bc"), Some("2"));
        assert_eq!(session.known, content("bc"));
    }
}

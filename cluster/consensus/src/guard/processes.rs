//! Decides which process speaks for each member. This module does no I/O.
//!
//! A clone has the certificate of its original. The two differ in a random process ID, and only one of them responds at
//! the member's address. A copy of a machine's memory has the same process ID too, but it repeats the sequence numbers
//! of probes.

use std::collections::{BTreeMap, VecDeque};

use conclave_proto::consensus::ProcessVerdict;

use super::{Protection, Refusal};

/// The number of superseded processes that are remembered for each member.
const MAX_SUPERSEDED: usize = 16;

/// A random number that identifies one start of a manager.
pub(crate) type ProcessId = u64;

#[derive(Default)]
struct MemberProcesses {
    accepted: Option<ProcessId>,
    /// Whether the accepted process has responded at the member's address.
    is_verified: bool,
    last_sequence: u64,
    superseded: VecDeque<ProcessId>,
}

#[derive(Default)]
pub(super) struct Processes(BTreeMap<u64, MemberProcesses>);

impl Processes {
    /// Refuses a request if another process is accepted for its sender.
    pub(super) fn check(&self, node: u64, process: ProcessId) -> Result<(), Refusal> {
        match self.accepted(node) {
            Some(accepted) if accepted != process => Err(Refusal::OtherProcess),
            _ => Ok(()),
        }
    }

    pub(super) fn accepted(&self, node: u64) -> Option<ProcessId> {
        self.0.get(&node)?.accepted
    }

    /// Returns the verdict on a probe, or `None` if the caller must first find out which process has the address.
    pub(super) fn record_probe(&mut self, node: u64, process: ProcessId, sequence: u64) -> Option<ProcessVerdict> {
        if !Protection::ProcessCheck.is_enabled() {
            return Some(ProcessVerdict::Verified);
        }
        let member = self.0.entry(node).or_default();
        if member.superseded.contains(&process) {
            return Some(ProcessVerdict::Superseded);
        }
        if member.accepted != Some(process) {
            return None;
        }
        // A probe that was only delayed gets this verdict too, but its sender no longer waits for the response.
        if sequence <= member.last_sequence {
            return Some(ProcessVerdict::Superseded);
        }
        member.last_sequence = sequence;
        member.is_verified.then_some(ProcessVerdict::Verified)
    }

    /// Returns the verdict on a process, given the process that responded at the member's address.
    pub(super) fn verify(&mut self, node: u64, process: ProcessId, at_address: Option<ProcessId>) -> ProcessVerdict {
        let member = self.0.entry(node).or_default();
        if member.superseded.contains(&process) {
            return ProcessVerdict::Superseded;
        }
        if at_address.is_some_and(|other| other != process) {
            return ProcessVerdict::Duplicate;
        }
        // Silence at the address proves nothing: the node may have moved, or a firewall may block its port.
        member.is_verified = at_address.is_some();
        let previous = member.accepted.replace(process);
        if previous != Some(process) {
            member.last_sequence = 0;
        }
        if !member.is_verified {
            return ProcessVerdict::Unverified;
        }
        if let Some(previous) = previous.filter(|previous| *previous != process) {
            member.superseded.push_front(previous);
            member.superseded.truncate(MAX_SUPERSEDED);
        }
        ProcessVerdict::Verified
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_lost_its_address_to_a_clone_must_restart() {
        let mut processes = Processes::default();
        assert_eq!(processes.verify(1, 10, Some(10)), ProcessVerdict::Verified);
        assert_eq!(processes.verify(1, 11, Some(10)), ProcessVerdict::Duplicate);
        assert_eq!(processes.check(1, 11), Err(Refusal::OtherProcess));
        assert_eq!(processes.verify(1, 11, Some(11)), ProcessVerdict::Verified);
        assert_eq!(processes.check(1, 10), Err(Refusal::OtherProcess));
        assert_eq!(processes.record_probe(1, 10, 5), Some(ProcessVerdict::Superseded));
    }

    #[test]
    fn process_whose_memory_was_reverted_must_restart() {
        let mut processes = Processes::default();
        processes.verify(1, 10, Some(10));
        assert_eq!(processes.record_probe(1, 10, 90), Some(ProcessVerdict::Verified));
        assert_eq!(processes.record_probe(1, 10, 40), Some(ProcessVerdict::Superseded));
        assert_eq!(processes.record_probe(1, 10, 91), Some(ProcessVerdict::Verified));
    }
}

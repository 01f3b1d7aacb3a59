//! The request for a vote or a pre-vote, in the form that version 0.6 sends.
//!
//! An election that a leader has asked for, a leadership transfer, need not wait for that leader's lease. openraft
//! names the leader in the request, but version 0.6 understands only a flag. The flag is enough: a transfer's election
//! is always in the next term, and a term has one leader.

use openraft::raft::VoteRequest;
use serde::{Deserialize, Serialize};

use crate::types::{Group, LogId, Vote};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteMessage {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    #[serde(default)]
    pub(crate) leadership_transfer: bool,
}

impl From<VoteRequest<Group>> for VoteMessage {
    fn from(request: VoteRequest<Group>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteMessage {
    /// Returns the request for a voter whose current vote is `own_vote`.
    pub(crate) fn into_request(self, own_vote: Option<Vote>) -> VoteRequest<Group> {
        let is_in_previous_term = |own: &Vote| own.leader_id.term + 1 == self.vote.leader_id.term;
        VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: own_vote.filter(|own| self.leadership_transfer && is_in_previous_term(own)),
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_proto::consensus as proto;
    use serde_json::{Value, json};

    use super::*;
    use crate::encoding::{pack, unpack};
    use crate::wire::log_id_from_proto;

    /// Returns the request that node 2 sends in version 0.6 for term 8.
    fn released_message(is_transfer: bool) -> Value {
        json!({
            "vote": {"leader_id": {"term": 8, "voted_for": 2}, "committed": false},
            "last_log_id": {"leader_id": 7, "index": 41},
            "leadership_transfer": is_transfer,
        })
    }

    fn request(leader: Option<Vote>) -> VoteRequest<Group> {
        VoteRequest {
            vote: Vote::new(8, 2),
            last_log_id: Some(log_id_from_proto(proto::LogId { term: 7, index: 41 })),
            leadership_transfer_from: leader,
        }
    }

    fn receive(message: &Value, own_vote: Vote) -> VoteRequest<Group> {
        let message: VoteMessage = unpack(&pack(message).unwrap()).unwrap();
        message.into_request(Some(own_vote))
    }

    #[test]
    fn votes_and_transfers_pass_to_and_from_version_0_6() {
        let leader = Vote::new_committed(7, 1);
        for authorization in [None, Some(leader)] {
            let released = released_message(authorization.is_some());
            let sent = pack(&VoteMessage::from(request(authorization))).unwrap();
            assert_eq!(unpack::<Value>(&sent).unwrap(), released);
            assert_eq!(receive(&released, leader), request(authorization));
        }
    }

    #[test]
    fn a_transfer_does_not_override_the_lease_of_another_leader() {
        for term in [6, 8, 9] {
            let other_leader = Vote::new_committed(term, 3);
            assert_eq!(receive(&released_message(true), other_leader), request(None));
        }
    }
}

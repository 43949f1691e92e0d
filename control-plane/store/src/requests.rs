//! The transactions that a cluster of several stores remembers, so that each is applied once. Part of the replicated state, as
//! deterministic as the rest of it. Pure: no clock or I/O.

use std::collections::BTreeMap;

use crate::{
    codec::{self, Malformed, Reader},
    command::{Request, RequestId},
    mvcc::checksum,
    types::Revision,
};

/// Client sessions that are remembered. A member has one for each of its runs, in which it numbers its requests.
const MAX_SESSIONS: usize = 64;

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Committed at this revision.
    Committed(Revision),
    /// The condition with this index did not hold.
    Conflict(u64),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Session {
    /// Index of the last log entry with a request of this session.
    used: u64,
    /// Requests before this one have been answered.
    settled: u64,
    /// The decisions on later requests.
    decisions: BTreeMap<u64, Decision>,
}

/// What is known of a request that is about to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// The transaction was never applied.
    New,
    Decided(Decision),
    /// The client has the answer, or has given up.
    Settled,
}

/// The remembered requests of all sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Requests {
    sessions: BTreeMap<u64, Session>,
}

impl Requests {
    pub(crate) fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// What is known of a request in the log entry `index`.
    ///
    /// A request can be in the log several times, in any order of its attempts. The first one decides for all, conflicts included, so
    /// whichever answer the author gets is the only one; and once the author has it, its next requests say so, and what is still on
    /// its way is ignored.
    pub(crate) fn look_up(&mut self, index: u64, request: &Request) -> Status {
        let session = self.sessions.entry(request.id.session).or_default();
        session.used = index;
        #[cfg(test)]
        if planted!(RequestsForgottenEarly) {
            session.decisions.clear();
        }
        if request.settled > session.settled {
            session.settled = request.settled;
            session.decisions = session.decisions.split_off(&request.settled);
        }
        let known = if request.id.sequence < session.settled {
            Status::Settled
        } else {
            session
                .decisions
                .get(&request.id.sequence)
                .map_or(Status::New, |decision| Status::Decided(*decision))
        };
        if self.sessions.len() > MAX_SESSIONS {
            let oldest = self.sessions.iter().min_by_key(|(_, session)| session.used).map(|(id, _)| *id);
            if let Some(id) = oldest {
                self.sessions.remove(&id);
            }
        }
        known
    }

    /// Remembers the decision on a request that was new.
    pub(crate) fn remember(&mut self, id: RequestId, decision: Decision) {
        if let Some(session) = self.sessions.get_mut(&id.session) {
            session.decisions.insert(id.sequence, decision);
        }
    }

    /// A digest, equal on all members that have applied the same log.
    pub(crate) fn digest(&self) -> u64 {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        checksum(&[], &bytes, 0, 0)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        codec::put_u32(out, self.sessions.len() as u32);
        for (id, session) in &self.sessions {
            for n in [*id, session.used, session.settled] {
                codec::put_u64(out, n);
            }
            codec::put_u32(out, session.decisions.len() as u32);
            for (sequence, decision) in &session.decisions {
                let (kind, value) = match decision {
                    Decision::Committed(revision) => (0, *revision),
                    Decision::Conflict(index) => (1, *index),
                };
                codec::put_u64(out, *sequence);
                out.push(kind);
                codec::put_u64(out, value);
            }
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Requests, Malformed> {
        let mut requests = Requests::default();
        for _ in 0..r.count(28)? {
            let id = r.u64()?;
            let mut session = Session { used: r.u64()?, settled: r.u64()?, decisions: BTreeMap::new() };
            for _ in 0..r.count(17)? {
                let sequence = r.u64()?;
                let decision = match (r.u8()?, r.u64()?) {
                    (0, revision) => Decision::Committed(revision),
                    (1, index) => Decision::Conflict(index),
                    _ => return Err(Malformed("decision")),
                };
                session.decisions.insert(sequence, decision);
            }
            requests.sessions.insert(id, session);
        }
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Txn;

    fn request(session: u64, sequence: u64, settled: u64) -> Request {
        Request { id: RequestId { session, sequence }, settled, term: None, txn: Txn::default() }
    }

    #[test]
    fn a_repeated_request_gets_the_first_decision() {
        let mut requests = Requests::default();
        for (sequence, decision) in [(1, Decision::Committed(7)), (2, Decision::Conflict(3))] {
            let request = request(9, sequence, 1);
            assert_eq!(requests.look_up(sequence, &request), Status::New);
            requests.remember(request.id, decision);
            assert_eq!(requests.look_up(sequence + 10, &request), Status::Decided(decision));
        }
        assert_eq!(requests.look_up(20, &request(8, 1, 1)), Status::New, "sessions are independent");
    }

    #[test]
    fn an_answered_request_is_never_applied_again() {
        let mut requests = Requests::default();
        for sequence in 1..=4 {
            requests.look_up(sequence, &request(1, sequence, 1));
            requests.remember(RequestId { session: 1, sequence }, Decision::Committed(sequence));
        }
        // 3 has no answer yet.
        assert_eq!(requests.look_up(5, &request(1, 5, 3)), Status::New);
        assert_eq!(requests.look_up(6, &request(1, 2, 1)), Status::Settled);
        assert_eq!(requests.look_up(7, &request(1, 3, 1)), Status::Decided(Decision::Committed(3)));
        assert_eq!(requests.sessions[&1].decisions.len(), 2, "settled requests take no memory");
    }

    #[test]
    fn only_the_last_used_sessions_are_remembered() {
        let mut requests = Requests::default();
        for n in 0..200 {
            // Session 1000 stays in use.
            for session in [n, 1000] {
                let request = request(session, n, 0);
                assert_eq!(requests.look_up(n, &request), Status::New);
                requests.remember(request.id, Decision::Committed(n));
            }
        }
        assert_eq!(requests.sessions.len(), MAX_SESSIONS);
        assert_eq!(requests.look_up(200, &request(1000, 0, 0)), Status::Decided(Decision::Committed(0)));
        assert_eq!(requests.look_up(200, &request(199, 199, 0)), Status::Decided(Decision::Committed(199)));
    }

    #[test]
    fn encoding_keeps_everything_and_damage_is_an_error_or_a_difference() {
        let mut requests = Requests::default();
        for n in 0..5 {
            requests.look_up(n, &request(n % 2, n, 0));
            let decision = if n == 3 { Decision::Conflict(1) } else { Decision::Committed(n) };
            requests.remember(RequestId { session: n % 2, sequence: n }, decision);
        }
        let mut bytes = Vec::new();
        requests.encode(&mut bytes);
        assert_eq!(Requests::decode(&mut Reader(&bytes)).unwrap(), requests);
        for at in 0..bytes.len() {
            assert!(Requests::decode(&mut Reader(&bytes[..at])).is_err());
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            let mut reader = Reader(&damaged);
            let read = Requests::decode(&mut reader);
            assert!(read.as_ref() != Ok(&requests) || !reader.0.is_empty(), "byte {at}");
        }
    }
}

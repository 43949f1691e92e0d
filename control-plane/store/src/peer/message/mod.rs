//! The messages between members, as bytes. All numbers are little-endian; the parts are encoded as in the log, with plain values.
//!
//! ```text
//! message := version u8 = 1 | cluster u64 | sender u64 | receiver u64 | membership u64 | kind u8 | content
//! answer  := version u8 = 1 | kind u8 | content
//! ``` Pure: no clock or I/O.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};

use crate::{
    cipher::CipherError,
    codec::{self, Malformed, Reader, Values},
    command::{Command, Reply},
    raft::{TypeConfig, Vote},
    types::{LogId, MemberId, Revision, TxnOutcome},
};

const VERSION: u8 = 1;

/// Sender and receiver of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) cluster: u64,
    pub(crate) sender: MemberId,
    pub(crate) receiver: MemberId,
    /// The index after the log entry with the last membership that the sender has applied and is part of; 0 if there is none.
    pub(crate) membership: u64,
}

/// A change of the members. With `Move`, one has another address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Add { id: MemberId, address: String },
    Remove { id: MemberId },
    Move { id: MemberId, address: String },
}

/// A message to another member.
#[derive(Debug)]
pub(crate) enum Message {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<u64>),
    /// Whether the receiver would vote for the sender, whose last entry this is.
    Canvass(Option<LogId>),
    /// A snapshot of this leader follows.
    Snapshot(Vote),
    /// Whether the snapshot up to this entry is installed.
    Installed(LogId),
    /// Commands for the leader.
    Write(Vec<Command>),
    /// The revision that a linearizable read must see.
    Read,
    Change(Change),
    /// The leader with this vote does not lead any more. The other members need not wait for the election timeout.
    Resign(Vote),
}

const APPEND: u8 = 1;
const VOTE: u8 = 2;
const CANVASS: u8 = 3;
const SNAPSHOT: u8 = 4;
const INSTALLED: u8 = 5;
const WRITE: u8 = 6;
const READ: u8 = 7;
const CHANGE: u8 = 8;
const RESIGN: u8 = 9;

/// Writes the beginning of a message.
fn begin(envelope: &Envelope, kind: u8) -> Vec<u8> {
    let mut out = vec![VERSION];
    for n in [envelope.cluster, envelope.sender, envelope.receiver, envelope.membership] {
        codec::put_u64(&mut out, n);
    }
    out.push(kind);
    out
}

/// Encodes [`Message::Write`].
pub(crate) fn encode_write(envelope: &Envelope, commands: &[Command]) -> Result<Bytes, CipherError> {
    let mut out = begin(envelope, WRITE);
    out.reserve(commands.iter().map(Command::size).sum());
    codec::put_u32(&mut out, commands.len() as u32);
    for command in commands {
        codec::put_command(&mut out, command, &Values::plain())?;
    }
    Ok(out.into())
}

impl Message {
    pub(crate) fn encode(&self, envelope: &Envelope) -> Result<Bytes, CipherError> {
        let out = match self {
            Message::Append(append) => {
                let mut out = begin(envelope, APPEND);
                codec::put_vote(&mut out, &append.vote);
                codec::put_opt_log_id(&mut out, append.prev_log_id.as_ref());
                codec::put_opt_log_id(&mut out, append.leader_commit.as_ref());
                codec::put_u32(&mut out, append.entries.len() as u32);
                for entry in &append.entries {
                    let start = out.len();
                    codec::put_u32(&mut out, 0);
                    codec::put_entry(&mut out, entry, &Values::plain())?;
                    let len = (out.len() - start - 4) as u32;
                    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
                }
                out
            }
            Message::Vote(request) => {
                let mut out = begin(envelope, VOTE);
                codec::put_vote(&mut out, &request.vote);
                codec::put_opt_log_id(&mut out, request.last_log_id.as_ref());
                out
            }
            Message::Canvass(last) => {
                let mut out = begin(envelope, CANVASS);
                codec::put_opt_log_id(&mut out, last.as_ref());
                out
            }
            Message::Snapshot(vote) => {
                let mut out = begin(envelope, SNAPSHOT);
                codec::put_vote(&mut out, vote);
                out
            }
            Message::Installed(last) => {
                let mut out = begin(envelope, INSTALLED);
                codec::put_log_id(&mut out, last);
                out
            }
            Message::Write(commands) => return encode_write(envelope, commands),
            Message::Read => begin(envelope, READ),
            Message::Change(change) => {
                let mut out = begin(envelope, CHANGE);
                let (kind, id, address) = match change {
                    Change::Add { id, address } => (1, id, address.as_str()),
                    Change::Remove { id } => (2, id, ""),
                    Change::Move { id, address } => (3, id, address.as_str()),
                };
                out.push(kind);
                codec::put_u64(&mut out, *id);
                codec::put_slice(&mut out, address.as_bytes());
                out
            }
            Message::Resign(vote) => {
                let mut out = begin(envelope, RESIGN);
                codec::put_vote(&mut out, vote);
                out
            }
        };
        Ok(out.into())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<(Envelope, Message), Malformed> {
        let plain = Values::plain();
        let mut r = Reader(bytes);
        if r.u8()? != VERSION {
            return Err(Malformed("message: its version is unknown; run the same release on all members"));
        }
        let envelope =
            Envelope { cluster: r.u64()?, sender: r.u64()?, receiver: r.u64()?, membership: r.u64()? };
        let message = match r.u8()? {
            APPEND => {
                let vote = codec::vote(&mut r)?;
                let (prev_log_id, leader_commit) = (codec::opt_log_id(&mut r)?, codec::opt_log_id(&mut r)?);
                let mut entries = Vec::new();
                for _ in 0..r.count(4)? {
                    entries.push(codec::entry(r.slice()?, &plain)?);
                }
                Message::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
            }
            VOTE => Message::Vote(VoteRequest::new(codec::vote(&mut r)?, codec::opt_log_id(&mut r)?)),
            CANVASS => Message::Canvass(codec::opt_log_id(&mut r)?),
            SNAPSHOT => Message::Snapshot(codec::vote(&mut r)?),
            INSTALLED => Message::Installed(codec::log_id(&mut r)?),
            WRITE => {
                let mut commands = Vec::new();
                for _ in 0..r.count(9)? {
                    commands.push(codec::command(&mut r, &plain)?);
                }
                Message::Write(commands)
            }
            READ => Message::Read,
            CHANGE => {
                let (kind, id) = (r.u8()?, r.u64()?);
                let address = text(&mut r)?;
                Message::Change(match kind {
                    1 => Change::Add { id, address },
                    2 => Change::Remove { id },
                    3 => Change::Move { id, address },
                    _ => return Err(Malformed("change of members")),
                })
            }
            RESIGN => Message::Resign(codec::vote(&mut r)?),
            _ => return Err(Malformed("message: its kind is unknown")),
        };
        r.end()?;
        Ok((envelope, message))
    }
}

fn text(r: &mut Reader<'_>) -> Result<String, Malformed> {
    String::from_utf8(r.slice()?.to_vec()).map_err(|_| Malformed("text"))
}

/// How far a snapshot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotState {
    /// The snapshot is being installed.
    Pending,
    Installed,
    /// The member does not have it, or no longer.
    Missing,
}

/// An answer to a [`Message`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Append(AppendEntriesResponse<u64>),
    Vote(VoteResponse<u64>),
    Canvass(bool),
    /// With the vote of the member that received the snapshot.
    Snapshot(SnapshotState, Vote),
    /// The replies to the commands, and a revision at which all of them are applied.
    Write(Vec<Reply>, Revision),
    Read(Revision),
    Changed,
    /// The member does not lead; this one does, as far as it knows.
    NotLeader(Option<MemberId>),
    /// The sender was removed from the cluster.
    Removed,
    /// The leader cannot do it now.
    Failed(String),
    /// The leader cannot do it at all.
    Invalid(String),
    /// The member knows that the sender does not lead any more.
    Noted,
}

const ACCEPTED: u8 = 0;
const ACCEPTED_PART: u8 = 1;
const CONFLICT: u8 = 2;
const HIGHER_VOTE: u8 = 3;

impl Answer {
    pub(crate) fn encode(&self) -> Result<Bytes, CipherError> {
        let mut out = vec![VERSION];
        match self {
            Answer::Append(response) => {
                out.push(1);
                match response {
                    AppendEntriesResponse::Success => out.push(ACCEPTED),
                    AppendEntriesResponse::PartialSuccess(last) => {
                        out.push(ACCEPTED_PART);
                        codec::put_opt_log_id(&mut out, last.as_ref());
                    }
                    AppendEntriesResponse::Conflict => out.push(CONFLICT),
                    AppendEntriesResponse::HigherVote(vote) => {
                        out.push(HIGHER_VOTE);
                        codec::put_vote(&mut out, vote);
                    }
                }
            }
            Answer::Vote(response) => {
                out.push(2);
                codec::put_vote(&mut out, &response.vote);
                out.push(response.vote_granted.into());
                codec::put_opt_log_id(&mut out, response.last_log_id.as_ref());
            }
            Answer::Canvass(granted) => out.extend([3, u8::from(*granted)]),
            Answer::Snapshot(state, vote) => {
                let state = match state {
                    SnapshotState::Pending => 0,
                    SnapshotState::Installed => 1,
                    SnapshotState::Missing => 2,
                };
                out.extend([4, state]);
                codec::put_vote(&mut out, vote);
            }
            Answer::Write(replies, revision) => {
                out.push(5);
                codec::put_u64(&mut out, *revision);
                codec::put_u32(&mut out, replies.len() as u32);
                for reply in replies {
                    put_reply(&mut out, reply)?;
                }
            }
            Answer::Read(revision) => {
                out.push(6);
                codec::put_u64(&mut out, *revision);
            }
            Answer::Changed => out.push(7),
            Answer::NotLeader(leader) => {
                out.push(8);
                codec::put_opt_u64(&mut out, *leader);
            }
            Answer::Removed => out.push(9),
            Answer::Failed(reason) => {
                out.push(10);
                codec::put_slice(&mut out, reason.as_bytes());
            }
            Answer::Invalid(reason) => {
                out.push(11);
                codec::put_slice(&mut out, reason.as_bytes());
            }
            Answer::Noted => out.push(12),
        }
        Ok(out.into())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Answer, Malformed> {
        let mut r = Reader(bytes);
        if r.u8()? != VERSION {
            return Err(Malformed("answer: its version is unknown; run the same release on all members"));
        }
        let answer = match r.u8()? {
            1 => Answer::Append(match r.u8()? {
                ACCEPTED => AppendEntriesResponse::Success,
                ACCEPTED_PART => AppendEntriesResponse::PartialSuccess(codec::opt_log_id(&mut r)?),
                CONFLICT => AppendEntriesResponse::Conflict,
                HIGHER_VOTE => AppendEntriesResponse::HigherVote(codec::vote(&mut r)?),
                _ => return Err(Malformed("answer to an append")),
            }),
            2 => {
                let (vote, granted) = (codec::vote(&mut r)?, flag(&mut r)?);
                Answer::Vote(VoteResponse::new(vote, codec::opt_log_id(&mut r)?, granted))
            }
            3 => Answer::Canvass(flag(&mut r)?),
            4 => {
                let state = match r.u8()? {
                    0 => SnapshotState::Pending,
                    1 => SnapshotState::Installed,
                    2 => SnapshotState::Missing,
                    _ => return Err(Malformed("answer about a snapshot")),
                };
                Answer::Snapshot(state, codec::vote(&mut r)?)
            }
            5 => {
                let revision = r.u64()?;
                let mut replies = Vec::new();
                for _ in 0..r.count(1)? {
                    replies.push(reply(&mut r)?);
                }
                Answer::Write(replies, revision)
            }
            6 => Answer::Read(r.u64()?),
            7 => Answer::Changed,
            8 => Answer::NotLeader(codec::opt_u64(&mut r)?),
            9 => Answer::Removed,
            10 => Answer::Failed(text(&mut r)?),
            11 => Answer::Invalid(text(&mut r)?),
            12 => Answer::Noted,
            _ => return Err(Malformed("answer: its kind is unknown")),
        };
        r.end()?;
        Ok(answer)
    }
}

fn flag(r: &mut Reader<'_>) -> Result<bool, Malformed> {
    match r.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("answer")),
    }
}

fn put_reply(out: &mut Vec<u8>, reply: &Reply) -> Result<(), CipherError> {
    match reply {
        Reply::Txn(TxnOutcome::Committed { revision }) => {
            out.push(0);
            codec::put_u64(out, *revision);
        }
        Reply::Txn(TxnOutcome::Conflict { index, current }) => {
            out.push(1);
            codec::put_u64(out, *index as u64);
            out.push(current.is_some().into());
            if let Some(current) = current {
                codec::put_key_value(out, current, &Values::plain())?;
            }
        }
        Reply::Compacted => out.push(2),
        Reply::TermOver => out.push(3),
        Reply::Outdated => out.push(4),
    }
    Ok(())
}

fn reply(r: &mut Reader<'_>) -> Result<Reply, Malformed> {
    Ok(match r.u8()? {
        0 => Reply::Txn(TxnOutcome::Committed { revision: r.u64()? }),
        1 => {
            let index = usize::try_from(r.u64()?).map_err(|_| Malformed("reply"))?;
            let current = if flag(r)? { Some(codec::key_value(r, &Values::plain())?) } else { None };
            Reply::Txn(TxnOutcome::Conflict { index, current })
        }
        2 => Reply::Compacted,
        3 => Reply::TermOver,
        4 => Reply::Outdated,
        _ => return Err(Malformed("reply")),
    })
}

#[cfg(test)]
mod tests;

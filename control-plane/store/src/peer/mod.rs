//! Communication with the other members of a cluster.

mod contacts;
mod message;
mod network;
mod peers;

pub(crate) use self::{
    contacts::{Contacts, is_quorum, quorum_contact},
    message::{Answer, Change, Envelope, Message, SnapshotState},
    network::Network,
    peers::Peers,
};

/// Kind of the chunk with the message before a snapshot.
pub(crate) const MESSAGE: u8 = 0;

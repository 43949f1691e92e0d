//! Explains what the programs do with a connection: by the entries of the node's maps ([`LiveMaps`]), and by running
//! the programs on a test packet ([`DryRun`]). Neither changes anything on the node.

mod dry_run;
mod live;
mod packet;
mod rules;
mod selection;

use std::net::{IpAddr, SocketAddr};

use crate::model::Protocol;

pub use dry_run::{DryRun, TestVerdict};
pub use live::LiveMaps;
pub use rules::{Direction, PodConnection, Ruling, table_ruling};
pub use selection::{Avoidance, Choice, Client, Translation, planned_backends};

/// The first packet of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstPacket {
    /// The client's address.
    pub source: IpAddr,
    /// The server's address and port.
    pub destination: SocketAddr,
    /// The protocol.
    pub protocol: Protocol,
}

//! Reads policies. What cannot be read is reported, and opens nothing.

mod cluster;
mod network;
mod node;

use std::sync::Arc;

use serde_json::Value;
use skep_object::{LabelSelector, domain};
use skep_views::raw::Raw;

use crate::blocks::Block;
use crate::peer::{self, Peer};
use crate::traffic::Range;

pub(crate) use cluster::cluster_network_policy;
pub use cluster::selects_nodes;
pub(crate) use network::network_policy;
pub(crate) use node::node_policy;

fn selector(value: &Value) -> Result<LabelSelector, String> {
    peer::selector(value).ok_or_else(|| format!("{value} is not a label selector"))
}

fn cidr(Raw(value): &Raw) -> Result<Block, String> {
    let block = value.as_str().and_then(Block::parse);
    block.ok_or_else(|| format!("{value} is not a network such as 192.0.2.0/24"))
}

/// The addresses of a DNS name, or of all below one.
fn domain_peer(text: &str) -> Result<Arc<Peer>, String> {
    let pattern = domain::pattern(text);
    let why =
        || format!("{text:?} is not a domain name such as example.com, or *.example.com for all below it");
    pattern.map(Peer::domain).ok_or_else(why)
}

fn port(value: &Value) -> Result<u16, String> {
    let port = value.as_u64().and_then(|port| u16::try_from(port).ok());
    port.filter(|port| *port != 0).ok_or_else(|| format!("{value} is not a port from 1 to 65535"))
}

fn port_range(first: &Value, last: &Value) -> Result<Range, String> {
    let (first, last) = (port(first)?, port(last)?);
    if first > last {
        return Err(format!("the last port of the range, {last}, is less than the first port, {first}"));
    }
    Ok((first, last))
}

//! The tests of the eBPF programs in the running kernel. They are one program, which is linked once.

mod common;

mod bypass;
mod connections;
mod direct_return;
mod drain;
mod edges;
mod events;
mod exclusion;
mod exposed;
mod firewall;
mod full;
mod gateway;
mod growth;
mod handover;
mod host_routing;
mod http;
mod ipv6;
mod isolation;
mod model;
mod namespaces;
mod order;
mod packet_clients;
mod packets;
mod policies;
mod policy_updates;
mod pool;
mod pool_addresses;
mod released;
mod sctp;
mod shared_ports;
mod sockets;
mod trace;
mod traffic;
mod udp;
mod uplinks;

//! Most tests of the eBPF programs in the running kernel. They are one program, because to link each file with all libraries takes
//! longer than to compile it. Only the files that also run on other kernels are programs of their own.

mod common;

mod bypass;
mod direct_return;
mod drain;
mod edges;
mod events;
mod exposed;
mod firewall;
mod full;
mod gateway;
mod growth;
mod handover;
mod host_routing;
mod ipv6;
mod isolation;
mod model;
mod namespaces;
mod order;
mod packet_clients;
mod packets;
mod policies;
mod pool;
mod pool_addresses;
mod released;
mod sctp;
mod shared_ports;
mod trace;
mod udp;
mod uplinks;

//! The kinds AddressPool, BGPPeer and EgressPolicy, parsed and validated. The API server refuses an object for which `parse` fails; its clients use the
//! result, and ignore an invalid object, which other servers may store. Pure: no clock or I/O.

mod egress;
mod fields;
mod peer;
mod pool;
mod range;

pub use egress::EgressPolicy;
pub use fields::{Community, network};
pub use peer::{BgpPeer, PASSWORDS_NAME, PASSWORDS_NAMESPACE};
pub use pool::Pool;
pub use range::Range;

/// The API group of these kinds.
pub const GROUP: &str = "network.skep.dev";
/// Their version.
pub const VERSION: &str = "v1";
/// The resource of AddressPools.
pub const POOLS: &str = "addresspools";
/// The resource of BGPPeers.
pub const PEERS: &str = "bgppeers";
/// The resource of EgressPolicies.
pub const EGRESS_POLICIES: &str = "egresspolicies";
/// The resource of NodePolicies.
pub const NODE_POLICIES: &str = "nodepolicies";
/// The `loadBalancerClass` of Services that get an address from an AddressPool or none: never one of a node, or from a cloud.
pub const POOLS_ONLY: &str = "skep.dev/address-pool";
/// The field manager for the addresses of pools in the status of Services. A leader of a version without pools leaves them alone.
pub const POOL_MANAGER: &str = "address-pool-controller";

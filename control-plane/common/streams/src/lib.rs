//! Streaming connections of the API server and the node agents: copying between two upgraded connections ([`splice`]), WebSocket
//! servers ([`websocket`]), SPDY/3.1 clients ([`spdy`]), HTTP/1 clients as lenient as Go's ([`http1`]), and the hashes with which a
//! machine verifies a cluster's CA before it joins ([`pin`]).
//!
//! For `kubectl exec`, `attach` and `port-forward`, the API server forwards the upgrade request to the agent, which forwards it to the
//! container runtime's streaming server. The runtime supports SPDY and the older WebSocket protocols. The agent translates the others
//! to SPDY: `v5.channel.k8s.io`, and SPDY within WebSocket (KEP-4006).

pub mod http1;
pub mod pin;
pub mod spdy;
pub mod splice;
pub mod upgrade;
pub mod websocket;

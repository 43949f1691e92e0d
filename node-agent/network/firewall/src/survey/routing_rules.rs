//! Rules of policy routing (`ip rule`), which include those of VRFs. Constants are from `linux/fib_rules.h`.

use nix::libc::RTM_GETRULE;
use skep_netlink::protocols::NETLINK_ROUTE;
use skep_netlink::{IPV4, IPV6, bytes, dump, value};
use std::io;

/// Length of `struct fib_rule_hdr`.
const HEADER_LEN: usize = 12;
/// The attribute `FRA_PRIORITY`.
const PRIORITY: u16 = 6;
/// Priorities and tables of the rules that every network namespace has: `local`, `main` and `default`.
const DEFAULTS: [(u32, u8); 3] = [(0, 255), (32_766, 254), (32_767, 253)];

/// Family and name of each rule that was added to this network namespace.
pub(super) fn added() -> io::Result<Vec<(u8, String)>> {
    dump(NETLINK_ROUTE, RTM_GETRULE, &[0; HEADER_LEN], parse)
}

fn parse(message: &[u8]) -> Option<(u8, String)> {
    let [family, _, _, _, table] = bytes(message, 0)?;
    let priority = value(message.get(HEADER_LEN..)?, PRIORITY).and_then(|value| bytes(value, 0));
    let priority = priority.map_or(0, u32::from_ne_bytes);
    let command = match family {
        IPV4 => "ip rule",
        IPV6 => "ip -6 rule",
        _ => return None,
    };
    (!DEFAULTS.contains(&(priority, table))).then(|| (family, format!("rule {priority} of `{command}`")))
}

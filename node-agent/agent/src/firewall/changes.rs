//! Notifications of the kernel about changed nftables rules, IPsec policies and routing rules.

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use rtnetlink::MulticastGroup;
use rtnetlink::sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_XFRM};
use rtnetlink::sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};
use std::io;
use std::time::Duration;

/// Netlink protocols with their multicast groups.
const GROUPS: [(isize, &[u32]); 3] = [
    (NETLINK_NETFILTER, &[7]), // NFNLGRP_NFTABLES
    (NETLINK_XFRM, &[4]),      // XFRMNLGRP_POLICY
    (NETLINK_ROUTE, &[MulticastGroup::Ipv4Rule as u32, MulticastGroup::Ipv6Rule as u32]),
];
/// Delay after a change, because firewalls replace their rules step by step.
const SETTLE: Duration = Duration::from_secs(1);

/// A subscription to the notifications.
pub(super) struct RuleChanges(Vec<TokioSocket>);

impl RuleChanges {
    /// Subscribes, as far as the kernel allows that.
    pub(super) fn subscribe() -> Self {
        let subscribe = |(protocol, groups): (isize, &[u32])| {
            let socket = open(protocol, groups);
            socket.inspect_err(|error| tracing::debug!(%error, protocol, "no notifications about rules")).ok()
        };
        Self(GROUPS.into_iter().filter_map(subscribe).collect())
    }

    /// Returns true soon after a change, or false after `limit`.
    pub(super) async fn wait(&self, limit: Duration) -> bool {
        let mut notifications: FuturesUnordered<_> = self.0.iter().map(receive).collect();
        tokio::select! {
            Some(()) = notifications.next() => {}
            () = tokio::time::sleep(limit) => return false,
        }
        tokio::time::sleep(SETTLE).await;
        for socket in &self.0 {
            while receive(socket).now_or_never().is_some() {}
        }
        true
    }
}

fn open(protocol: isize, groups: &[u32]) -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(protocol)?;
    socket.socket_mut().bind_auto()?;
    groups.iter().try_for_each(|group| socket.socket_mut().add_membership(*group))?;
    Ok(socket)
}

/// Waits for a notification. Its content does not matter, and an error means that there were too many.
async fn receive(socket: &TokioSocket) {
    let _ = socket.recv(&mut Vec::with_capacity(4096)).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routes::isolated::isolated;
    use std::process::Command;

    #[test]
    fn new_rules_end_the_wait() {
        for change in ["nft add table inet test", "ip xfrm policy add dir out", "ip rule add table 7"] {
            isolated(async move || {
                let changes = RuleChanges::subscribe();
                assert!(!changes.wait(Duration::from_millis(1)).await);
                assert!(Command::new("sh").args(["-c", change]).status().unwrap().success());
                // Fails by the timeout of the test runner.
                assert!(changes.wait(Duration::from_secs(3600)).await, "{change}");
            });
        }
    }
}

//! The node's address, which the kubelet may change while the agent runs, for instance after a new DHCP lease. Routes to pods have it as
//! their source, and the kernel removes them together with the old address.

use crate::addresses::NodeIps;
use std::time::Duration;

/// Interval between two looks at the Node object.
const PERIOD: Duration = Duration::from_secs(10);

/// Waits until the Node object, of which `reported` returns the addresses, has others than `own` twice in a row: while a node is set up, the
/// kubelet and a cloud's controller may disagree. Returns the new ones.
pub(super) async fn replaced(own: NodeIps, reported: impl Fn() -> Option<NodeIps>) -> NodeIps {
    let mut last = own;
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(found) = reported() else { continue };
        if found != own && found == last {
            return found;
        }
        last = found;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[tokio::test(start_paused = true)]
    async fn a_new_address_has_to_stay() {
        let [own, other, new] =
            ["192.0.2.1", "192.0.2.2", "192.0.2.3"].map(|ip| ip.parse::<NodeIps>().unwrap());
        let reports = [Some(own), Some(other), Some(own), None, Some(other), Some(new), Some(new)];
        let reports = RefCell::new(reports.into_iter());
        assert_eq!(replaced(own, || reports.borrow_mut().next().flatten()).await, new);
        assert_eq!(reports.borrow_mut().len(), 0);
    }
}

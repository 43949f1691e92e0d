//! Keeps the pod CIDRs that were added to the cluster in the dataplane.

use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use skep_base::cidr::IpNet;
use skep_client::PodCidrs;
use skep_dataplane::Network;
use std::time::Duration;

/// Delay after a failure.
const RETRY: Duration = Duration::from_secs(1);

/// Runs until the agent exits. The dataplane was opened with the CIDRs `first`.
pub(crate) async fn follow(
    mut cidrs: PodCidrs,
    first: Vec<IpNet>,
    dataplane: DataplaneHandle,
    status: AgentStatus,
) {
    loop {
        let added = cidrs.all().into_iter().filter(|net| !first.contains(net));
        let added = added.map(|net| Network { addr: net.addr(), prefix: net.prefix_len() }).collect();
        match dataplane.sync_pod_ranges(added).await {
            Ok(()) => {
                status.set_problems(Subject::PodCidrs, Vec::new());
                cidrs.changed().await;
            }
            Err(error) => {
                status.set_problems(
                    Subject::PodCidrs,
                    vec![format!("cannot apply the added pod CIDRs: {error}")],
                );
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

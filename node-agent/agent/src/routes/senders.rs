//! Who may send into the VXLAN tunnel if `tunnel-senders` is not set: only nodes.
//!
//! A tunnel that an earlier agent has left open may carry packets of nodes that send from addresses which their Node objects do not list.
//! It is closed once a trial shows that no node is lost by that.

use super::plan::Peer;
use super::reach::{self, Peers};
use crate::dataplane::DataplaneHandle;
use crate::status::{AgentStatus, Subject};
use futures::future::join_all;
use skep_dataplane::{Result, TunnelSenders};
use std::time::Duration;
use tokio::sync::watch;

/// Interval between trials. Each interrupts the nodes with unknown addresses for about two seconds.
const PERIOD: Duration = Duration::from_secs(900);
/// Number of nodes that are asked at a time.
const AT_ONCE: usize = 256;

/// Applies the setting. Without it, an open tunnel is left to [`close`].
///
/// # Errors
/// When the eBPF maps cannot be read or changed.
pub(crate) fn restrict_tunnel(
    dataplane: &DataplaneHandle,
    port: u16,
    setting: Option<TunnelSenders>,
) -> Result<()> {
    dataplane.0.restrict_tunnel(port, at_start(setting, dataplane.0.is_tunnel_open()?))
}

fn at_start(setting: Option<TunnelSenders>, is_open: bool) -> TunnelSenders {
    setting.unwrap_or(if is_open { TunnelSenders::Any } else { TunnelSenders::Nodes })
}

/// The peers that answer, and those that do not.
async fn ask<F: Future<Output = bool>>(peers: Vec<Peer>, answers: &impl Fn(Peer) -> F) -> [Vec<Peer>; 2] {
    let mut found = [Vec::new(), Vec::new()];
    for some in peers.chunks(AT_ONCE) {
        let asked: Vec<F> = some.iter().cloned().map(answers).collect();
        let results = join_all(asked).await;
        for (peer, has_answered) in some.iter().zip(results) {
            found[usize::from(!has_answered)].push(peer.clone());
        }
    }
    found
}

/// Closes an open tunnel. If that loses nodes, opens it again and returns their names.
async fn trial<F: Future<Output = bool>>(
    peers: Vec<Peer>,
    answers: impl Fn(Peer) -> F,
    accept: impl Fn(TunnelSenders) -> Result<()>,
) -> Result<Vec<String>> {
    let [mut lost, _] = ask(peers, &answers).await;
    accept(TunnelSenders::Nodes)?;
    // One packet may be lost for other reasons.
    for _ in 0..2 {
        [_, lost] = ask(lost, &answers).await;
    }
    if !lost.is_empty() {
        accept(TunnelSenders::Any)?;
    }
    Ok(lost.into_iter().map(|peer| peer.name).collect())
}

/// Repeats the trial until the tunnel is closed, and reports why it is not.
pub(super) async fn close(
    mut peers: watch::Receiver<Peers>,
    dataplane: DataplaneHandle,
    port: u16,
    status: AgentStatus,
) {
    while !matches!(dataplane.0.is_tunnel_open(), Ok(false)) {
        let Ok(others) = peers.wait_for(|peers| peers.own.is_some()).await.map(|peers| peers.others.clone())
        else {
            return;
        };
        let answers = |peer: Peer| reach::kernel_answers((reach::address(&peer.pods), peer.port), false);
        let why = match trial(others, answers, |senders| dataplane.0.restrict_tunnel(port, senders)).await {
            Ok(lost) if lost.is_empty() => break,
            Ok(lost) => format!(
                "the packets of {} come from addresses that no Node object lists, and will be dropped after a reboot; upgrade these \
                 nodes, and give those behind NAT their node-external-ip, or set tunnel-senders: any",
                lost.join(", ")
            ),
            Err(error) => error.to_string(),
        };
        let problem = format!("the tunnel still accepts packets from any machine: {why}");
        tracing::warn!("{problem}");
        status.set_problems(Subject::Tunnel, vec![problem]);
        tokio::time::sleep(PERIOD).await;
    }
    status.set_problems(Subject::Tunnel, Vec::new());
}

#[cfg(test)]
mod tests {
    use super::super::plan::Path;
    use super::*;
    use TunnelSenders::{Any, Nodes};
    use std::cell::Cell;

    #[test]
    fn a_new_tunnel_accepts_only_nodes_and_the_setting_applies_at_once() {
        assert_eq!([false, true].map(|is_open| at_start(None, is_open)), [Nodes, Any]);
        assert_eq!([at_start(Some(Nodes), true), at_start(Some(Any), false)], [Nodes, Any]);
    }

    #[tokio::test]
    async fn an_open_tunnel_is_closed_unless_that_loses_a_node() {
        let peer = |name: &&str| Peer {
            name: (*name).into(),
            node: [192, 0, 2, 2].into(),
            pods: "10.244.2.0/24".parse().unwrap(),
            port: 10250,
            path: Path::Vxlan,
        };
        for (names, lost, end) in [
            (&["known", "down", "lossy"][..], &[][..], Nodes),
            (&["known", "nat", "down"][..], &["nat"][..], Any),
        ] {
            let (senders, has_lost) = (Cell::new(Any), Cell::new(false));
            let answers = |peer: Peer| {
                std::future::ready(match &*peer.name {
                    "nat" => senders.get() == Any,
                    "lossy" => senders.get() == Any || has_lost.replace(true),
                    name => name == "known",
                })
            };
            let accept = |new| {
                senders.set(new);
                Ok(())
            };
            assert_eq!(trial(names.iter().map(peer).collect(), answers, accept).await.unwrap(), lost);
            assert_eq!(senders.get(), end);
        }
    }
}

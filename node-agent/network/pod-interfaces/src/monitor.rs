//! Notifications about changed network settings, and backoff for restoring settings that another program
//! keeps removing.

use nix::libc::ENOBUFS;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkBuffer, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use skep_base::Backoff;
use std::io;
use std::time::{Duration, Instant};

/// Delay before a subscription that failed or ended is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// Subscription to netlink notifications of this thread's network namespace.
pub struct Monitor {
    /// A bit for each multicast group.
    groups: u32,
    /// The socket, or the time of the next attempt to subscribe.
    subscription: Result<TokioSocket, tokio::time::Instant>,
}

impl Monitor {
    /// Subscribes to multicast groups, of which only the first 31 are supported. If that fails,
    /// [`Monitor::changed`] retries. No change is reported until then, so callers also poll.
    pub fn open(groups: &[MulticastGroup]) -> Self {
        let groups = groups.iter().fold(0, |all, group| all | 1 << (*group as u32 - 1));
        let subscription = subscribe(groups).map_err(|error| {
            tracing::warn!(%error, "cannot subscribe to network changes; retrying");
            next_attempt()
        });
        Self { groups, subscription }
    }

    /// Waits for a change that `matters`, and then for `pause`, since changes usually come in groups. Messages
    /// of unknown type are `None`. Returns the name of the program that made the change, if known.
    ///
    /// Also returns if a change may have been missed.
    pub async fn changed(
        &mut self,
        pause: Duration,
        matters: impl Fn(Option<&RouteNetlinkMessage>) -> bool,
    ) -> Option<String> {
        let Ok(socket) = &self.subscription else {
            self.subscribe_again().await;
            return None;
        };
        let changed_by = loop {
            match socket.recv_from_full().await {
                Ok((datagram, _)) => {
                    if let Some(port) = find(&datagram, &matters) {
                        break program(port);
                    }
                }
                // Notifications were lost; one of them may have mattered.
                Err(e) if e.raw_os_error() == Some(ENOBUFS) => break None,
                Err(error) => {
                    tracing::warn!(%error, "subscription to network changes ended; retrying");
                    self.subscription = Err(next_attempt());
                    return None;
                }
            }
        };
        let rest = async { while socket.recv_from_full().await.is_ok() {} };
        if tokio::time::timeout(pause, rest).await.is_ok() {
            tokio::time::sleep(pause).await;
        }
        changed_by
    }

    async fn subscribe_again(&mut self) {
        while let Err(at) = self.subscription {
            tokio::time::sleep_until(at).await;
            self.subscription = subscribe(self.groups).map_err(|_| next_attempt());
        }
        tracing::info!("subscribed to network changes");
    }
}

fn subscribe(groups: u32) -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
    socket.socket_mut().bind(&SocketAddr::new(0, groups))?;
    Ok(socket)
}

fn next_attempt() -> tokio::time::Instant {
    tokio::time::Instant::now() + RETRY
}

/// Netlink port of the sender of the first matching message.
fn find(datagram: &[u8], matters: impl Fn(Option<&RouteNetlinkMessage>) -> bool) -> Option<u32> {
    let mut rest = datagram;
    while let Ok(message) = NetlinkBuffer::new_checked(rest) {
        let length = message.length() as usize;
        let parsed = rest.get(..length).and_then(|one| NetlinkMessage::deserialize(one).ok());
        let inner = match parsed.as_ref().map(|message| &message.payload) {
            Some(NetlinkPayload::InnerMessage(inner)) => Some(inner),
            _ => None,
        };
        if matters(inner) {
            return Some(message.port_number());
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    None
}

/// Name of the process with a netlink port: the first socket of a process uses its pid.
fn program(port: u32) -> Option<String> {
    let name = std::fs::read_to_string(format!("/proc/{port}/comm")).ok()?;
    Some(name.trim().to_owned())
}

/// Backoff for restoring settings: immediately at first, with a growing delay while another program keeps
/// removing them.
#[derive(Debug, Default)]
pub struct RepairBackoff(Option<(Instant, Duration)>);

impl RepairBackoff {
    const SHORTEST: Duration = Duration::from_millis(20);
    const LONGEST: Duration = Duration::from_secs(30);
    /// The delay is reset after this time without a repair.
    const QUIET: Duration = Duration::from_secs(90);

    /// Delay between a change and the repair.
    pub fn pause(&self, now: Instant) -> Duration {
        match self.0 {
            Some((last, pause)) if now.saturating_duration_since(last) < Self::QUIET => pause,
            _ => Self::SHORTEST,
        }
    }

    /// Records a repair.
    pub fn repaired(&mut self, now: Instant) {
        self.0 = Some((now, Backoff::new(Self::SHORTEST, Self::LONGEST).after(Some(self.pause(now)))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_delay_grows() {
        let (mut backoff, mut now) = (RepairBackoff::default(), Instant::now());
        let mut pauses = Vec::new();
        for _ in 0..14 {
            let pause = backoff.pause(now);
            pauses.push(pause.as_millis());
            now += pause;
            backoff.repaired(now);
        }
        assert_eq!(pauses[..4], [20, 40, 80, 160]);
        assert_eq!(pauses[12..], [30_000, 30_000]);
        assert_eq!(backoff.pause(now + RepairBackoff::QUIET), RepairBackoff::SHORTEST);
    }
}

//! Sockets that systemd keeps while the server restarts, so that no other user can take their ports (`man 3 sd_notify`, `FDSTORE`).

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Once;
use tokio::net::{TcpListener, UdpSocket};

/// The first descriptor that systemd passes.
const FIRST: RawFd = 3;

/// The sockets of the previous process, by their names.
pub(crate) struct Kept(BTreeMap<String, OwnedFd>);

impl Kept {
    /// Takes those with these addresses. The others are closed, because they could be in the way.
    pub(crate) fn take(addresses: &[SocketAddr]) -> Self {
        let mut all = inherited();
        all.retain(|known, _| {
            let is_needed = addresses.iter().any(|at| [name("udp", *at), name("tcp", *at)].contains(known));
            if !is_needed {
                notify(&format!("FDSTOREREMOVE=1\nFDNAME={known}"), &[]);
            }
            is_needed
        });
        Kept(all)
    }

    pub(crate) async fn udp(&mut self, at: SocketAddr) -> io::Result<UdpSocket> {
        match self.0.remove(&name("udp", at)).map(std::net::UdpSocket::from) {
            Some(kept) => kept.set_nonblocking(true).and_then(|()| UdpSocket::from_std(kept)),
            None => UdpSocket::bind(at).await.inspect(|new| keep(&name("udp", at), new.as_raw_fd())),
        }
    }

    pub(crate) async fn tcp(&mut self, at: SocketAddr) -> io::Result<TcpListener> {
        match self.0.remove(&name("tcp", at)).map(std::net::TcpListener::from) {
            Some(kept) => kept.set_nonblocking(true).and_then(|()| TcpListener::from_std(kept)),
            None => TcpListener::bind(at).await.inspect(|new| keep(&name("tcp", at), new.as_raw_fd())),
        }
    }
}

/// Colons separate the names.
fn name(protocol: &str, at: SocketAddr) -> String {
    format!("{protocol}-{at}").replace(':', "_")
}

/// The descriptors that systemd has passed to this process. Only the first call returns them.
#[allow(unsafe_code)]
fn inherited() -> BTreeMap<String, OwnedFd> {
    static TAKEN: Once = Once::new();
    let variable = |name| std::env::var(name).unwrap_or_default();
    let mut all = BTreeMap::new();
    TAKEN.call_once(|| {
        let is_meant = variable("LISTEN_PID") == std::process::id().to_string();
        let count = variable("LISTEN_FDS").parse().ok().filter(|_| is_meant).unwrap_or(0);
        for (fd, name) in (FIRST..).zip(variable("LISTEN_FDNAMES").split(':')).take(count) {
            // SAFETY: systemd has opened these descriptors for this process, and only this line takes them, once.
            all.insert(name.to_owned(), unsafe { OwnedFd::from_raw_fd(fd) });
        }
    });
    all
}

fn keep(name: &str, socket: RawFd) {
    notify(&format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}"), &[socket]);
}

/// Sends a message to systemd, if that has started the server. The server also works if it fails.
fn notify(message: &str, sockets: &[RawFd]) {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else { return };
    let send = || -> io::Result<usize> {
        let to = match path.strip_prefix('@') {
            Some(name) => UnixAddr::new_abstract(name.as_bytes())?,
            None => UnixAddr::new(path.as_str())?,
        };
        let (from, text) = (UnixDatagram::unbound()?, [IoSlice::new(message.as_bytes())]);
        let rights = Vec::from_iter((!sockets.is_empty()).then_some(ControlMessage::ScmRights(sockets)));
        Ok(sendmsg(from.as_raw_fd(), &text, &rights, MsgFlags::MSG_DONTWAIT, Some(&to))?)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, "cannot reach systemd; other users may take the ports during the next restart");
    }
}

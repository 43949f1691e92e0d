//! The upstream servers and their order.

use crate::access::own_addresses;
use crate::core::resolv;
use nix::net::if_::if_nametoindex;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

/// Interval between checks of the file.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long queries begin with another server when the first one did not respond.
const FIRST_SERVER_RETRY: Duration = Duration::from_secs(10);

/// The address of systemd-resolved.
pub const RESOLVED: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 53)), 53);
/// The file with the servers that it asks.
pub const BEHIND_RESOLVED: &str = "/run/systemd/resolve/resolv.conf";

/// Source of the upstream servers.
#[derive(Clone, Debug)]
pub enum UpstreamSource {
    /// Command line.
    List(Vec<SocketAddr>),
    /// A `resolv.conf`.
    File(PathBuf),
}

struct Known {
    checked: Option<Instant>,
    modified: Option<SystemTime>,
    servers: Vec<SocketAddr>,
    /// Index of the server that is asked first.
    preferred: usize,
    /// When the first server in the list was last tried, or another one was preferred.
    first_tried: Option<Instant>,
}

/// Upstream servers.
pub struct Upstreams {
    source: UpstreamSource,
    listening: Vec<SocketAddr>,
    known: Mutex<Known>,
}

impl Upstreams {
    /// The configured servers, without this one.
    pub fn new(source: UpstreamSource, listening: Vec<SocketAddr>) -> Self {
        let known =
            Known { checked: None, modified: None, servers: Vec::new(), preferred: 0, first_tried: None };
        Upstreams { source, listening, known: Mutex::new(known) }
    }

    /// The servers with their indexes, in the order in which a query asks them. The first one in the list comes first
    /// if it responds: others may not know all names that it knows.
    pub fn in_order(&self) -> Vec<(usize, SocketAddr)> {
        let mut known = self.known.lock();
        if known.checked.is_none_or(|checked| checked.elapsed() > CHECK_INTERVAL) {
            self.refresh(&mut known);
        }
        let mut servers: Vec<_> = known.servers.iter().copied().enumerate().collect();
        if servers.is_empty() {
            return servers;
        }
        let preferred = known.preferred % servers.len();
        servers.rotate_left(preferred);
        let is_due = known.first_tried.is_none_or(|tried| tried.elapsed() >= FIRST_SERVER_RETRY);
        if preferred != 0 && is_due {
            // Only this query waits for it.
            known.first_tried = Some(Instant::now());
            let first = servers.len() - preferred;
            servers[..=first].rotate_right(1);
        }
        servers
    }

    /// Lets queries begin with a server that has responded.
    pub fn prefer(&self, index: usize) {
        let mut known = self.known.lock();
        known.preferred = index;
        known.first_tried = Some(Instant::now());
    }

    fn refresh(&self, known: &mut Known) {
        let first = known.checked.is_none();
        known.checked = Some(Instant::now());
        let source = match &self.source {
            UpstreamSource::List(servers) if first => servers.clone(),
            UpstreamSource::List(_) => return,
            UpstreamSource::File(path) => {
                let modified = std::fs::metadata(path).and_then(|meta| meta.modified()).ok();
                if modified == known.modified && !first {
                    return;
                }
                // Otherwise the last check has reported what is wrong with the file.
                let is_news = first || known.modified.is_some();
                known.modified = modified;
                let bytes = skep_base::text::read_bytes(path).unwrap_or_else(|error| {
                    if is_news {
                        tracing::warn!(file = %path.display(), %error, "cannot read upstream servers");
                    }
                    Vec::new()
                });
                // Comments may be in any encoding.
                let text = String::from_utf8_lossy(&bytes);
                let servers = resolv::servers(&text, |interface| if_nametoindex(interface).ok());
                if servers.is_empty() {
                    // It may be about to be rewritten or to become readable, so it is read again at the next check.
                    known.modified = None;
                    if is_news && !known.servers.is_empty() {
                        tracing::warn!(file = %path.display(), "no upstream server is configured now; keeping the previous servers");
                    }
                    if !first {
                        return;
                    }
                }
                servers
            }
        };
        let own: Vec<IpAddr> = own_addresses().into_iter().collect();
        let (others, selves): (Vec<_>, Vec<_>) =
            source.into_iter().partition(|server| !resolv::is_self(*server, &self.listening, &own));
        for server in selves {
            tracing::warn!(%server, "ignoring upstream server: it is this server itself");
        }
        if others.is_empty() {
            tracing::warn!(
                "no upstream server; names that need one cannot be resolved (--upstream, --stub-domains)"
            );
        } else {
            tracing::info!(?others, "using upstream servers");
        }
        known.preferred = 0;
        known.servers = others;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(upstreams: &Upstreams) -> Vec<usize> {
        upstreams.in_order().into_iter().map(|(index, _)| index).collect()
    }

    #[test]
    fn the_first_server_is_preferred_again_when_it_responds() {
        let servers = [1, 2, 3].map(|last| SocketAddr::from(([192, 0, 2, last], 53)));
        let upstreams = Upstreams::new(UpstreamSource::List(servers.into()), Vec::new());
        assert_eq!(order(&upstreams), [0, 1, 2]);
        upstreams.prefer(1);
        assert_eq!(order(&upstreams), [1, 2, 0]);
        upstreams.known.lock().first_tried = None;
        assert_eq!(order(&upstreams), [0, 1, 2]);
        assert_eq!(order(&upstreams), [1, 2, 0], "only one query tries it");
        upstreams.prefer(2);
        upstreams.known.lock().first_tried = None;
        assert_eq!(order(&upstreams), [0, 2, 1], "the one that responded last is the next");
        upstreams.prefer(0);
        assert_eq!(order(&upstreams), [0, 1, 2]);
    }

    #[test]
    fn servers_stay_while_the_file_has_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("resolv.conf");
        std::fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        let upstreams = Upstreams::new(UpstreamSource::File(file.clone()), Vec::new());
        let check = || {
            upstreams.refresh(&mut upstreams.known.lock());
            upstreams.in_order().iter().map(|(_, server)| server.ip().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(check(), ["192.0.2.1"]);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(check(), ["192.0.2.1"]);
        std::fs::write(&file, "search example\n").unwrap();
        assert_eq!(check(), ["192.0.2.1"]);
        std::fs::write(&file, "search example\nnameserver 192.0.2.2\n").unwrap();
        assert_eq!(check(), ["192.0.2.2"], "also if the time of the last change is the same");
    }

    #[test]
    fn a_file_that_had_no_servers_at_first_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("resolv.conf");
        std::fs::write(&file, "# about to be written\n").unwrap();
        let changed = std::fs::metadata(&file).unwrap().modified().unwrap();
        let upstreams = Upstreams::new(UpstreamSource::File(file.clone()), Vec::new());
        assert!(upstreams.in_order().is_empty());
        std::fs::write(&file, b"# Z\xfcrich\nnameserver 192.0.2.1\n").unwrap();
        std::fs::File::options().write(true).open(&file).unwrap().set_modified(changed).unwrap();
        upstreams.refresh(&mut upstreams.known.lock());
        assert_eq!(upstreams.in_order(), [(0, SocketAddr::from(([192, 0, 2, 1], 53)))]);
    }
}

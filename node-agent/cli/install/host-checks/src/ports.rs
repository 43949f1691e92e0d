//! Checks whether other programs use the ports of the node's programs.

use crate::{Part, Problems};
use skep_configuration::{Paths, Settings};
use skep_local_node::entries;
use skep_local_node::servers::peer_address;
use std::path::PathBuf;

/// The agent's VXLAN and WireGuard interfaces.
const TUNNELS: [&str; 2] = ["/sys/class/net/skep-vxlan", "/sys/class/net/skep-wg"];

/// A TCP port: whether only the server needs it, the setting that changes it, and its program.
type Port = (bool, &'static str, &'static str);

const PORTS: &[Port] = &[
    (true, "secure-port", "the server"),
    (false, "port", "the agent"),
    (false, "healthz-port", "the agent"),
    (false, "proxy-healthz-port", "the agent"),
    (false, "http-port", "the DNS server"),
];

/// The listening sockets of a protocol.
struct Listeners {
    protocol: &'static str,
    /// Port and inode of each.
    sockets: Vec<(u16, u64)>,
}

impl Listeners {
    /// Reads two tables of `/proc/net`. `state` is the number of the listening state.
    fn read(paths: &Paths, protocol: &'static str, tables: [&str; 2], state: &str) -> Self {
        let read = |name| std::fs::read_to_string(paths.at(&format!("/proc/net/{name}"))).unwrap_or_default();
        let sockets = tables.iter().flat_map(|name| sockets(&read(name), state)).collect();
        Listeners { protocol, sockets }
    }

    fn tcp(paths: &Paths) -> Self {
        Self::read(paths, "TCP", ["tcp", "tcp6"], "0A")
    }

    fn udp(paths: &Paths) -> Self {
        Self::read(paths, "UDP", ["udp", "udp6"], "07")
    }

    /// Reports a program other than Skep's that uses a port.
    fn check(&self, paths: &Paths, port: u16, user: &str, remedy: &str, problems: &mut Problems) {
        if let Some(conflict) = self.conflict(paths, port, user, remedy) {
            problems.error(conflict);
        }
    }

    fn conflict(&self, paths: &Paths, port: u16, user: &str, remedy: &str) -> Option<String> {
        let (_, inode) = self.sockets.iter().find(|(used, _)| *used == port)?;
        // systemd has the sockets of the DNS server, too.
        let processes = processes(paths, *inode);
        if processes.iter().any(|(name, _)| name.starts_with("skep")) {
            return None;
        }
        let process = processes
            .first()
            .map_or("another program".to_owned(), |(name, pid)| format!("{name} (process {pid})"));
        Some(format!("{process} uses the {} port {port}, which {user} needs: {remedy}", self.protocol))
    }
}

/// Checks all ports except that of the cluster's DNS.
pub(super) fn check(paths: &Paths, settings: &Settings, part: Part, problems: &mut Problems) {
    let (tcp, tunnel) = (Listeners::tcp(paths), settings.port("tunnel-port"));
    let is_used = Listeners::udp(paths).sockets.iter().any(|(used, _)| *used == tunnel);
    if is_used && !settings.has_external_network() && !TUNNELS.iter().any(|own| paths.at(own).exists()) {
        problems.warning(format!(
            "another program, such as Docker Swarm or another pod network, uses the UDP port {tunnel} of the tunnel to nodes on other \
             networks: if there are such nodes, or with pod-encryption, choose another port with tunnel-port on all nodes"
        ));
    }
    let has_proxy = settings.text_or_default(skep_settings::pod_network::PROXY) == "on";
    let is_needed =
        |port: &&Port| (part.has_server() || !port.0) && (has_proxy || port.1 != "proxy-healthz-port");
    for &(_, setting, user) in PORTS.iter().filter(is_needed) {
        let remedy = format!("stop it, or choose another port with {setting}");
        tcp.check(paths, settings.port(setting), user, &remedy, problems);
    }
    if let Some(port) = peer_address::port(settings) {
        let remedy = "stop it, or choose another port with peer-address";
        match part {
            Part::Server => tcp.check(paths, port, "the server", remedy, problems),
            // Until there is a second server, the first one goes without.
            Part::FirstServer => {
                let conflict = tcp.conflict(paths, port, "a second server", remedy);
                conflict.into_iter().for_each(|text| problems.warning(text));
            }
            Part::Node => {}
        }
    }
}

/// Checks the port of the cluster's DNS, which is the same on all nodes.
pub(super) fn check_dns(paths: &Paths, port: u16, problems: &mut Problems) {
    let remedy = "stop it, or choose another port with cluster-dns-port when you create the cluster";
    for listeners in [Listeners::tcp(paths), Listeners::udp(paths)] {
        listeners.check(paths, port, "the DNS server", remedy, problems);
    }
}

/// Local port and inode of the sockets in a state, of a table such as `/proc/net/tcp`.
fn sockets(text: &str, state: &str) -> Vec<(u16, u64)> {
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let port = u16::from_str_radix(fields.get(1)?.rsplit_once(':')?.1, 16).ok()?;
        (*fields.get(3)? == state).then_some((port, fields.get(9)?.parse().ok()?))
    };
    text.lines().skip(1).filter_map(socket).collect()
}

/// Name and pid of each process that has a socket open.
fn processes(paths: &Paths, inode: u64) -> Vec<(String, String)> {
    let socket = format!("socket:[{inode}]");
    let is_open = |file: PathBuf| std::fs::read_link(file).is_ok_and(|to| to.as_os_str() == socket.as_str());
    // Other entries, such as `self`, are not processes.
    let pids =
        entries::names(&paths.at("/proc")).filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()));
    let named = |pid: String| {
        let name = std::fs::read_to_string(paths.at(&format!("/proc/{pid}/comm"))).ok()?;
        Some((name.trim().to_owned(), pid))
    };
    let holders = pids.filter(|pid| entries::paths(&paths.at(&format!("/proc/{pid}/fd"))).any(is_open));
    holders.filter_map(named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_connections_are_not_listeners() {
        let text = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            \x20  0: 0100007F:192B 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4242 1 0 100 0 0 10 0\n\
            \x20  1: 0100007F:280A 0100007F:C350 01 00000000:00000000 00:00000000 00000000     0        0 4243 1 0 20 4 30 10 -1\n";
        assert_eq!(sockets(text, "0A"), [(6443, 4242)]);
    }

    #[test]
    fn a_socket_that_systemd_shares_with_skep_is_no_conflict() {
        let root = tempfile::tempdir().unwrap();
        let (paths, listeners) =
            (Paths::below(root.path()), Listeners { protocol: "UDP", sockets: vec![(53, 7)] });
        for (pid, name, is_conflict) in [(1, "systemd", true), (2, "skep-dns", false), (3, "systemd", false)]
        {
            std::fs::create_dir_all(paths.at(&format!("/proc/{pid}/fd"))).unwrap();
            std::fs::write(paths.at(&format!("/proc/{pid}/comm")), name).unwrap();
            std::os::unix::fs::symlink("socket:[7]", paths.at(&format!("/proc/{pid}/fd/3"))).unwrap();
            assert_eq!(listeners.conflict(&paths, 53, "", "").is_some(), is_conflict, "{pid}");
        }
    }

    #[test]
    fn the_process_that_uses_a_port_is_named() {
        // The name of the test's own process begins with "skep", as those of Skep's programs.
        std::fs::write("/proc/self/comm", "nginx").unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut settings = Settings::default();
        settings.set("secure-port", [port.to_string()]).unwrap();
        let mut problems = Problems::default();
        check(&Paths::below(std::path::Path::new("/")), &settings, Part::FirstServer, &mut problems);
        let expected = format!(
            "nginx (process {}) uses the TCP port {port}, which the server needs",
            std::process::id()
        );
        assert!(problems.0.iter().any(|problem| problem.message.contains(&expected)), "{:?}", problems.0);
    }
}

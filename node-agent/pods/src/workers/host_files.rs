//! The machine's resolver configuration and hosts file, from which those of pods are derived. Read again for
//! each pod, since they change with the network.

use skep_pods_lifecycle::pod::dns::Resolver;
use skep_pods_lifecycle::pod::sandbox::{HostFiles, Node};
use std::path::{Path, PathBuf};

/// Paths of the files.
#[derive(Debug, Clone)]
pub struct Paths {
    /// `--resolv-conf`; otherwise detected.
    pub resolver: Option<PathBuf>,
    /// The machine's `/etc`.
    etc: PathBuf,
    /// The machine's `/run`.
    run: PathBuf,
}

impl Paths {
    /// Paths on this machine, with `--resolv-conf`.
    pub fn new(resolver: Option<PathBuf>) -> Self {
        Self { resolver, etc: "/etc".into(), run: "/run".into() }
    }

    /// Reads the files into the node's configuration. Missing files count as empty.
    pub fn read(&self, node: &Node) {
        let text = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let hosts = text(&self.etc.join("hosts"));
        let resolver = match &self.resolver {
            Some(path) => Resolver::parse(&text(path)),
            None => {
                let own = Resolver::parse(&text(&self.etc.join("resolv.conf")));
                // systemd-resolved writes its upstream servers to this file.
                let upstream = std::fs::read_to_string(self.run.join("systemd/resolve/resolv.conf"));
                upstream.ok().filter(|_| own.is_stub()).map_or(own, |text| Resolver::parse(&text))
            }
        };
        *node.host.write() = HostFiles { resolver, hosts };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_behind_the_stub_are_used_and_updated() {
        let dir = tempfile::tempdir().unwrap();
        let (etc, run) = (dir.path().join("etc"), dir.path().join("run"));
        let real = run.join("systemd/resolve/resolv.conf");
        std::fs::create_dir_all(real.parent().unwrap()).unwrap();
        std::fs::create_dir(&etc).unwrap();
        let node = Node::default();
        let servers = |paths: &Paths| {
            paths.read(&node);
            node.host.read().resolver.servers.clone()
        };
        let paths = Paths { resolver: None, etc: etc.clone(), run };
        assert_eq!(servers(&paths), [""; 0]);
        std::fs::write(etc.join("resolv.conf"), "nameserver 127.0.0.53\noptions edns0\n").unwrap();
        assert_eq!(servers(&paths), ["127.0.0.53"], "systemd-resolved has no servers yet");
        std::fs::write(&real, "nameserver 192.0.2.1\n").unwrap();
        assert_eq!(servers(&paths), ["192.0.2.1"]);
        std::fs::write(etc.join("resolv.conf"), "nameserver 127.0.0.53\nnameserver 192.0.2.2\n").unwrap();
        assert_eq!(servers(&paths), ["127.0.0.53", "192.0.2.2"]);
        let given = Paths { resolver: Some(real), ..paths };
        assert_eq!(servers(&given), ["192.0.2.1"]);
    }
}

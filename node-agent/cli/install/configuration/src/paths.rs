//! Paths of files, on an installed machine and for each node.

use std::path::{Path, PathBuf};

/// The paths of an installed machine, below a root that is `/` except in tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    root: PathBuf,
}

impl Paths {
    /// All paths below `root`.
    #[must_use]
    pub fn below(root: &Path) -> Self {
        Paths { root: root.to_owned() }
    }

    /// An absolute path of the machine, below the root.
    #[must_use]
    pub fn at(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Whether the root is `/`.
    #[must_use]
    pub fn is_machine(&self) -> bool {
        self.root == Path::new("/")
    }

    /// Whether this is a container of the node image.
    #[must_use]
    pub fn is_container(&self) -> bool {
        self.image_defaults().exists()
    }

    /// The file with the defaults that differ in the node image. It exists only in that image.
    #[must_use]
    pub fn image_defaults(&self) -> PathBuf {
        self.at("/usr/lib/skep/node-image.yaml")
    }

    /// Further defaults of a container that runs in place of k3s. Each start writes them again.
    #[must_use]
    pub fn k3s_defaults(&self) -> PathBuf {
        self.at("/run/skep/k3s-defaults.yaml")
    }

    /// The flags of such a container. Each start writes them again, so that a removed flag has no effect.
    #[must_use]
    pub fn k3s_flags(&self) -> PathBuf {
        self.at("/etc/skep/config.yaml.d/60-k3s.yaml")
    }

    /// A file that exists while a container runs a server without a node.
    #[must_use]
    pub fn without_node(&self) -> PathBuf {
        self.at("/run/skep/without-node")
    }

    /// The folder whose image archives k3s imports.
    #[must_use]
    pub fn k3s_images(&self) -> PathBuf {
        self.at("/var/lib/rancher/k3s/agent/images")
    }

    /// The user's settings; there may be more in `config.yaml.d`.
    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.at("/etc/skep/config.yaml")
    }

    /// Settings that were flags of `skep init` or `skep join`.
    #[must_use]
    pub fn flags_config(&self) -> PathBuf {
        self.at("/etc/skep/config.yaml.d/50-flags.yaml")
    }

    /// The server's data directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.at("/var/lib/skep")
    }

    /// The default directory for local volumes.
    #[must_use]
    pub fn local_volumes(&self) -> PathBuf {
        self.at("/var/lib/skep/volumes")
    }

    /// The store of this machine's server.
    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.at("/var/lib/skep/store")
    }

    /// The programs from before an upgrade, in `bin` and `lib/skep`. The packages put them here, and the check of the upgrade removes them.
    #[must_use]
    pub fn former_programs(&self) -> PathBuf {
        self.at("/usr/lib/skep/former")
    }

    /// What a server needs to join a cluster. It removes the file as soon as it has the cluster's data.
    #[must_use]
    pub fn joining(&self) -> PathBuf {
        self.at("/var/lib/skep/join.json")
    }

    /// A file that exists during a reset. If a reset was interrupted, it shows the next one that the remaining files are Skep's. Unless
    /// it is empty, as that of an earlier version, this machine's server has left its cluster.
    #[must_use]
    pub fn reset_unfinished(&self) -> PathBuf {
        self.at("/var/lib/skep/reset-unfinished")
    }

    /// What `skep init --from` has restored. The file exists until that command has succeeded.
    #[must_use]
    pub fn restored(&self) -> PathBuf {
        self.at("/var/lib/skep/restored.json")
    }

    /// The record of this machine's role in its cluster.
    #[must_use]
    pub fn record(&self) -> PathBuf {
        self.at("/var/lib/skep/node.json")
    }

    /// The record of a container runtime that the machine runs. If it exists, the unit of Skep's own containerd does not start.
    #[must_use]
    pub fn machine_runtime(&self) -> PathBuf {
        self.at("/var/lib/skep/runtime.json")
    }

    /// The administrator's kubeconfig, which the server writes and renews.
    #[must_use]
    pub fn server_admin(&self) -> PathBuf {
        self.at("/var/lib/skep/admin.kubeconfig")
    }

    /// The link to the administrator's kubeconfig, for users.
    #[must_use]
    pub fn admin(&self) -> PathBuf {
        self.at("/etc/kubernetes/admin.conf")
    }

    /// containerd's configurations of registries.
    #[must_use]
    pub fn registries(&self) -> PathBuf {
        self.at("/etc/containerd/certs.d")
    }

    /// Mirrors, logins and CAs of registries, in the format of k3s. Tools that take the node image for k3s use its path.
    #[must_use]
    pub fn registries_yaml(&self) -> PathBuf {
        let [own, of_k3s] =
            ["/etc/skep/registries.yaml", "/etc/rancher/k3s/registries.yaml"].map(|path| self.at(path));
        if self.is_container() && !own.exists() { of_k3s } else { own }
    }

    /// Directory with the user's additions to containerd's configuration.
    #[must_use]
    pub fn containerd_additions(&self) -> PathBuf {
        self.at("/etc/skep/containerd.d")
    }

    /// containerd's configuration, written at each of its starts.
    #[must_use]
    pub fn containerd_config(&self) -> PathBuf {
        self.at("/run/skep/containerd.toml")
    }

    /// The paths of the machine's node.
    #[must_use]
    pub fn node(&self) -> NodeFiles {
        let images = ["/usr/lib/skep/images", "/var/lib/skep/images"].map(|dir| self.at(dir));
        NodeFiles {
            credentials: self.at("/var/lib/skep/node"),
            agent_data: self.at("/var/lib/kubelet"),
            dns_data: self.at("/var/lib/skep/dns"),
            pod_logs: Some(self.at("/var/log/pods")),
            container_logs: Some(self.at("/var/log/containers")),
            images: images
                .into_iter()
                .chain(self.k3s_defaults().exists().then(|| self.k3s_images()))
                .collect(),
            cni_conf: self.at("/etc/cni/net.d"),
            cni_bin: self.at("/opt/cni/bin"),
            cni_socket: self.at("/run/skep/cni.sock"),
            containerd_root: self.at("/var/lib/skep/containerd"),
            containerd_state: self.at("/run/skep/containerd"),
            containerd_socket: self.at("/run/skep/containerd.sock"),
            bpf_object: None,
            bpffs: self.at("/sys/fs/bpf"),
            cgroup_root: None,
            server_socket: Some(self.data().join(skep_settings::api_address::SOCKET)),
            systemd_cgroup: self.at("/run/systemd/system").is_dir()
                && self.at("/sys/fs/cgroup/cgroup.controllers").exists(),
        }
    }
}

/// The paths that the daemons of a node use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFiles {
    /// Directory of `kubeconfig`, `dns.kubeconfig`, `tls.crt`, `tls.key` and `ca.crt`.
    pub credentials: PathBuf,
    /// The agent's data directory.
    pub agent_data: PathBuf,
    /// The DNS server's data directory.
    pub dns_data: PathBuf,
    /// Directory for logs of pods; by default one in the agent's data directory.
    pub pod_logs: Option<PathBuf>,
    /// Directory for links to the logs of containers; none by default.
    pub container_logs: Option<PathBuf>,
    /// Directories of image archives that the node imports.
    pub images: Vec<PathBuf>,
    /// Directory of CNI configurations.
    pub cni_conf: PathBuf,
    /// Directory of CNI plugins.
    pub cni_bin: PathBuf,
    /// The agent's socket for `skep-cni`.
    pub cni_socket: PathBuf,
    /// containerd's directory for data that survives a reboot.
    pub containerd_root: PathBuf,
    /// containerd's directory for data that does not survive a reboot.
    pub containerd_state: PathBuf,
    /// The socket of containerd, or of a container runtime that the machine runs.
    pub containerd_socket: PathBuf,
    /// The eBPF object; the agent's own by default.
    pub bpf_object: Option<PathBuf>,
    /// Mount point of bpffs.
    pub bpffs: PathBuf,
    /// The node's part of the cgroup2 mount; the whole mount by default.
    pub cgroup_root: Option<PathBuf>,
    /// The socket on which the machine's server offers the API address; none on a machine without a server.
    pub server_socket: Option<PathBuf>,
    /// Whether systemd manages the cgroups of pods: it does where it is the init system and cgroup v2 is the only hierarchy.
    pub systemd_cgroup: bool,
}

//! A container runtime that the machine runs, instead of Skep's own containerd. `skep-agent runtime` makes the CRI calls.

use crate::{programs, record};
use anyhow::{Result, anyhow, bail};
use serde::{Deserialize, Serialize};
use skep_configuration::paths::NodeFiles;
use skep_configuration::{Paths, Settings, files};
use std::ffi::OsStr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The setting that selects it.
const KEY: &str = "container-runtime-endpoint";
/// Version of the file's format.
const FORMAT: u32 = 1;

/// The file `runtime.json`, from `skep init` or `skep join` until `skep reset`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct MachineRuntime {
    #[serde(default)]
    format: u32,
    /// Its CRI socket.
    #[serde(default)]
    pub socket: PathBuf,
    /// The name that it reports.
    pub name: String,
    /// Where it looks for CNI plugins, if it reports that.
    cni_bin_dir: Option<PathBuf>,
    /// Where it looks for CNI configurations, if it reports that.
    cni_conf_dir: Option<PathBuf>,
}

/// The socket of the runtime that the settings select; none for Skep's own containerd.
pub fn wanted(settings: &Settings) -> Option<PathBuf> {
    settings.text(KEY).map(PathBuf::from)
}

impl MachineRuntime {
    /// Asks the runtime at a socket.
    pub fn ask(paths: &Paths, socket: &Path) -> Result<Self> {
        let at = socket.display();
        UnixStream::connect(socket).map_err(|error| {
            anyhow!("cannot connect to {at} ({error}): start that container runtime, or correct {KEY}")
        })?;
        let answer = agent(paths, "describe", &[socket.as_os_str()]).map_err(|error| {
            anyhow!(
                "the container runtime at {at} does not serve Kubernetes ({error}): restart it; with Docker's containerd, first remove \
                 \"cri\" from disabled_plugins in /etc/containerd/config.toml"
            )
        })?;
        Ok(Self { format: FORMAT, socket: socket.to_owned(), ..serde_json::from_slice(&answer)? })
    }

    /// The runtime that has this node's pods; none for Skep's own containerd.
    pub fn recorded(paths: &Paths) -> Result<Option<Self>> {
        let remedy = "remove it, and run `skep init` or `skep join` again";
        record::read_versioned(&paths.machine_runtime(), FORMAT, remedy)
    }

    /// Stops and removes the pods of this node. Other containers of the runtime stay.
    pub fn remove_pods(&self, paths: &Paths) -> Result<()> {
        let removed =
            agent(paths, "remove-pods", &[self.socket.as_os_str(), paths.node().agent_data.as_os_str()]);
        let (name, file) = (&self.name, paths.machine_runtime());
        removed.map(drop).map_err(|error| {
            anyhow!(
                "the pods in {name} ({error}): start {name}, or delete {} if {name} is uninstalled",
                file.display()
            )
        })
    }
}

/// Records the runtime that the settings select, for a node that is about to start.
pub fn adopt(paths: &Paths, settings: &Settings) -> Result<()> {
    let has_runtime = paths.machine_runtime().exists() || paths.node().containerd_state.exists();
    if has_runtime {
        check_unchanged(paths, settings)?;
    }
    let Some(socket) = wanted(settings) else { return Ok(()) };
    let runtime = MachineRuntime::ask(paths, &socket)?;
    files::private_dir(&paths.data())?;
    files::replace(&paths.machine_runtime(), &serde_json::to_vec_pretty(&runtime)?, 0o600)
}

/// Fails if the settings select another runtime than the node has: its pods would go on running there, with their addresses and volumes.
pub fn check_unchanged(paths: &Paths, settings: &Settings) -> Result<()> {
    let (now, wanted) = (MachineRuntime::recorded(paths)?.map(|runtime| runtime.socket), wanted(settings));
    if now == wanted {
        return Ok(());
    }
    let text = |socket: Option<PathBuf>| socket.map_or("not set".to_owned(), |at| at.display().to_string());
    bail!(
        "{KEY} is {}, but was {} when this node started: change it back, or stop the pods with `skep reset --keep-data`, and run \
         `skep init` or `skep join` again",
        text(wanted),
        text(now)
    )
}

/// Whether the machine runs a container runtime, for this node or for others.
pub fn runs_any(paths: &Paths) -> bool {
    let usual = ["/run/containerd/containerd.sock", "/run/crio/crio.sock"];
    paths.machine_runtime().exists() || usual.iter().any(|socket| paths.at(socket).exists())
}

/// The paths of the machine's node, with those of its runtime.
pub fn node_files(paths: &Paths) -> NodeFiles {
    let own = paths.node();
    let Ok(Some(runtime)) = MachineRuntime::recorded(paths) else { return own };
    NodeFiles {
        containerd_socket: runtime.socket,
        cni_bin: runtime.cni_bin_dir.unwrap_or(own.cni_bin),
        cni_conf: runtime.cni_conf_dir.unwrap_or(own.cni_conf),
        // The agent asks the runtime.
        systemd_cgroup: false,
        ..own
    }
}

/// The progress message for the start of the server.
pub fn starting_server(paths: &Paths) -> &'static str {
    if paths.machine_runtime().exists() {
        "Starting the server"
    } else {
        "Starting containerd and the server"
    }
}

/// Runs a command of `skep-agent runtime`, and returns what it prints.
fn agent(paths: &Paths, command: &str, arguments: &[&OsStr]) -> Result<Vec<u8>> {
    let arguments = [&["runtime".as_ref(), command.as_ref()], arguments].concat();
    programs::run(paths, "skep-agent", &arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(socket: Option<&str>) -> Settings {
        let mut settings = Settings::default();
        socket.map(|socket| settings.set(KEY, [socket])).transpose().unwrap();
        settings
    }

    #[test]
    fn a_node_keeps_its_runtime() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let refusal = |socket| adopt(&paths, &with(socket)).unwrap_err().to_string();
        adopt(&paths, &with(None)).unwrap();
        assert!(refusal(Some("/no/crio.sock")).contains("start that container runtime"));
        std::fs::create_dir_all(paths.node().containerd_state).unwrap();
        assert!(refusal(Some("unix:///a.sock")).contains("is /a.sock, but was not set"));

        let record =
            r#"{"format": 1, "socket": "/a.sock", "name": "containerd", "cni-bin-dir": "/usr/lib/cni"}"#;
        files::replace(&paths.machine_runtime(), record.as_bytes(), 0o600).unwrap();
        check_unchanged(&paths, &with(Some("unix:///a.sock"))).unwrap();
        assert!(refusal(None).contains("is not set, but was /a.sock"));
        assert!(refusal(Some("/b.sock")).contains("skep reset --keep-data"));
        let files = node_files(&paths);
        assert_eq!((files.cni_bin, files.cni_conf), ("/usr/lib/cni".into(), paths.node().cni_conf));
        assert!(with(None).set(KEY, ["tcp://localhost:1"]).is_err());
    }
}

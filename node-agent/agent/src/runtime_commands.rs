//! `skep-agent runtime …`: what `skep check`, `init`, `join` and `reset` need of a container runtime that the machine runs.

use anyhow::{Context as _, anyhow, bail};
use clap::Parser;
use futures::future::join_all;
use serde_json::{Value, json};
use skep_pods_runtime::cri::Runtime;
use skep_views::{FromTree as _, Text, views};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// The first argument of these commands.
pub(crate) const NAME: &str = "runtime";
/// Grace period of containers in seconds.
const GRACE: i64 = 10;
/// Time limit for the first answer, for which a person waits.
const PATIENCE: Duration = Duration::from_secs(10);

/// Commands for the container runtime.
#[derive(Debug, Parser)]
pub(crate) enum Command {
    /// Print its name, its version and the CNI directories that it reports, as JSON
    Describe {
        /// Its socket
        endpoint: String,
    },
    /// Stop and remove the pods of an agent, and no others
    RemovePods {
        /// Its socket
        endpoint: String,
        /// The agent's data directory
        data_dir: PathBuf,
    },
}

impl Command {
    /// Prints its result.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Describe { endpoint } => {
                let rt = Runtime::new(&endpoint)?;
                let version = timeout(PATIENCE, rt.version()).await;
                let version = version.map_err(|_| anyhow!("no answer within {} s", PATIENCE.as_secs()))??;
                let configuration = rt.configuration().await?.unwrap_or_default();
                println!("{}", description(&version.runtime_name, &version.runtime_version, &configuration));
            }
            Self::RemovePods { endpoint, data_dir } => {
                let rt = Runtime::new(&endpoint)?;
                let all = rt.list().await.context("cannot list the pods")?;
                let own = all.iter().filter(|(uid, _)| data_dir.join("pods").join(uid).exists());
                let results = join_all(own.map(|(_, pod)| rt.remove_pod(pod, GRACE))).await;
                if let Some(error) = results.into_iter().find_map(Result::err) {
                    bail!(error);
                }
            }
        }
        Ok(())
    }
}

views! {
    /// The configuration that a runtime reports.
    struct Configuration {
        cni: CniDirectories = "cni",
    }

    struct CniDirectories {
        bin: Text = "binDir",
        bins: Box<[Text]> = "binDirs",
        conf: Text = "confDir",
    }
}

/// Of the runtimes, only containerd reports its CNI directories. From 2.1 on it may have several for plugins.
fn description(name: &str, version: &str, configuration: &Value) -> Value {
    let cni = Configuration::from_tree(configuration).cni;
    let dir = |dir: &Text| (!dir.is_empty()).then(|| dir.to_string());
    let bin = dir(&cni.bin).or_else(|| dir(cni.bins.first()?));
    json!({"name": name, "version": version, "cni-bin-dir": bin, "cni-conf-dir": dir(&cni.conf)})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_runtime_that_hangs_is_not_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("cri.sock");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let error = Command::Describe { endpoint: socket.display().to_string() }.run().await.unwrap_err();
        assert_eq!(error.to_string(), "no answer within 10 s");
    }

    #[test]
    fn directory_of_plugins_is_found_for_all_versions_of_containerd() {
        let bin = |cni: Value| description("containerd", "", &json!({"cni": cni}))["cni-bin-dir"].clone();
        assert_eq!(bin(json!({"binDir": "/usr/lib/cni"})), "/usr/lib/cni");
        assert_eq!(bin(json!({"binDir": "", "binDirs": ["/a", "/b"]})), "/a");
        assert_eq!(bin(Value::Null), Value::Null);
    }
}

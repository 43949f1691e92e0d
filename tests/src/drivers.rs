//! Drivers for tests: programs that register with an agent as with a kubelet, and log their calls in a file that the test reads.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;

use anyhow::{Result, bail};
use skep_pods_plugins::grpc::{self, HttpRequest, HttpResponse};
use skep_pods_plugins::messages::PluginInfo;
use tonic::Status;
use xtask::run::command;

use crate::TestCluster;

/// The file with the calls, in the directory of a driver.
const CALLS: &str = "calls";

/// The driver that runs in this process.
pub struct Driver {
    /// Its name.
    pub name: String,
    endpoint: String,
    /// Its directory.
    pub data: PathBuf,
}

impl Driver {
    /// Serves the driver that the command line describes: its name, the sockets by which it registers and where it serves, and its
    /// directory.
    ///
    /// # Errors
    /// When the command line is wrong, or a socket cannot be created.
    pub fn run<F>(
        respond: impl Fn(Arc<Driver>, HttpRequest) -> F + Clone + Send + Sync + 'static,
    ) -> Result<()>
    where
        F: Future<Output = HttpResponse> + Send + 'static,
    {
        let arguments: Vec<String> = std::env::args().skip(1).collect();
        let [name, registration, endpoint, data] = arguments.as_slice() else {
            bail!("the arguments are NAME REGISTRATION ENDPOINT DATA");
        };
        let driver = Arc::new(Driver { name: name.clone(), endpoint: endpoint.clone(), data: data.into() });
        fs::create_dir_all(&driver.data)?;
        let answer = move |request| respond(driver.clone(), request);
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let serving = grpc::listen(Path::new(endpoint))?;
            // Last, because the node calls at once.
            let registering = grpc::listen(Path::new(registration))?;
            tokio::join!(grpc::serve(serving, answer.clone()), grpc::serve(registering, answer));
            Ok(())
        })
    }

    /// What it tells the node when it registers.
    #[must_use]
    pub fn plugin(&self, kind: &str, version: &str) -> PluginInfo {
        PluginInfo {
            kind: kind.into(),
            name: self.name.clone(),
            endpoint: self.endpoint.clone(),
            supported_versions: vec![version.into()],
        }
    }

    /// Logs a call.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn log(&self, call: &str) -> Result<(), Status> {
        let file = File::options().create(true).append(true).open(self.data.join(CALLS));
        let written = file.and_then(|mut file| writeln!(file, "{call}"));
        written.map_err(|error| Status::internal(error.to_string()))
    }
}

/// A driver in a process of its own, which ends with the test.
pub struct DriverProcess {
    process: Child,
    /// Its directory.
    pub data: PathBuf,
}

impl DriverProcess {
    /// Starts `program` as a driver with this name for the agent of the first node.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(cluster: &TestCluster, program: &str, name: &str) -> Result<Self> {
        let data = cluster.config.dir.join(name);
        let mut driver = command(program);
        driver.arg(name).arg(socket(cluster, "plugins_registry", name)?);
        driver.arg(socket(cluster, "plugins", name)?).arg(&data);
        Ok(Self { process: driver.spawn()?, data })
    }

    /// The calls since the start, or since they were taken.
    #[must_use]
    pub fn calls(&self) -> Vec<String> {
        let text = fs::read_to_string(self.data.join(CALLS)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Returns the calls, and forgets them.
    pub fn take_calls(&self) -> Vec<String> {
        let calls = self.calls();
        let _ = fs::remove_file(self.data.join(CALLS));
        calls
    }
}

impl Drop for DriverProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The socket of a driver in a directory of the agent. Its path must be short.
///
/// # Errors
/// When the cluster has no node.
pub fn socket(cluster: &TestCluster, directory: &str, driver: &str) -> Result<PathBuf> {
    Ok(cluster.config.agent_data(cluster.node(1)?).join(directory).join(&driver[..2]))
}

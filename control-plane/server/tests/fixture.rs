//! Starts `skep-server` for a test, waits for it, and kills it.

use skep_client::{Config, HttpClient};
use skep_testing::wait;
use std::path::Path;
use std::process::{Child, Command};

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_skep-server");

pub(crate) fn program() -> Command {
    Command::new(PROGRAM)
}

/// The command of a server on the loopback interface. With the port 0, the server chooses one.
pub(crate) fn server(data_dir: &Path, port: &str) -> Command {
    let mut command = program();
    command.args(["--bind-address=127.0.0.1", "--secure-port", port, "--data-dir"]).arg(data_dir);
    command
}

/// Waits until a server has written its kubeconfig and is ready for the test. Returns the client of that kubeconfig.
pub(crate) async fn administrator(
    data_dir: &Path,
    is_ready: impl AsyncFn(&HttpClient) -> bool,
) -> HttpClient {
    wait::value("the server is ready", async || {
        let config = Config::from_file(&data_dir.join("admin.kubeconfig")).ok()?;
        let client = HttpClient::new(&config, "test").ok()?;
        is_ready(&client).await.then_some(client)
    })
    .await
}

/// A process that is killed on drop. Its output is printed if the test fails.
pub(crate) struct Process {
    pub(crate) child: Child,
    output: tempfile::NamedTempFile,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.output());
        }
    }
}

impl Process {
    pub(crate) fn start(command: &mut Command) -> Process {
        let output = tempfile::NamedTempFile::new().unwrap();
        let file = || output.as_file().try_clone().unwrap();
        let child = command.stdout(file()).stderr(file()).spawn().unwrap();
        Process { child, output }
    }

    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(self.output.path()).unwrap()
    }

    pub(crate) async fn says(&self, words: &str) {
        wait::until(&format!("the command says {words:?}"), async || self.output().contains(words)).await;
    }

    /// Waits for its end, and returns its output.
    pub(crate) async fn ends(mut self, succeeds: bool) -> String {
        wait::until("the command ends", async || self.child.try_wait().unwrap().is_some()).await;
        assert_eq!(self.child.wait().unwrap().success(), succeeds);
        self.output()
    }
}

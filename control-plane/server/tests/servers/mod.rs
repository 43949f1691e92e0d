//! Real servers on the loopback interface, without agents.

mod access;
mod import;
mod manifests;
mod mistakes;
mod rejoin;
mod rotation;
mod settings;
mod upgrade;

use crate::fixture::{self, PROGRAM, Process};
use serde_json::{Value, json};
use skep_client::{Client, Collection, Config, HttpClient, WriteOptions};
use skep_testing::wait::until;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SERVER_TOKEN: &str = "abcdef.0123456789abcdef";

struct Server {
    program: PathBuf,
    dir: PathBuf,
    /// For clients and for peers.
    ports: [u16; 2],
    process: Option<Process>,
    /// Further flags.
    flags: Vec<String>,
}

impl Server {
    fn new(dir: PathBuf) -> Server {
        Server {
            program: PROGRAM.into(),
            dir,
            ports: [(); 2].map(|()| skep_testing::port::reserve()),
            process: None,
            flags: Vec::new(),
        }
    }

    fn launch(&mut self) {
        let (port, peer) = (self.ports[0].to_string(), format!("127.0.0.1:{}", self.ports[1]));
        let mut arguments =
            vec!["--bind-address", "127.0.0.1", "--secure-port", &port, "--peer-address", &peer];
        // A busy machine must not cause elections.
        arguments.extend(["--election-timeout", "5s", "--scheduler=false"]);
        if !self.flags.iter().any(|flag| flag.starts_with("--controllers=")) {
            arguments.extend([
                "--controllers",
                "serviceaccount-token-controller,root-ca-certificate-publisher-controller",
            ]);
        }
        arguments.extend(self.flags.iter().map(String::as_str));
        self.process = Some(self.command(&arguments));
    }

    async fn start(&mut self) {
        self.launch();
        let settings = maps("kube-system").object("skep-config");
        fixture::administrator(&self.dir, async |client| client.get(&settings).await.is_ok()).await;
    }

    fn config(&self) -> Config {
        let config = Config::from_file(&self.dir.join("admin.kubeconfig")).unwrap();
        // A copy, which does not follow the file.
        Config::new(config.server, config.certificate_authority, config.credentials)
    }

    fn admin(&self) -> HttpClient {
        client(&self.config())
    }

    fn command(&self, arguments: &[&str]) -> Process {
        Process::start(Command::new(&self.program).args(arguments).arg("--data-dir").arg(&self.dir))
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join("pki").join(name)).unwrap()
    }

    /// Joins the cluster of another server.
    async fn join(&mut self, other: &Server) {
        let secret = json!({
            "metadata": {"name": "bootstrap-token-abcdef"}, "type": "bootstrap.kubernetes.io/token",
            "stringData": {
                "token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true",
                "auth-extra-groups": skep_client::node_keys::SERVER_TOKENS,
            },
        });
        let created = other.admin().create(&secrets("kube-system"), secret, &WriteOptions::default()).await;
        assert!(created.is_ok() || created.is_err_and(|status| status.is_already_exists()));
        let file = other.dir.with_extension("snapshot").display().to_string();
        other.command(&["snapshot", "save", &file]).ends(true).await;
        let hash = skep_apiserver::snapshots::check(Path::new(&file)).unwrap().ca_cert_hash;
        let url = other.config().server;
        self.command(&["join", &url, "--token", SERVER_TOKEN, "--ca-cert-hash", &hash]).ends(true).await;
        self.start().await;
    }
}

fn client(config: &Config) -> HttpClient {
    HttpClient::new(config, "test").unwrap()
}

fn maps(namespace: &str) -> Collection {
    Collection::core("configmaps").within(namespace)
}

fn secrets(namespace: &str) -> Collection {
    Collection::core("secrets").within(namespace)
}

async fn create(client: &HttpClient, collection: &Collection, body: Value) {
    client.create(collection, body, &WriteOptions::default()).await.unwrap();
}

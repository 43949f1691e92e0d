//! An ACME server for a cluster with the gateway, in the network namespace of the client outside the cluster.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::at_end::AtEnd;
use xtask::cluster::lan;
use xtask::run::{captured, command, text};
use xtask::{pebble, proc};

use crate::TestCluster;

/// The id and the key of an external account binding.
pub const BINDING: (&str, &str) = ("skep", "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY");

/// Pebble, and the DNS server that it asks. All names have the first address of the cluster's pool.
pub struct AcmeServer {
    namespace: PathBuf,
    /// The CA of the certificates that it issues, in PEM.
    pub root: String,
    _ends: Vec<AtEnd>,
}

impl AcmeServer {
    /// Starts a server whose certificates are valid for so many seconds. In [`TestCluster::shell`], curl then reaches `host` and trusts
    /// these certificates.
    ///
    /// # Errors
    /// When it cannot be downloaded or started.
    pub fn start(cluster: &TestCluster, seconds: u32, host: &str) -> Result<Self> {
        Self::launch(cluster, seconds, host, false)
    }

    /// The same behind a proxy with the limits and outages of Let's Encrypt. Accounts need the [`BINDING`].
    ///
    /// # Errors
    /// As [`AcmeServer::start`].
    pub fn start_limited(cluster: &TestCluster, seconds: u32, host: &str) -> Result<Self> {
        Self::launch(cluster, seconds, host, true)
    }

    /// What that proxy has counted.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn counts(&self, cluster: &TestCluster) -> Result<Value> {
        let own = cluster.config.lan.context("no network")?.external_client();
        let mut curl = self.curl(&format!("https://{own}:14000/counts"));
        Ok(serde_json::from_str(&text(
            curl.arg("--cacert").arg(cluster.config.dir.join(pebble::CERTIFICATE)),
        )?)?)
    }

    fn launch(cluster: &TestCluster, seconds: u32, host: &str, is_limited: bool) -> Result<Self> {
        let (config, programs) = (&cluster.config, pebble::programs(&cluster.layout)?);
        let lan = config.lan.context("the nodes are not in network namespaces")?;
        let (own, gateway) = (lan.external_client(), lan.pool().0);
        pebble::configure(&config.dir, own, seconds)?;
        let mut server =
            AcmeServer { namespace: lan::external_client(config)?, root: String::new(), _ends: Vec::new() };
        let mut names = server.command(programs.join("pebble-challtestsrv"));
        names.args([
            "-http01=",
            "-https01=",
            "-tlsalpn01=",
            "-defaultIPv6=",
            &format!("-defaultIPv4={gateway}"),
        ]);
        let mut issuer = server.command(programs.join("pebble"));
        issuer
            .args(["-config", pebble::CONFIGURATION, "-dnsserver", "127.0.0.1:8053"])
            .current_dir(&config.dir);
        issuer.envs([
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_WFE_NONCEREJECT", "0"),
            ("PEBBLE_AUTHZREUSE", "0"),
        ]);
        let mut programs = vec![("pebble-dns", names), ("pebble", issuer)];
        if is_limited {
            let file = config.dir.join(pebble::CONFIGURATION);
            let mut all: Value = serde_json::from_slice(&fs::read(&file)?)?;
            all["pebble"]["listenAddress"] = format!("{own}:14001").into();
            all["pebble"]["externalAccountBindingRequired"] = true.into();
            all["pebble"]["externalAccountMACKeys"][BINDING.0] = BINDING.1.into();
            fs::write(file, all.to_string())?;
            let mut proxy = server.command("python3");
            proxy
                .arg(cluster.layout.root.join("tests/fixtures/acme_limits.py"))
                .arg(own.to_string())
                .current_dir(&config.dir);
            programs.push(("acme-limits", proxy));
        }
        for (name, program) in programs {
            let process = proc::daemon(&program, &config.log(name))?;
            server._ends.push(AtEnd::new(move || process.kill_with_descendants())?);
        }
        let mut root = server.curl(&format!("https://{own}:15000/roots/0"));
        root.arg("--cacert").arg(config.dir.join(pebble::CERTIFICATE));
        cluster.wait("pebble", || text(&mut root).map(|root| server.root = root).is_ok())?;
        cluster.wait("its DNS server", || server.resolve(host, &gateway.to_string()).is_ok())?;
        cluster.wait("the proxy", || !is_limited || server.counts(cluster).is_ok())?;
        fs::write(config.dir.join("root.crt"), &server.root)?;
        let options =
            format!("silent\nshow-error\nnoproxy = *\ncacert = root.crt\nresolve = {host}:443:{gateway}\n");
        fs::write(config.dir.join(".curlrc"), options)?;
        Ok(server)
    }

    /// Gives a name another address.
    ///
    /// # Errors
    /// When the DNS server does not answer.
    pub fn resolve(&self, host: &str, address: &str) -> Result<()> {
        let record = serde_json::json!({"host": host, "addresses": [address]}).to_string();
        captured(self.curl("http://127.0.0.1:8055/add-a").args(["--data", &record])).map(drop)
    }

    fn command(&self, program: impl Into<PathBuf>) -> Command {
        let mut enter = command("nsenter");
        enter.arg(format!("--net={}", self.namespace.display())).arg(program.into());
        enter
    }

    fn curl(&self, url: &str) -> Command {
        let mut curl = self.command("curl");
        curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "5", url]);
        curl
    }
}

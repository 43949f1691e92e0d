//! kube-apiserver with etcd, from the folder in `--against`.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::at_end::AtEnd;
use crate::cluster::up;
use crate::proc::{self, Process};
use crate::run::{captured, command, text, wrapped};

/// The programs of [`KubeApiserver`].
pub const PROGRAMS: &[&str] = &["etcd", "kube-apiserver"];
/// The version that results were recorded with.
const VERSION: &str = "1.36.2";
/// IPv4 range of Services, the default one of Skep.
const SERVICES: &str = "10.96.0.0/16";
/// File name of kube-apiserver's log.
const LOG: &str = "kube-apiserver.log";
/// Time limit for the start of a server.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The absolute path of the folder in `--against`, which must have these programs.
///
/// # Errors
/// When one is missing; the message says where to get it.
pub fn programs(folder: &Path, names: &[&str]) -> Result<PathBuf> {
    let remedy = format!(
        "get etcd 3.5.13 or later from https://github.com/etcd-io/etcd/releases, and each of the others from \
         https://dl.k8s.io/v{VERSION}/bin/linux/amd64/NAME, and make them executable"
    );
    super::checked_folder(folder, names, &remedy)
}

/// etcd and kube-apiserver, ended when this is dropped, or when SIGINT or SIGTERM ends this process.
pub struct KubeApiserver {
    /// Kubeconfig of a cluster administrator.
    pub kubeconfig: PathBuf,
    processes: Processes,
    /// Output of `etcd --version`.
    etcd_version: String,
    _end: AtEnd,
}

/// Processes in the order of their start.
#[derive(Clone, Default)]
struct Processes(Arc<Mutex<Vec<Process>>>);

impl Processes {
    fn lock(&self) -> MutexGuard<'_, Vec<Process>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends them, the last one first, so that etcd has no clients when it ends.
    fn end(&self) {
        let processes = std::mem::take(&mut *self.lock());
        processes.into_iter().rev().for_each(up::end);
    }
}

impl KubeApiserver {
    /// Starts both from the folder `programs` on the loopback address, with their files in `dir`. `more` has further flags of
    /// kube-apiserver.
    ///
    /// # Errors
    /// When a program ends, or writes no certificate in time.
    pub fn local(programs: &Path, dir: &Path, more: &[String]) -> Result<Self> {
        Self::start(programs, dir, Ipv4Addr::LOCALHOST, SERVICES, more, &|program| {
            wrapped(command(program.get_program()), program.get_args(), program)
        })
    }

    /// Starts both, with their files in `dir`. `services` is the range of Services; `more` has further flags of kube-apiserver; `place`
    /// returns the command that runs a program where the address `ip` is.
    pub(super) fn start(
        programs: &Path,
        dir: &Path,
        ip: Ipv4Addr,
        services: &str,
        more: &[String],
        place: &dyn Fn(&Command) -> Command,
    ) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let etcd_version = text(command(programs.join("etcd")).arg("--version"))?;
        let processes = Processes::default();
        let all = processes.clone();
        let end = AtEnd::new(move || all.end())?;
        let server = KubeApiserver { kubeconfig: dir.join("kubeconfig"), processes, etcd_version, _end: end };
        let [clients, peers, port] = std::array::from_fn(|_| skep_testing::port::reserve());
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let mut etcd = command(programs.join("etcd"));
        etcd.arg("--data-dir").arg(dir.join("etcd"));
        etcd.args(["--listen-client-urls", &url(clients), "--advertise-client-urls", &url(clients)]);
        etcd.args(["--listen-peer-urls", &url(peers), "--initial-advertise-peer-urls", &url(peers)]);
        etcd.args(["--initial-cluster", &format!("default={}", url(peers))]);
        server.spawn(&place(&etcd), &dir.join("etcd.log"))?;

        let key = dir.join("sa.key");
        captured(command("openssl").args(["genrsa", "-out"]).arg(&key).arg("2048"))?;
        let [admin, admin_key] = self_signed(dir, "admin", "/O=system:masters/CN=bench")?;
        let mut apiserver = command(programs.join("kube-apiserver"));
        apiserver.arg(format!("--etcd-servers={}", url(clients))).args(address_flags(ip));
        apiserver
            .arg(format!("--secure-port={port}"))
            .arg(format!("--cert-dir={}", dir.join("certs").display()));
        apiserver.arg(format!("--client-ca-file={}", admin.display()));
        apiserver.args([
            "--service-account-issuer=https://kubernetes.default.svc",
            &format!("--service-account-key-file={}", key.display()),
            &format!("--service-account-signing-key-file={}", key.display()),
            "--allow-privileged=true",
            &format!("--service-cluster-ip-range={services}"),
        ]);
        if !more.iter().any(|flag| flag.starts_with("--authorization-mode")) {
            apiserver.arg("--authorization-mode=RBAC");
        }
        apiserver.args(more);
        let log = server.log();
        let process = server.spawn(&place(&apiserver), &log)?;
        let certificate = dir.join("certs/apiserver.crt");
        let mut authority = None;
        let _ = proc::until(START_TIMEOUT, || {
            let chain = fs::read_to_string(&certificate).unwrap_or_default();
            authority = authority_of(&chain).map(str::to_owned);
            authority.is_some() || !process.alive()
        });
        if !process.alive() {
            bail!("kube-apiserver exited: {}", proc::last_message(&log));
        }
        let authority = authority.with_context(|| {
            let limit = START_TIMEOUT.as_secs();
            format!("kube-apiserver wrote no certificate within {limit} s: {}", proc::last_message(&log))
        })?;
        let url = format!("https://{ip}:{port}");
        let config = kubeconfig(&url, authority.as_bytes(), &fs::read(&admin)?, &fs::read(&admin_key)?);
        fs::write(&server.kubeconfig, serde_json::to_vec_pretty(&config)?)?;
        Ok(server)
    }

    /// Flags with which kube-controller-manager signs what this server accepts: tokens of service accounts, and client certificates.
    pub(super) fn signing_flags(&self) -> [String; 3] {
        let file = |name: &str| self.kubeconfig.with_file_name(name).display().to_string();
        [
            format!("--service-account-private-key-file={}", file("sa.key")),
            format!("--cluster-signing-cert-file={}", file("admin.crt")),
            format!("--cluster-signing-key-file={}", file("admin.key")),
        ]
    }

    /// The CA of client certificates. Its key is beside it, with the extension `key`.
    pub(crate) fn client_ca(&self) -> PathBuf {
        self.kubeconfig.with_file_name("admin.crt")
    }

    /// etcd, kube-apiserver, and what was started beside them.
    pub(crate) fn processes(&self) -> Vec<Process> {
        self.processes.lock().clone()
    }

    /// The log of kube-apiserver.
    pub(super) fn log(&self) -> PathBuf {
        self.kubeconfig.with_file_name(LOG)
    }

    /// Leaves the processes running when this is dropped, for a caller who ends all processes of a cluster at once.
    pub(super) fn detach(&self) {
        self.processes.lock().clear();
    }

    /// The probable cause when it does not answer, with the remedy.
    pub(crate) fn hint(&self) -> String {
        let version = etcd_version(&self.etcd_version);
        if version.is_some_and(|version| !has_watch_progress(version)) {
            let name = self.etcd_version.lines().next().unwrap_or_default();
            return format!("{name} is too old for recent versions of kube-apiserver: use 3.5.13 or later");
        }
        let message = proc::last_message(&self.log());
        format!(
            "check that --against has versions that belong together; the last message of kube-apiserver: {message}"
        )
    }

    /// Starts a program that ends with the server.
    pub(super) fn spawn(&self, program: &Command, log: &Path) -> Result<Process> {
        let process = proc::daemon(program, log)?;
        self.processes.lock().push(process);
        Ok(process)
    }
}

/// Flags with which kube-apiserver listens on `ip`. By default, it advertises an address of the machine's default route if `ip` is a loopback
/// address, and fails without that route.
fn address_flags(ip: Ipv4Addr) -> Vec<String> {
    let mut flags = vec![format!("--bind-address={ip}"), format!("--advertise-address={ip}")];
    if ip.is_loopback() {
        // No EndpointSlice may have such an address.
        flags.push("--endpoint-reconciler-type=none".to_owned());
    }
    flags
}

/// A new client certificate, which is its own authority and valid for a run, and its key.
fn self_signed(dir: &Path, name: &str, subject: &str) -> Result<[PathBuf; 2]> {
    let [certificate, key] = ["crt", "key"].map(|end| dir.join(format!("{name}.{end}")));
    let mut certify = command("openssl");
    certify.args(["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", subject]);
    captured(certify.arg("-keyout").arg(&key).arg("-out").arg(&certificate))?;
    Ok([certificate, key])
}

/// Flags with which kube-apiserver forwards requests to aggregated API servers, with a new certificate in `dir`.
///
/// # Errors
/// When openssl fails.
pub(super) fn aggregation_flags(dir: &Path) -> Result<Vec<String>> {
    const NAME: &str = "front-proxy-client";
    fs::create_dir_all(dir)?;
    let [certificate, key] = self_signed(dir, "front-proxy", &format!("/CN={NAME}"))?;
    Ok(vec![
        format!("--requestheader-client-ca-file={}", certificate.display()),
        format!("--requestheader-allowed-names={NAME}"),
        "--requestheader-username-headers=X-Remote-User".to_owned(),
        "--requestheader-group-headers=X-Remote-Group".to_owned(),
        "--requestheader-extra-headers-prefix=X-Remote-Extra-".to_owned(),
        format!("--proxy-client-cert-file={}", certificate.display()),
        format!("--proxy-client-key-file={}", key.display()),
    ])
}

/// The authority in the file that kube-apiserver writes: it is the second certificate, after the server's own. `None` while the file is
/// incomplete.
fn authority_of(chain: &str) -> Option<&str> {
    let (second, _) = chain.match_indices("-----BEGIN CERTIFICATE-----").nth(1)?;
    chain.get(second..).filter(|text| text.trim_end().ends_with("-----END CERTIFICATE-----"))
}

/// The version in the output of `etcd --version`, which begins with `etcd Version: 3.5.13`.
fn etcd_version(output: &str) -> Option<(u32, u32, u32)> {
    let mut numbers = output.lines().next()?.split_whitespace().last()?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Whether requests for the progress of a watch work, without which kube-apiserver cannot serve consistent reads from its cache.
/// Source: `feature_support_checker.go` of k8s.io/apiserver.
fn has_watch_progress(version: (u32, u32, u32)) -> bool {
    version >= (3, 5, 13) || ((3, 4, 31)..(3, 5, 0)).contains(&version)
}

fn kubeconfig(server: &str, authority: &[u8], certificate: &[u8], key: &[u8]) -> serde_json::Value {
    serde_json::json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "bench",
        "clusters": [{"name": "bench", "cluster": {
            "server": server, "certificate-authority-data": STANDARD.encode(authority),
        }}],
        "users": [{"name": "bench", "user": {
            "client-certificate-data": STANDARD.encode(certificate), "client-key-data": STANDARD.encode(key),
        }}],
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Kubeconfig;

    #[test]
    fn too_old_etcd_is_recognized() {
        assert_eq!(etcd_version("etcd Version: 3.4.23\nGit SHA: Not provided\n"), Some((3, 4, 23)));
        assert_eq!(etcd_version("nonsense"), None);
        for (version, works) in [
            ((3, 4, 23), false),
            ((3, 4, 31), true),
            ((3, 5, 0), false),
            ((3, 5, 12), false),
            ((3, 5, 13), true),
            ((3, 6, 0), true),
        ] {
            assert_eq!(has_watch_progress(version), works, "{version:?}");
        }
    }

    #[test]
    fn server_on_the_loopback_address_writes_no_endpoints() {
        let flags = |ip: &str| address_flags(ip.parse().unwrap());
        let none = "--endpoint-reconciler-type=none".to_owned();
        assert!(flags("127.0.0.1").contains(&none));
        assert_eq!(flags("10.245.0.1"), ["--bind-address=10.245.0.1", "--advertise-address=10.245.0.1"]);
    }

    #[test]
    fn processes_end_with_their_owner_unless_it_leaves_them_running() {
        let log = std::env::temp_dir().join(format!("skep-xtask-owner-{}", std::process::id()));
        let mut sleep = command("sleep");
        sleep.arg("60");
        let start = || proc::daemon(&sleep, &log).unwrap();
        let processes = Processes::default();
        let ended = start();
        processes.lock().push(ended);
        processes.end();
        assert!(!ended.alive());
        let left = start();
        processes.lock().push(left);
        processes.lock().clear();
        processes.end();
        assert!(left.alive());
        up::end(left);
        fs::remove_file(log).unwrap();
    }

    #[test]
    fn missing_programs_are_named_with_their_source() {
        let dir = std::env::temp_dir().join(format!("skep-xtask-against-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("etcd"), "").unwrap();
        let error = programs(&dir, &["etcd", "kubelet", "kube-proxy"]).unwrap_err().to_string();
        assert!(
            error.contains("has no kubelet, kube-proxy;") && error.contains("https://dl.k8s.io/"),
            "{error}"
        );
        assert_eq!(programs(&dir, &["etcd"]).unwrap(), fs::canonicalize(&dir).unwrap());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn kubeconfig_has_the_authority_and_not_the_server_itself() {
        let [own, authority] = ["YQ==", "Yg=="]
            .map(|data| format!("-----BEGIN CERTIFICATE-----\n{data}\n-----END CERTIFICATE-----\n"));
        let chain = format!("{own}{authority}");
        assert_eq!(authority_of(&chain), Some(&*authority));
        assert_eq!(authority_of(&own), None);
        assert_eq!(authority_of(&chain[..chain.len() - 5]), None, "half a file");
        let config = kubeconfig("https://192.0.2.1:6443", authority.as_bytes(), b"b", b"c");
        let parsed = Kubeconfig::parse(&serde_json::to_string_pretty(&config).unwrap()).unwrap();
        assert_eq!(
            (parsed.server.as_str(), parsed.authority),
            ("https://192.0.2.1:6443", authority.into_bytes())
        );
    }
}

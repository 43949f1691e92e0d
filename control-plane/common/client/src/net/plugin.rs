//! Credential plugins of kubeconfigs: programs that print the credentials of a user, such as the command lines of cloud providers.

use super::config::Login;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_object::decode::{Format, decode};
use skep_views::raw::Raw;
use skep_views::{FromTree as _, Text, views};
use std::fmt;
use std::io::{ErrorKind, IsTerminal};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Mutex;

const V1: &str = "client.authentication.k8s.io/v1";
const V1BETA1: &str = "client.authentication.k8s.io/v1beta1";

/// Environment variable with the ExecCredential that is passed to the program.
const INFO: &str = "KUBERNETES_EXEC_INFO";

views! {
    /// What a program prints.
    struct ExecCredential {
        api_version: Raw = "apiVersion",
        kind: Raw = "kind",
        status: CredentialStatus = "status",
    }

    struct CredentialStatus {
        token: Text = "token",
        certificate: Text = "clientCertificateData",
        key: Text = "clientKeyData",
        expires: Text = "expirationTimestamp",
    }
}

/// A program, as a kubeconfig describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Program {
    pub(super) command: String,
    args: Vec<String>,
    env: Vec<Variable>,
    api_version: String,
    interactive_mode: String,
    install_hint: String,
    pub(super) provide_cluster_info: bool,
    /// The cluster, if it is passed to the program.
    #[serde(skip)]
    pub(super) cluster: Option<Value>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct Variable {
    name: String,
    #[serde(default)]
    value: String,
}

impl Program {
    /// Whether the program gets the standard input.
    fn is_interactive(&self, is_terminal: bool) -> Result<bool, String> {
        match self.interactive_mode.as_str() {
            "Never" => Ok(false),
            "IfAvailable" => Ok(is_terminal),
            "" if self.api_version == V1BETA1 => Ok(is_terminal),
            "Always" if is_terminal => Ok(true),
            "Always" => Err("asks for input, so it needs a terminal".to_owned()),
            other => {
                Err(format!("has the interactiveMode {other:?}, but must have Never, IfAvailable or Always"))
            }
        }
    }

    fn check(&self) -> Result<(), String> {
        if self.command.is_empty() {
            return Err("has no command".to_owned());
        }
        if ![V1, V1BETA1].contains(&self.api_version.as_str()) {
            return Err(format!(
                "has the apiVersion {:?}, but must have {V1} or {V1BETA1}: update it",
                self.api_version
            ));
        }
        self.is_interactive(true).map(|_| ())
    }

    fn run(&self) -> Result<TemporaryLogin, String> {
        let is_interactive = self.is_interactive(std::io::stdin().is_terminal())?;
        let mut spec = json!({"interactive": is_interactive});
        if let Some(cluster) = &self.cluster {
            spec["cluster"] = cluster.clone();
        }
        let info = json!({"kind": "ExecCredential", "apiVersion": self.api_version, "spec": spec});
        let output = Command::new(&self.command)
            .args(&self.args)
            .envs(self.env.iter().map(|variable| (&variable.name, &variable.value)))
            .env(INFO, info.to_string())
            .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| match error.kind() {
                // The hint must not change the terminal's colors.
                ErrorKind::NotFound => {
                    let hint = self.install_hint.replace(|c: char| c.is_control() && c != '\n', "");
                    format!("is not installed: install it, or correct its path. {hint}").trim_end().to_owned()
                }
                _ => format!("cannot be started: {error}"),
            })?;
        if !output.status.success() {
            return Err(format!("has failed ({})", output.status));
        }
        self.read(&output.stdout)
    }

    /// The credentials in the program's output.
    fn read(&self, output: &[u8]) -> Result<TemporaryLogin, String> {
        let decoded = decode(output, Format::Yaml);
        let answer = decoded.map_err(|error| format!("has printed no ExecCredential: {error}"))?.value;
        let ExecCredential { api_version: Raw(version), kind: Raw(kind), status } =
            ExecCredential::from_tree(&answer);
        if kind != "ExecCredential" || version != self.api_version {
            return Err(format!(
                "has printed the kind {kind} of {version}, and not an ExecCredential of {}",
                self.api_version
            ));
        }
        let [token, certificate, key, expires] =
            [&status.token, &status.certificate, &status.key, &status.expires]
                .map(|text| Some(text.trim()).filter(|text| !text.is_empty()));
        let certificate = match (certificate, key) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => return Err("has printed only one of clientCertificateData and clientKeyData".to_owned()),
        };
        let authorization = token.map(|token| format!("Bearer {token}"));
        if certificate.is_none() && authorization.is_none() {
            return Err("has printed neither a token nor a certificate".to_owned());
        }
        let expires = expires.map(str::parse::<Timestamp>).transpose();
        let expires =
            expires.map_err(|error| format!("has printed an invalid expirationTimestamp: {error}"))?;
        let login = Login { certificate, authorization };
        Ok(TemporaryLogin { login, expires, is_refused: AtomicBool::new(false) })
    }
}

/// Credentials that a program has printed.
#[derive(Debug)]
pub(super) struct TemporaryLogin {
    pub(super) login: Login,
    expires: Option<Timestamp>,
    is_refused: AtomicBool,
}

impl TemporaryLogin {
    /// Notes that the server does not accept them any more.
    pub(super) fn refuse(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    fn is_valid(&self, now: Timestamp) -> bool {
        !self.is_refused.load(Ordering::Relaxed) && self.expires.is_none_or(|end| now < end)
    }
}

/// A credential plugin with its last credentials. All clients with the same configuration share them, so that a user logs in once.
pub struct Plugin {
    program: Program,
    last: Mutex<Option<Arc<TemporaryLogin>>>,
}

/// Without credentials and variables of the environment, which may be secrets.
impl fmt::Debug for Plugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Program { command, cluster, .. } = &self.program;
        f.debug_struct("Plugin").field("command", command).field("cluster", cluster).finish_non_exhaustive()
    }
}

impl PartialEq for Plugin {
    fn eq(&self, other: &Self) -> bool {
        self.program == other.program
    }
}

impl Eq for Plugin {}

impl Plugin {
    /// Does not run the program yet.
    pub(super) fn new(program: Program) -> Result<Self, String> {
        program.check().map_err(|why| explain(&program, &why))?;
        Ok(Plugin { program, last: Mutex::default() })
    }

    /// The credentials. Runs the program if there are none that are still valid.
    pub(super) async fn log_in(self: &Arc<Self>) -> Result<Arc<TemporaryLogin>, String> {
        if let Ok(last) = self.last.try_lock()
            && let Some(login) = valid(&last)
        {
            return Ok(login);
        }
        let plugin = self.clone();
        // A task of its own goes on when the caller gives up: the program may be waiting for the user.
        let task = tokio::spawn(async move {
            let mut last = plugin.last.lock().await;
            // Another caller may have been first.
            if let Some(login) = valid(&last) {
                return Ok(login);
            }
            let program = plugin.program.clone();
            let run = move || program.run().map_err(|why| explain(&program, &why));
            let run = tokio::task::spawn_blocking(run).await.map_err(|error| error.to_string())?;
            let login = Arc::new(run?);
            *last = Some(login.clone());
            Ok::<_, String>(login)
        });
        task.await.map_err(|error| error.to_string())?
    }
}

fn explain(program: &Program, why: &str) -> String {
    format!("the credential plugin {} {why}", program.command)
}

fn valid(last: &Option<Arc<TemporaryLogin>>) -> Option<Arc<TemporaryLogin>> {
    last.clone().filter(|login| login.is_valid(Timestamp::now()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that is a script.
    fn program(script: &str) -> Program {
        let args = vec!["-c".to_owned(), script.to_owned()];
        Program { command: "sh".to_owned(), args, api_version: V1BETA1.to_owned(), ..Program::default() }
    }

    fn plugin(program: Program) -> Arc<Plugin> {
        Arc::new(Plugin::new(program).unwrap())
    }

    /// A command that prints credentials.
    fn print(status: &Value) -> String {
        let answer = json!({"kind": "ExecCredential", "apiVersion": V1BETA1, "status": status});
        format!("echo '{answer}'")
    }

    #[tokio::test]
    async fn programs_run_again_when_their_credentials_are_no_longer_valid() {
        let dir = tempfile::tempdir().unwrap();
        let count = dir.path().join("count");
        let runs = || std::fs::read(&count).unwrap().len();
        let counting =
            |status: Value| plugin(program(&format!("echo >> {}; {}", count.display(), print(&status))));
        let lasting = counting(json!({"token": "a", "expirationTimestamp": "2999-01-01T00:00:00Z"}));
        let first = lasting.log_in().await.unwrap();
        assert_eq!(first.login.authorization.as_deref(), Some("Bearer a"));
        lasting.log_in().await.unwrap();
        assert_eq!(runs(), 1);
        first.refuse();
        lasting.log_in().await.unwrap();
        assert_eq!(runs(), 2, "the server has refused them");

        let expired = counting(json!({"token": "a", "expirationTimestamp": "2020-01-01T00:00:00Z"}));
        expired.log_in().await.unwrap();
        expired.log_in().await.unwrap();
        assert_eq!(runs(), 4);
    }

    #[tokio::test]
    async fn programs_get_variables_and_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("info");
        let answer = print(&json!({"clientCertificateData": "c", "clientKeyData": "k"}));
        let script = format!("echo \"$REGION$KUBERNETES_EXEC_INFO\" > {}; {answer}", file.display());
        let region = Variable { name: "REGION".to_owned(), value: "north".to_owned() };
        let cluster = Some(json!({"server": "https://a"}));
        let with_both =
            Program { env: vec![region], cluster, interactive_mode: "Never".to_owned(), ..program(&script) };
        let login = plugin(with_both).log_in().await.unwrap();
        assert_eq!(login.login.certificate, Some((b"c".to_vec(), b"k".to_vec())));
        let text = std::fs::read_to_string(&file).unwrap();
        let info: Value = serde_json::from_str(text.strip_prefix("north").unwrap()).unwrap();
        let spec = json!({"interactive": false, "cluster": {"server": "https://a"}});
        assert_eq!(info, json!({"kind": "ExecCredential", "apiVersion": V1BETA1, "spec": spec}));
    }

    #[tokio::test]
    async fn errors_say_what_is_wrong() {
        for (script, why) in [
            ("exit 3".to_owned(), "the credential plugin sh has failed (exit status: 3)"),
            ("echo []".to_owned(), "not an ExecCredential"),
            (print(&json!({})), "neither a token nor a certificate"),
            (print(&json!({"clientKeyData": "a"})), "only one of"),
            (print(&json!({"token": "a", "expirationTimestamp": "soon"})), "expirationTimestamp"),
        ] {
            let error = plugin(program(&script)).log_in().await.unwrap_err();
            assert!(error.contains(why), "{script}: {error}");
        }
        let missing = Program {
            command: "/nonexistent/login".to_owned(),
            install_hint: "Run \u{1b}[1minstall login".to_owned(),
            ..program("")
        };
        let error = plugin(missing).log_in().await.unwrap_err();
        assert!(error.contains("/nonexistent/login is not installed"), "{error}");
        assert!(error.ends_with("Run [1minstall login"), "without control characters: {error}");
    }

    #[test]
    fn programs_are_checked_before_they_run() {
        let error = |changed: Program| Plugin::new(changed).unwrap_err();
        assert!(error(Program { command: String::new(), ..program("") }).contains("no command"));
        let old = "client.authentication.k8s.io/v1alpha1".to_owned();
        assert!(error(Program { api_version: old, ..program("") }).contains("update it"));
        let v1 = Program { api_version: V1.to_owned(), ..program("") };
        assert!(error(v1).contains("interactiveMode"), "it has no default any more");
    }

    #[test]
    fn programs_get_a_terminal_if_they_want_it() {
        let mode = |mode: &str, is_terminal| {
            Program { interactive_mode: mode.to_owned(), ..program("") }.is_interactive(is_terminal)
        };
        for (name, is_terminal, expected) in [
            ("Never", true, false),
            ("IfAvailable", true, true),
            ("IfAvailable", false, false),
            ("Always", true, true),
            ("", true, true),
        ] {
            assert_eq!(mode(name, is_terminal), Ok(expected), "{name} {is_terminal}");
        }
        assert!(mode("Always", false).unwrap_err().contains("needs a terminal"));
    }
}

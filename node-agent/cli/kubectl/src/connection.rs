//! Which cluster and user a command is for: options with the names and the meaning that they have in kubectl.

use crate::output::warning;
use crate::trace::namespace;
use anyhow::{Result, bail};
use jiff::SignedDuration;
use skep_client::net::ProxyVariables;
use skep_client::{Config, Overrides, SERVICE_ACCOUNT};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Options for the connection to the API server.
#[derive(clap::Args)]
#[command(next_help_heading = "Options for the connection to the API server")]
pub(crate) struct ConnectionOptions {
    /// Path of the kubeconfig file; default: the files in $KUBECONFIG, or ~/.kube/config. In a pod without these files, the pod's
    /// ServiceAccount is used.
    #[arg(long, global = true)]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use; default: the current context.
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Kubeconfig cluster to use; default: the context's cluster.
    #[arg(long, global = true, value_name = "NAME")]
    cluster: Option<String>,
    /// Kubeconfig user to use; default: the context's user.
    #[arg(long, global = true, value_name = "NAME")]
    user: Option<String>,
    /// Namespace for object names that have no namespace; default: the context's namespace.
    #[arg(short, long, global = true, value_name = "NAME", value_parser = namespace)]
    pub(crate) namespace: Option<String>,
    /// URL of the API server.
    #[arg(short = 's', long = "server", global = true, value_name = "URL")]
    api_server: Option<String>,
    /// Name that the server's certificate must have; default: the host in the server's URL.
    #[arg(long, global = true, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// File with the CA certificates of the server.
    #[arg(long, global = true, value_name = "FILE")]
    certificate_authority: Option<PathBuf>,
    /// Accept any certificate of the server, which makes the connection insecure.
    #[arg(
        long,
        global = true,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    insecure_skip_tls_verify: Option<bool>,
    /// File with a client certificate.
    #[arg(long, global = true, value_name = "FILE")]
    client_certificate: Option<PathBuf>,
    /// File with the private key of the client certificate.
    #[arg(long, global = true, value_name = "FILE")]
    client_key: Option<PathBuf>,
    /// Bearer token.
    #[arg(long, global = true)]
    token: Option<String>,
    /// User to impersonate.
    #[arg(long = "as", global = true, value_name = "NAME")]
    as_user: Option<String>,
    /// UID to impersonate.
    #[arg(long, global = true, value_name = "UID")]
    as_uid: Option<String>,
    /// Group to impersonate; can be repeated.
    #[arg(long = "as-group", global = true, value_name = "NAME")]
    as_groups: Vec<String>,
    /// Extra attribute of the impersonated user; can be repeated.
    #[arg(long, global = true, value_name = "KEY=VALUE", value_parser = attribute)]
    as_user_extra: Vec<(String, String)>,
    /// Timeout of a request, such as 10s or 2m; 0 disables the timeout. Default: 30s.
    #[arg(long, global = true, value_name = "TIME", value_parser = time_limit)]
    request_timeout: Option<Duration>,
}

fn attribute(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("write KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// A number of seconds, or a duration with units.
fn time_limit(text: &str) -> Result<Duration, &'static str> {
    let limit = match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => text.parse::<SignedDuration>().ok().and_then(|limit| Duration::try_from(limit).ok()),
    };
    let limit = limit.ok_or("expected a number of seconds, or a duration such as 500ms, 10s or 2m")?;
    Ok(if limit.is_zero() { Duration::MAX } else { limit })
}

impl ConnectionOptions {
    /// Whether the user wants this very server, and no other one of the cluster.
    pub(crate) fn names_server(&self) -> bool {
        self.api_server.as_ref().is_some_and(|server| !server.is_empty())
    }

    /// The configuration of the client.
    pub(crate) fn config(self) -> Result<Config> {
        let names_server = self.names_server();
        let files = match self.kubeconfig {
            Some(file) => vec![file],
            None => usable(kubeconfigs(), names_server, Path::new(SERVICE_ACCOUNT)),
        };
        if files.is_empty() && !names_server {
            bail!("no kubeconfig found; set --kubeconfig");
        }
        let mut as_user_extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (key, value) in self.as_user_extra {
            as_user_extra.entry(key).or_default().push(value);
        }
        let overrides = Overrides {
            context: self.context,
            cluster: self.cluster,
            user: self.user,
            namespace: self.namespace,
            server: self.api_server,
            tls_server_name: self.tls_server_name,
            insecure_skip_tls_verify: self.insecure_skip_tls_verify == Some(true),
            certificate_authority: self.certificate_authority,
            client_certificate: self.client_certificate,
            client_key: self.client_key,
            token: self.token,
            as_user: self.as_user,
            as_uid: self.as_uid,
            as_groups: self.as_groups,
            as_user_extra,
            request_timeout: self.request_timeout,
            proxy_variables: ProxyVariables::read(|name| std::env::var(name).ok()),
        };
        let config = Config::with_overrides(&files, overrides)?;
        if let Some(name) = config.ignored_proxy_variable() {
            let remedy = "Set it to a URL with http:// or socks5://, or add the server to NO_PROXY.";
            eprintln!("{}", warning(&format!("{name} has an unsupported value, and is ignored. {remedy}")));
        }
        Ok(config)
    }
}

/// The kubeconfig files that kubectl would use.
fn kubeconfigs() -> Vec<PathBuf> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let named: Vec<PathBuf> =
        std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect();
    if !named.is_empty() {
        return named;
    }
    std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".kube/config")).into_iter().collect()
}

/// The files, if one of them exists. If not, a pod has its ServiceAccount in a directory, whose token no other server gets.
fn usable(files: Vec<PathBuf>, names_server: bool, service_account: &Path) -> Vec<PathBuf> {
    if files.iter().any(|file| file.exists()) {
        files
    } else if names_server {
        Vec::new()
    } else if service_account.exists() {
        vec![service_account.to_owned()]
    } else {
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;
    use clap::{CommandFactory as _, Parser as _};

    fn words(line: &str) -> impl Iterator<Item = &str> {
        std::iter::once("x").chain(line.split_whitespace())
    }

    #[test]
    fn options_are_accepted_before_and_after_the_command() {
        for line in ["--context a -s https://b status", "status --context=c --context a --server https://b"] {
            let options = Flags::try_parse_from(words(line)).unwrap().connection;
            assert_eq!(options.context.as_deref(), Some("a"), "{line}");
            assert_eq!(options.api_server.as_deref(), Some("https://b"), "{line}");
        }
        // It has arguments that are called client and server, too.
        let trace = "trace pod/a service/b:80 --as ann --as-group x --as-group y --insecure-skip-tls-verify";
        let options = Flags::try_parse_from(words(trace)).unwrap().connection;
        assert_eq!((options.as_user.as_deref(), options.as_groups.len()), (Some("ann"), 2));
        assert_eq!((options.api_server, options.insecure_skip_tls_verify), (None, Some(true)));
    }

    #[test]
    fn every_command_takes_a_namespace() {
        for (line, expected) in [
            ("-n a status", vec!["a"]),
            ("map -n a", vec!["a"]),
            ("trace node/a b:80 --namespace a", vec!["a"]),
            ("-n a flows", vec!["a"]),
            ("flows -n a -n b", vec!["a", "b"]),
        ] {
            let matches = Flags::command().try_get_matches_from(words(line)).unwrap();
            let (_, command) = matches.subcommand().unwrap();
            let namespaces: Vec<&String> = command.get_many("namespace").unwrap().collect();
            assert_eq!(namespaces, expected, "{line}");
            assert!(Flags::try_parse_from(words(line)).is_ok(), "{line}");
        }
    }

    #[test]
    fn time_limits_are_written_as_for_kubectl() {
        for (text, expected) in [
            ("5", Ok(Duration::from_secs(5))),
            ("1m30s", Ok(Duration::from_secs(90))),
            ("500ms", Ok(Duration::from_millis(500))),
            ("0", Ok(Duration::MAX)),
            ("0s", Ok(Duration::MAX)),
            ("-1s", Err(())),
            ("soon", Err(())),
        ] {
            assert_eq!(time_limit(text).map_err(drop), expected, "{text}");
        }
    }

    #[test]
    fn a_pod_without_a_kubeconfig_uses_its_service_account() {
        let list = |names: &[&str]| names.iter().map(PathBuf::from).collect::<Vec<_>>();
        let (some, none) = (list(&["missing", "Cargo.toml"]), list(&["missing"]));
        let account = Path::new("src");
        assert_eq!(usable(some.clone(), false, account), some);
        assert_eq!(usable(none.clone(), false, account), list(&["src"]));
        assert_eq!(usable(none.clone(), true, account), list(&[]), "another server does not get its token");
        assert_eq!(usable(none.clone(), false, Path::new("missing")), none, "the error names the file");
    }
}

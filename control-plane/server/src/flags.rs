//! The command line of skep-server.

use crate::admission::AdmissionFlags;
use crate::audit::AuditFlags;
use crate::capacity::CapacityFlags;
use crate::commands::Command;
use crate::encryption::EncryptionFlags;
use crate::identity::Identity;
use crate::manifests::ManifestFlags;
use crate::own_keys::{OwnKeys, https_url};
use crate::shutdown::Shutdown;
use crate::snapshot::SnapshotFlags;
use crate::stored_settings::Values;
use anyhow::anyhow;
use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser};
use skep_controllers::{LoadBalancer, Selection};
use skep_object::duration::parse as parse_duration;
use skep_settings::{Daemon, HARDENING_LEVELS, KEYS, Key, Kind, PEER_PORT, Scope, describe, value};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The control plane of a Skep cluster: store, API server, scheduler and controllers in one process.
#[derive(Parser, Debug)]
#[command(name = "skep-server", version, args_conflicts_with_subcommands = true)]
#[command(mut_args = describe(Daemon::Server))]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Instead of serving, check that this version accepts the other flags and reads the data of the server, which is stopped or runs at this URL
    #[arg(long, hide = true, value_name = "URL")]
    pub(crate) check_upgrade: Option<String>,
    #[command(flatten)]
    pub(crate) serve: Serve,
}

impl Cli {
    /// Parses a command line, and notes which flags it has.
    pub(crate) fn read<T: Into<OsString> + Clone>(
        line: impl IntoIterator<Item = T>,
    ) -> Result<Cli, clap::Error> {
        let mut command = Cli::command();
        let matches = command.try_get_matches_from_mut(line)?;
        let mut cli = Cli::from_arg_matches(&matches)?;
        for flag in command.get_arguments() {
            let id = flag.get_id().as_str();
            let (Some(name), Ok(Some(all))) = (flag.get_long(), matches.try_get_raw_occurrences(id)) else {
                continue;
            };
            if matches.value_source(id) == Some(ValueSource::CommandLine) {
                let all = all.filter(|_| flag.get_action().takes_values());
                let values = all.map(|items| items.collect::<Vec<_>>().join(OsStr::new(",")));
                cli.serve.given.insert(name.to_owned(), values.collect());
            }
        }
        cli.serve.values = cli.serve.lines();
        Ok(cli)
    }
}

/// Flags of the server itself. Flags without a comment are settings, which [`skep_settings::KEYS`] describes.
#[derive(Args, Debug, Clone)]
pub(crate) struct Serve {
    /// Data directory: store, certificates and admin.kubeconfig; created if missing
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    pub(crate) data_dir: PathBuf,
    #[arg(long)]
    pub(crate) bind_address: IpAddr,
    #[arg(long)]
    pub(crate) secure_port: u16,
    #[arg(long)]
    pub(crate) advertise_address: Option<IpAddr>,
    #[arg(long, value_delimiter = ',')]
    pub(crate) api_address: Vec<IpAddr>,
    #[arg(long, value_parser = peer_address)]
    pub(crate) peer_address: Option<SocketAddr>,
    #[arg(long, value_parser = election_timeout)]
    pub(crate) election_timeout: Duration,
    #[arg(long)]
    pub(crate) service_cluster_ip_range: String,
    #[arg(long)]
    pub(crate) service_node_port_range: skep_apiserver::alloc::PortRange,
    #[arg(long)]
    pub(crate) cluster_cidr: String,
    #[arg(long)]
    pub(crate) node_cidr_mask_size_ipv4: u8,
    #[arg(long)]
    pub(crate) node_cidr_mask_size_ipv6: u8,
    #[arg(long)]
    pub(crate) cluster_dns: Option<String>,
    #[arg(long)]
    pub(crate) cluster_dns_port: u16,
    #[arg(long, value_parser = domain)]
    pub(crate) cluster_domain: String,
    #[arg(long, allow_hyphen_values = true)]
    pub(crate) controllers: Selection,
    #[arg(long, value_parser = sync_period)]
    pub(crate) horizontal_pod_autoscaler_sync_period: Duration,
    #[arg(long)]
    pub(crate) terminated_pod_gc_threshold: usize,
    #[arg(long, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) scheduler: bool,
    #[arg(long)]
    pub(crate) scheduler_config: Option<PathBuf>,
    #[arg(long)]
    pub(crate) load_balancer: LoadBalancer,
    #[arg(long, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) local_volumes: bool,
    #[arg(long, action = clap::ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub(crate) gateway: bool,
    #[arg(long, value_parser = https_url)]
    pub(crate) acme_directory: String,
    #[arg(long = "tls-san", value_delimiter = ',', value_parser = certificate_name)]
    pub(crate) tls_sans: Vec<String>,
    #[arg(long)]
    pub(crate) tls_cipher_suites: Option<skep_pki::tls::CipherSuites>,
    /// Hardening level for machines that join the cluster; it does not harden this server
    #[arg(long, value_name = "LEVEL", value_parser = HARDENING_LEVELS)]
    pub(crate) joining_hardening: Option<String>,
    /// The cluster's pod-network, which machines get when they join
    #[arg(long, value_name = "NETWORK", value_parser = ["skep", "external"])]
    joining_pod_network: Option<String>,
    /// The cluster's service-proxy, which machines get when they join; with "off", load balancers get no addresses
    #[arg(long, value_name = "MODE", value_parser = ["on", "off"])]
    pub(crate) joining_service_proxy: Option<String>,
    /// The cluster's pod-encryption, which machines get when they join
    #[arg(long, value_name = "MODE", value_parser = ["off", "wireguard"])]
    joining_pod_encryption: Option<String>,
    /// Lifetime of an event after its last write; 0 for no limit
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    pub(crate) event_ttl: Duration,
    /// Name of this server in admin.kubeconfig, in place of its address; it must be in tls-san
    #[arg(long, hide = true, value_name = "NAME", value_parser = domain)]
    pub(crate) kubeconfig_host: Option<String>,
    #[command(flatten)]
    pub(crate) capacity: CapacityFlags,
    #[command(flatten)]
    pub(crate) admission: AdmissionFlags,
    #[command(flatten)]
    pub(crate) identity: Identity,
    #[command(flatten)]
    pub(crate) own_keys: OwnKeys,
    #[command(flatten)]
    pub(crate) audit: AuditFlags,
    #[command(flatten)]
    pub(crate) encryption: EncryptionFlags,
    #[command(flatten)]
    pub(crate) snapshots: SnapshotFlags,
    #[command(flatten)]
    pub(crate) manifests: ManifestFlags,
    #[command(flatten)]
    pub(crate) shutdown: Shutdown,
    #[arg(short, long, action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,
    /// The flags on the command line, each with its values; a switch has none.
    #[arg(skip)]
    pub(crate) given: BTreeMap<String, Vec<OsString>>,
    /// The settings from which the fields were read, as texts.
    #[arg(skip)]
    values: Values,
    /// Whether it runs [for envtest](crate::envtest): it has no nodes, and its data lasts for one suite.
    #[arg(skip)]
    pub(crate) is_for_tests: bool,
}

/// Says why a server with the default flags would not start with this value of a stored setting.
pub(crate) fn check_setting(name: &str, value: &str) -> anyhow::Result<()> {
    Cli::read(["skep-server"])?.serve.with(&Values::from([(name.to_owned(), value.to_owned())])).map(drop)
}

impl Serve {
    /// The settings of the manifests folder. A server for tests has none: that of the machine belongs to another cluster.
    pub(crate) fn manifests(&self, store: &skep_store::Store) -> Option<skep_manifests::Config> {
        self.manifests.config(store.member_id()).filter(|_| !self.is_for_tests)
    }

    /// The settings on the command line that concern other servers, too. Of a file, they only say that it is set.
    pub(crate) fn lines(&self) -> Values {
        let line = |key: &Key| {
            let text = self.given.get(&flag_of(key))?.join(OsStr::new(",")).to_string_lossy().into_owned();
            let text = match key.kind {
                Kind::File => "set".to_owned(),
                // A flag accepts more forms than a file of settings.
                kind => value::normal(kind, &text).unwrap_or(text),
            };
            Some((key.name.to_owned(), text))
        };
        KEYS.iter()
            .filter(|key| key.scope.is_stored() || matches!(key.scope, Scope::Alike | Scope::Shared))
            .filter_map(line)
            .collect()
    }

    /// These flags with `values` for all settings that the store keeps. [`Serve::lines`] stays the same.
    pub(crate) fn with(&self, values: &Values) -> anyhow::Result<Serve> {
        let (lines, mut flags) = (self.lines(), self.given.clone());
        for key in
            KEYS.iter().filter(|key| key.scope.is_stored() && lines.get(key.name) != values.get(key.name))
        {
            match (values.get(key.name).map(String::as_str), key.kind) {
                (None, _) | (Some(""), Kind::List) => flags.remove(&flag_of(key)),
                (Some(list), Kind::List) => {
                    flags.insert(flag_of(key), list.split(',').map(Into::into).collect())
                }
                (Some(value), _) => flags.insert(flag_of(key), vec![value.into()]),
            };
        }
        let mut line = vec![OsString::from("skep-server")];
        for (name, values) in flags {
            let flag = OsString::from(format!("--{name}"));
            line.extend(values.iter().map(|value| [&*flag, value.as_os_str()].join(OsStr::new("="))));
            line.extend(values.is_empty().then_some(flag));
        }
        let cli = Cli::read(line).map_err(|error| {
            anyhow!("{}", error.to_string().trim_start_matches("error: ").lines().next().unwrap_or_default())
        })?;
        Ok(Serve {
            given: self.given.clone(),
            is_for_tests: self.is_for_tests,
            verbose: self.verbose,
            ..cli.serve
        })
    }

    /// All flags with their values, or else their defaults. No flag has a secret as its value: they name files.
    pub(crate) fn in_effect(&self) -> BTreeMap<String, String> {
        let joined = |values: Vec<&OsStr>| values.join(OsStr::new(",")).to_string_lossy().into_owned();
        let entry = |flag: &clap::Arg| {
            let name = flag.get_long()?;
            let stored = KEYS.iter().find(|key| key.scope.is_stored() && flag_of(key) == name);
            let value = match (stored, self.given.get(name)) {
                _ if name == "verbose" => self.verbose.to_string(),
                (Some(key), _) => self.text(key).unwrap_or_default(),
                (None, Some(values)) => joined(values.iter().map(OsString::as_os_str).collect()),
                (None, None) => {
                    joined(flag.get_default_values().iter().map(|value| value.as_os_str()).collect())
                }
            };
            Some((name.to_owned(), value))
        };
        let command = Cli::command();
        command.get_arguments().filter_map(entry).collect()
    }

    /// The value of a setting that the store keeps, or else its default.
    pub(crate) fn text(&self, key: &Key) -> Option<String> {
        self.values.get(key.name).cloned().or(key.default.map(str::to_owned))
    }
}

/// The flag that gives the cluster's value of a setting.
fn flag_of(key: &Key) -> String {
    if key.scope == Scope::Inherited { format!("joining-{}", key.name) } else { key.name.to_owned() }
}

/// Extracts the host name or IP address from a name, an address or a URL.
fn certificate_name(text: &str) -> Result<String, String> {
    let (_, rest) = text.trim().split_once("://").unwrap_or(("", text.trim()));
    let authority = rest.split('/').next().unwrap_or_default();
    let host = match (authority.parse::<IpAddr>(), authority.rsplit_once(':')) {
        (Err(_), Some((host, port))) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    let host = host.trim_matches(['[', ']']);
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*');
    if host.parse::<IpAddr>().is_ok() || !host.is_empty() && host.chars().all(is_name) {
        Ok(host.to_owned())
    } else {
        Err("expected a host name or an address, such as cluster.example.org".to_owned())
    }
}

fn domain(text: &str) -> Result<String, String> {
    match skep_object::names::dns1123_subdomain(text, false).is_empty() {
        true => Ok(text.to_owned()),
        false => Err("expected a lower-case DNS domain such as cluster.local".to_owned()),
    }
}

fn election_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    let is_usable = (Duration::from_millis(500)..=Duration::from_secs(60)).contains(&timeout);
    if is_usable { Ok(timeout) } else { Err("expected 500ms to 1m".to_owned()) }
}

fn sync_period(text: &str) -> Result<Duration, String> {
    let period = parse_duration(text)?;
    if period < Duration::from_secs(1) { Err("expected at least 1s".to_owned()) } else { Ok(period) }
}

fn peer_address(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse().or_else(|_| text.parse().map(|ip: IpAddr| SocketAddr::new(ip, PEER_PORT)));
    match address {
        Ok(address) if !address.ip().is_unspecified() => Ok(address),
        _ => Err("expected an address of this machine such as 192.0.2.1 or [fd00::1]:6444".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_addresses_have_a_default_port() {
        let read = |text: &str| peer_address(text).map(|address| address.to_string());
        assert_eq!(read("192.0.2.1"), Ok("192.0.2.1:6444".to_owned()));
        assert_eq!(read("192.0.2.1:7000"), Ok("192.0.2.1:7000".to_owned()));
        assert_eq!(read("fd00::1"), Ok("[fd00::1]:6444".to_owned()));
        for wrong in ["0.0.0.0", "[::]:6444", "example.com", "192.0.2.1:port", ""] {
            assert!(read(wrong).unwrap_err().contains("address of this machine"), "{wrong}");
        }
    }

    #[test]
    fn certificates_have_names_and_no_urls() {
        let names = |line: &str| {
            let cli = Cli::read(["skep-server", "--tls-san", line]);
            cli.map(|cli| cli.serve.tls_sans).map_err(|error| error.to_string())
        };
        for (line, expected) in [
            ("a.example", &["a.example"][..]),
            ("a.example, *.b.example.,192.0.2.1", &["a.example", "*.b.example", "192.0.2.1"]),
            ("https://a.example:6443/", &["a.example"]),
            ("[2001:db8::1]:6443,2001:db8::2,[2001:db8::3]", &["2001:db8::1", "2001:db8::2", "2001:db8::3"]),
        ] {
            assert_eq!(names(line).unwrap(), expected, "{line}");
        }
        for wrong in ["a b", "b\u{fc}cher.example", "a,,b", ""] {
            assert!(names(wrong).unwrap_err().contains("--tls-san"), "{wrong:?}");
        }
    }

    #[test]
    fn switches_are_read_as_by_kubernetes() {
        let scheduler =
            |value: &str| Cli::read(["skep-server", "--scheduler", value]).map(|cli| cli.serve.scheduler);
        for (value, expected) in [("True", true), ("1", true), ("FALSE", false), ("f", false)] {
            assert_eq!(scheduler(value).unwrap(), expected, "{value}");
        }
        assert!(scheduler("maybe").is_err());
    }

    #[test]
    fn election_timeouts_have_bounds() {
        assert_eq!(election_timeout("5s"), Ok(Duration::from_secs(5)));
        for wrong in ["10ms", "2m", "soon"] {
            assert!(election_timeout(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn autoscalers_do_not_run_without_pause() {
        assert_eq!(sync_period("1s"), Ok(Duration::from_secs(1)));
        for wrong in ["0", "-15s", "999ms"] {
            assert_eq!(sync_period(wrong), Err("expected at least 1s".to_owned()), "{wrong}");
        }
    }

    #[test]
    fn given_settings_are_noted() {
        let given = |line: &str| serde_json::json!(Cli::read(line.split(' ')).unwrap().serve.lines());
        assert_eq!(given("skep-server --secure-port 1 --snapshot-retention 1"), serde_json::json!({}));
        let line = "skep-server --cluster-domain cluster.local --cluster-dns= --gateway=1 --client-ca-file=/a --joining-hardening=cis";
        let expected = serde_json::json!({
            "cluster-domain": "cluster.local", "cluster-dns": "", "gateway": "true", "client-ca-file": "set", "hardening": "cis",
        });
        assert_eq!(given(line), expected);
    }

    #[test]
    fn flags_in_effect_include_defaults_and_the_values_of_the_cluster() {
        let flags =
            Cli::read("skep-server -v --tls-san a --tls-san b --gateway false".split(' ')).unwrap().serve;
        let all = flags.with(&Values::from([("gateway".to_owned(), "true".to_owned())])).unwrap().in_effect();
        for (name, value) in [("verbose", "1"), ("tls-san", "a,b"), ("gateway", "true"), ("event-ttl", "1h")]
        {
            assert_eq!(all[name], value, "{name}");
        }
    }

    #[test]
    fn the_clusters_values_replace_only_their_own_flags() {
        let flags = |more: &str| {
            let line = format!("skep-server -vv --tls-san a,b --tls-san c --manifests-dir= {more}");
            Cli::read(line.split(' ')).unwrap().serve
        };
        let first = flags(
            "--service-account-issuer=a --service-account-issuer=b --controllers -job-controller --external-ip-ranges=",
        );
        let second = flags("--gateway true --service-account-issuer c").with(&first.lines()).unwrap();
        assert_eq!(second.lines()["gateway"], "true");
        assert_eq!(format!("{:?}", Serve { given: first.given.clone(), ..second }), format!("{first:?}"));
    }
}

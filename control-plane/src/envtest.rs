//! The server in place of the etcd and the kube-apiserver that controller-runtime's envtest starts. The name of the program selects the role.
//!
//! This etcd only answers the health check, and tells its data directory. The server keeps its data there, so that the data lasts as long
//! as envtest expects.

use crate::flags::Cli;
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

/// The variable with the value of `--controllers`.
const CONTROLLERS: &str = "SKEP_ENVTEST_CONTROLLERS";
/// The header in which this etcd names its data directory.
const DATA_DIR: &str = "skep-data-dir: ";
/// Time limit for each step of an exchange with it.
const TIMEOUT: Option<Duration> = Some(Duration::from_secs(5));

/// The beginnings of flags of kube-apiserver that change nothing for its clients.
const IGNORED: &str = "alsologtostderr enable-aggregator-routing enable-bootstrap-token-auth endpoint-reconciler-type etcd- insecure- \
    kubelet- logtostderr profiling storage- vmodule watch-cache";

/// The values of each flag.
type Flags = BTreeMap<String, Vec<String>>;

/// Reads flags in the forms `--name=value`, `--name value` and `--name`. With `--help`, which envtest asks first, the program exits.
fn flags(line: &[OsString]) -> Flags {
    let mut words =
        line.iter().skip(1).map(|word| word.to_string_lossy()).filter(|word| !word.is_empty()).peekable();
    let mut flags = Flags::new();
    while let Some(word) = words.next() {
        let word = word.trim_start_matches('-');
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, value.into()),
            None => (word, words.next_if(|next| !next.starts_with('-')).unwrap_or("true".into())),
        };
        flags.entry(name.to_owned()).or_default().push(value.into_owned());
    }
    if ["help", "h", "version"].iter().any(|name| flags.contains_key(*name)) {
        println!("skep-server {} for envtest", env!("CARGO_PKG_VERSION"));
        println!("See /usr/share/skep/manual/testing.md in Skep's package.");
        std::process::exit(0);
    }
    flags
}

fn first<'a>(flags: &'a Flags, name: &str) -> Result<&'a str> {
    let value = flags.get(name).and_then(|values| values.first()?.split(',').next());
    value.with_context(|| format!("--{name} is missing: this program is to be started by envtest"))
}

/// The address in the first URL of a flag.
fn address<'a>(flags: &'a Flags, name: &str) -> Result<&'a str> {
    Ok(first(flags, name)?.trim_start_matches("http://").trim_end_matches('/'))
}

/// The lines of the head of an HTTP message.
fn head(stream: &TcpStream) -> Vec<String> {
    let _ = stream.set_read_timeout(TIMEOUT);
    let lines = BufReader::new(std::io::Read::take(stream, 16 << 10)).lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).collect()
}

/// Answers every request as healthy, until a signal ends the process.
pub(crate) fn etcd(line: &[OsString]) -> Result<()> {
    let flags = flags(line);
    let (address, dir) =
        (address(&flags, "listen-client-urls")?, std::path::absolute(first(&flags, "data-dir")?)?);
    let listener = TcpListener::bind(address).with_context(|| format!("cannot listen at {address}"))?;
    for mut stream in listener.incoming().flatten() {
        head(&stream);
        let _ =
            write!(stream, "HTTP/1.0 200 OK\r\n{DATA_DIR}{}\r\n\r\n{{\"health\":\"true\"}}", dir.display());
    }
    Ok(())
}

/// The data directory of the etcd at an address, if that is this program.
fn data_dir(address: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.write_all(b"GET /health HTTP/1.0\r\n\r\n").ok()?;
    head(&stream).iter().find_map(|line| Some(line.strip_prefix(DATA_DIR)?.to_owned()))
}

/// The server's command line for that of a kube-apiserver.
pub(crate) fn api_server(line: &[OsString]) -> Result<Cli> {
    let flags = flags(line);
    let dir = address(&flags, "etcd-servers").ok().and_then(data_dir);
    let controllers = std::env::var(CONTROLLERS).unwrap_or_default();
    controllers.parse::<skep_controllers::Selection>().map_err(anyhow::Error::msg).context(CONTROLLERS)?;
    let mut cli = Cli::read(translated(flags, dir, &controllers)?)?;
    cli.serve.is_for_tests = true;
    Ok(cli)
}

fn translated(mut flags: Flags, data_dir: Option<String>, controllers: &str) -> Result<Vec<String>> {
    let certificates = first(&flags, "cert-dir")?.to_owned();
    // kube-apiserver has it off by default.
    let enabled = flags.get("enable-admission-plugins").map(|all| all.join(","));
    if !enabled.is_some_and(|all| all.contains("NodeRestriction")) {
        flags.entry("disable-admission-plugins".to_owned()).or_default().push("NodeRestriction".to_owned());
    }
    for (name, value) in [
        ("data-dir", format!("{}/skep", data_dir.as_ref().unwrap_or(&certificates))),
        ("tls-cert-file", format!("{certificates}/apiserver.crt")),
        ("tls-private-key-file", format!("{certificates}/apiserver.key")),
        ("controllers", controllers.to_owned()),
        ("scheduler", "false".to_owned()),
        ("local-volumes", "false".to_owned()),
        ("cluster-dns", String::new()),
    ] {
        flags.entry(name.to_owned()).or_insert(vec![value]);
    }
    let mut line = vec!["skep-server".to_owned()];
    for (name, values) in flags {
        let list = values.join(",");
        match (&*name, &*list) {
            ("cert-dir" | "v", _)
            | ("allow-privileged", "true")
            | ("authorization-mode", "RBAC" | "Node,RBAC" | "RBAC,Node") => {}
            ("allow-privileged" | "authorization-mode", _) => {
                bail!("Skep cannot run with --{name}={list}: remove that flag")
            }
            ("feature-gates", _) => skep_settings::feature_gates::check(&list).map_err(anyhow::Error::msg)?,
            ("runtime-config", _) => check_versions(&list)?,
            ("enable-admission-plugins" | "disable-admission-plugins", _) => {
                line.push(format!("--{name}={list}"))
            }
            _ if IGNORED.split(' ').any(|start| name.starts_with(start)) => {}
            _ => line.extend(values.iter().map(|value| format!("--{name}={value}"))),
        }
    }
    Ok(line)
}

/// Refuses to turn off what is served. A version that is not served only gets a warning: suites ask for it for the sake of older servers,
/// and a test that needs it fails with its name.
fn check_versions(list: &str) -> Result<()> {
    let served: Vec<String> =
        skep_kinds::builtin().iter().map(|row| row.gvk.group_version().to_string()).collect();
    for entry in list.split(',').filter(|entry| !entry.is_empty()) {
        let (name, value) = entry.split_once('=').unwrap_or((entry, "true"));
        let is_served = served.iter().any(|version| version == name || format!("api/{version}") == name);
        match (value == "true", is_served) {
            (true, false) => eprintln!(
                "skep-server: --runtime-config {entry} has no effect: Skep serves only stable versions"
            ),
            (false, true) => bail!("Skep cannot turn {name} off: remove it from --runtime-config"),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(more: &str) -> Result<Vec<String>, String> {
        let line: Vec<OsString> =
            format!("kube-apiserver --cert-dir /c {more}").split(' ').map(Into::into).collect();
        let line = translated(flags(&line), None, "").map_err(|error| error.to_string())?;
        Cli::read(&line).map_err(|error| error.to_string())?;
        Ok(line)
    }

    #[test]
    fn flags_are_passed_on_ignored_or_refused_by_name() {
        let line = read(
            "--allow-privileged --etcd-servers=http://a --disable-admission-plugins=ServiceAccount --secure-port=7 \
             --feature-gates=DynamicResourceAllocation=true --runtime-config=resource.k8s.io/v1beta2=true,apps/v1",
        );
        for flag in [
            "--data-dir=/c/skep",
            "--disable-admission-plugins=ServiceAccount,NodeRestriction",
            "--secure-port=7",
        ] {
            assert!(line.as_ref().unwrap().iter().any(|word| word == flag), "{flag}: {line:?}");
        }
        for (flag, name) in [
            ("--authorization-mode=AlwaysAllow", "AlwaysAllow"),
            ("--feature-gates=AllAlpha=true", "AllAlpha"),
            ("--runtime-config=apps/v1=false", "apps/v1"),
            ("--token-auth-file=/t", "token-auth-file"),
        ] {
            assert!(read(flag).unwrap_err().contains(name), "{flag}");
        }
    }
}

//! The server in place of the etcd and the kube-apiserver that controller-runtime's envtest starts. The name of the program selects the role.
//!
//! This etcd only answers the health check, and tells its data directory. The server keeps its data there, so that the data lasts as long
//! as envtest expects.

use crate::flags::Cli;
use anyhow::{Context, Result};
use clap::{ArgAction, CommandFactory};
use skep_foreign_flags::{Program, Translation};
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

/// The values of each flag.
type Flags = BTreeMap<String, Vec<String>>;

/// Reads the flags. With `--help`, which envtest asks first, the program exits.
fn flags(line: &[OsString]) -> Flags {
    let words = line.iter().map(|word| word.to_string_lossy().into_owned()).filter(|word| !word.is_empty());
    let mut flags = Flags::new();
    for (name, value) in skep_foreign_flags::flags(&words.skip(1).collect::<Vec<_>>()) {
        flags.entry(name).or_default().push(value);
    }
    if ["help", "h", "version"].iter().any(|name| flags.contains_key(*name)) {
        println!("skep-server {} for envtest", env!("CARGO_PKG_VERSION"));
        println!("See /usr/share/skep/manual/docker.md#envtest in Skep's package.");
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
    cli.serve.admission.allow_external_ips();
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
        ("snapshot-interval", "0".to_owned()),
    ] {
        // Without these files, the server makes a certificate, as kube-apiserver does.
        if !name.starts_with("tls-") || std::path::Path::new(&value).exists() {
            flags.entry(name.to_owned()).or_insert(vec![value]);
        }
    }
    let (command, mut translation) = (Cli::command(), Translation::default());
    let mut line = vec!["skep-server".to_owned()];
    for (name, mut values) in flags {
        // envtest repeats a flag for each value that a suite appends. kube-apiserver joins those of a list, and takes the last of others.
        let own = command.get_arguments().find(|flag| flag.get_long() == Some(&name));
        if own.is_none() || name.ends_with("-admission-plugins") {
            values.retain(|value| !value.is_empty());
            values.dedup();
            values = vec![values.join(",")];
        } else if own.is_some_and(|flag| !matches!(flag.get_action(), ArgAction::Append)) {
            values.drain(..values.len() - 1);
        }
        let words = values.iter().map(|value| format!("--{name}={value}"));
        match own {
            Some(_) => line.extend(words),
            None => translation.arguments(Program::ApiServer, &words.collect::<Vec<_>>()),
        }
    }
    for difference in translation.differences().map_err(anyhow::Error::msg)? {
        eprintln!("skep-server: {difference}");
    }
    for (name, values) in translation.settings() {
        line.push(format!("--{name}={}", values.join(",")));
    }
    Ok(line)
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
            "--allow-privileged --etcd-servers=http://a --disable-admission-plugins=ServiceAccount --secure-port=6 --secure-port=7 \
             --token-auth-file=/t --event-ttl=1m --feature-gates=APIServerIdentity=false --bind-address=127.0.0.1 --bind-address=0.0.0.0 \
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
            ("--authorization-mode=AlwaysAllow", "authorization-mode"),
            ("--feature-gates=AllAlpha=true", "AllAlpha"),
            ("--runtime-config=apps/v1=false", "apps/v1"),
            ("--made-up=1", "made-up"),
        ] {
            assert!(read(flag).unwrap_err().contains(name), "{flag}");
        }
    }

    #[test]
    fn the_table_passes_on_exactly_the_flags_that_kube_apiserver_has_too() {
        let own = ["check-upgrade", "data-dir", "kubeconfig-host", "verbose"];
        let command = Cli::command();
        let names = command.get_arguments().filter_map(clap::Arg::get_long);
        let others = names.filter(|name| {
            skep_settings::find(name).is_none() && !own.contains(name) && !name.starts_with("joining-")
        });
        assert_eq!(others.collect::<std::collections::BTreeSet<_>>(), skep_foreign_flags::passed_flags());
    }
}

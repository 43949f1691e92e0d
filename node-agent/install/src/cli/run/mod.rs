//! `skep run`: prepares a program's files and command line, and replaces itself by the program (exec).

mod additions;
mod bolt;
pub(super) mod containerd;
mod damage;
mod dns_user;
pub(super) mod loopback;
pub(super) mod lost_registries;
mod registries_yaml;

use super::init::{issue_credentials, server_url};
use super::record::{Record, Role};
use super::servers::{member, peer_address};
use super::{address, check, forwarding, kubeconfigs, machine_runtime, programs};
use crate::cluster::Node;
use crate::{Paths, Settings, commands, files, hardening};
use anyhow::{Context, Result, bail};
use skep_base::addresses;
use skep_settings::import::ImportFlags;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A program of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Program {
    /// The container runtime
    Containerd,
    /// The control plane
    Server,
    /// The DNS server of the node
    Dns,
    /// The node agent
    Agent,
}

/// Replaces this process by the program; returns only when that fails.
pub(super) fn run(paths: &Paths, program: Program) -> Result<()> {
    let mut record = Record::existing(paths)?;
    let settings = record.settings(paths)?;
    let cluster = record.cluster(&settings)?;
    let dual_stack = cluster.cluster_cidr.contains(',');
    record.node.ips = address::of_node(paths, &settings, record.role, &record.node.ips, dual_stack)?;
    let (node, mut node_files) = (&record.node, machine_runtime::node_files(paths));
    node_files.server_socket.take_if(|_| record.role == Role::Worker);
    let mut variables = Vec::new();
    if address::configured(&settings, record.role)?.is_none() {
        variables.push((addresses::CHOSEN, node.ip_list().into()));
    }
    match program {
        Program::Containerd if paths.machine_runtime().exists() => {
            bail!(
                "this node uses the container runtime at {}: start that one",
                node_files.containerd_socket.display()
            )
        }
        Program::Containerd => containerd::run(paths, &settings, &record),
        Program::Server if record.role == Role::Worker => {
            bail!(
                "this machine has no server: to make it one, run the command that `skep token create --server --print-join-command` \
                 prints on a server"
            )
        }
        Program::Server if member::has_lost_data(paths, &record) => {
            bail!(
                "{} has no data, so this machine's server cannot start: if its disk is not mounted, mount it. If the data is lost, run \
                 `skep reset`, then join the other servers again, or restore a snapshot",
                paths.store().display()
            )
        }
        Program::Server => {
            files::private_dir(&paths.data())?;
            hardening::prepare_server(&settings, &paths.data())?;
            let mut settings = with_address(settings, node)?;
            if let Err(error) = announce_server(paths, server_url(&settings, node)?) {
                eprintln!(
                    "the node of this machine may still look for its server at the former address: {error:#}"
                );
            }
            peer_address::add(paths, &mut settings, &record)?;
            if paths.is_container() {
                // Other containers find this one by its name, also after it has got another address.
                let name =
                    super::init::host_name().ok().filter(|name| crate::settings::value::is_dns_name(name));
                settings.set("tls-san", [settings.values("tls-san"), name.as_slice()].concat())?;
            }
            let proxy =
                crate::proxy::environment(&settings, &record.cluster, node, |name| std::env::var(name).ok());
            variables.extend(proxy.into_iter().map(|(name, value)| (name, value.into())));
            exec_daemon(paths, "skep-server", &commands::server(&paths.data(), &settings), &variables)
        }
        Program::Dns => {
            files::private_dir(&node_files.dns_data)?;
            let kubeconfig = node_files.credentials.join("dns.kubeconfig");
            if !kubeconfig.exists() {
                eprintln!("waiting for {}, which the agent requests", kubeconfig.display());
            }
            while !kubeconfig.exists() {
                std::thread::sleep(Duration::from_millis(50));
            }
            let mut arguments = commands::dns(&cluster, node, &node_files, &settings);
            if nix::unistd::geteuid().is_root() {
                let (user, group) = dns_user::find();
                dns_user::give_files((user, group), &node_files.dns_data, &kubeconfig)?;
                arguments.push(format!("--user={user}:{group}").into());
            }
            exec_daemon(paths, "skep-dns", &arguments, &variables)
        }
        Program::Agent => {
            // Earlier versions wrote none. The disk may be full.
            if let Err(error) = Record::existing(paths)?.keep_copy(paths) {
                eprintln!("{error:#}");
            }
            machine_runtime::check_unchanged(paths, &settings)?;
            let plugin = programs::find(paths, "skep-cni").with_context(|| programs::missing("skep-cni"))?;
            loopback::provide(paths, &plugin, &node_files.cni_bin)?;
            std::fs::create_dir_all(&node_files.agent_data)
                .with_context(|| format!("cannot create {}", node_files.agent_data.display()))?;
            forwarding::save(paths)?;
            if hardening::is_cis(&settings)
                && let Err(error) = check::restrict_files(paths, record.role)
            {
                eprintln!("{error:#}; `skep check` shows what fails");
            }
            if record.role == Role::Server {
                link_admin(paths)?;
                variables.push((skep_settings::ISSUED_AT_START, jiff::Timestamp::now().to_string().into()));
                // Another server may still accept those that the node has.
                if let Err(error) = issue_credentials(paths, &record) {
                    eprintln!("{error:#}");
                }
            }
            if ["otlp-metrics-url", "otlp-flows-url"].iter().any(|url| settings.text(url).is_some()) {
                let proxy = crate::proxy::environment(&settings, &record.cluster, node, |name| {
                    std::env::var(name).ok()
                });
                variables.extend(proxy.into_iter().map(|(name, value)| (name, value.into())));
            }
            exec_daemon(
                paths,
                "skep-agent",
                &commands::agent(&cluster, node, &node_files, &settings),
                &variables,
            )
        }
    }
}

/// Replaces this process by `skep-server import`; returns only when that fails.
pub(super) fn import(paths: &Paths, flags: ImportFlags) -> Result<()> {
    let ImportFlags { kubeconfig, context, output, .. } = flags;
    let mut arguments: Vec<OsString> = vec!["import".into(), "--kubeconfig".into(), kubeconfig.into()];
    arguments.extend(context.map(|name| format!("--context={name}").into()));
    arguments.extend(output.map_or(vec!["--check".into()], |file| vec!["--output".into(), file.into()]));
    exec_daemon(paths, "skep-server", &arguments, &[])
}

/// The settings, with the node's first address as `advertise-address` unless that is set.
fn with_address(mut settings: Settings, node: &Node) -> Result<Settings> {
    if let (None, Some(ip)) = (settings.text("advertise-address"), node.ips.first()) {
        settings.set("advertise-address", [ip.to_string()])?;
    }
    Ok(settings)
}

/// Tells the machine's node the URL of its server, which is another one after the machine got another address.
fn announce_server(paths: &Paths, url: String) -> Result<()> {
    let mut record = Record::existing(paths)?;
    if record.server == url {
        return Ok(());
    }
    kubeconfigs::set_server(paths, &record.server, &url)?;
    record.server = url;
    record.write(paths)
}

/// Links `/etc/kubernetes/admin.conf` to the administrator's kubeconfig. A copy would become outdated, because the server
/// renews that file while it runs.
pub(super) fn link_admin(paths: &Paths) -> Result<()> {
    let (file, link) = (paths.server_admin(), paths.admin());
    if std::fs::read_link(&link).is_ok_and(|to| to == file) {
        return Ok(());
    }
    files::link(&link, &file)
}

fn exec_daemon(
    paths: &Paths,
    name: &str,
    arguments: &[OsString],
    variables: &[(&str, OsString)],
) -> Result<()> {
    let program = programs::find(paths, name).with_context(|| programs::missing(name))?;
    Err(exec(&program, arguments, variables))
}

/// Replaces this process by a program; returns why that fails.
fn exec(program: &Path, arguments: &[OsString], variables: &[(&str, OsString)]) -> anyhow::Error {
    let error = Command::new(program)
        .arg0(title(program))
        .args(arguments)
        .envs(variables.iter().map(|(name, value)| (name, value)))
        .exec();
    anyhow::Error::new(error).context(format!("cannot run {}", program.display()))
}

/// The first argument of a program. Longhorn installs its CSI driver only if it finds a process whose first argument ends in `/kubelet`.
/// With a space in that argument, `pidof` still finds the agent by its own name.
fn title(program: &Path) -> OsString {
    let mut title = OsString::from(program);
    if program.ends_with("skep-agent") {
        title.push(" as/kubelet");
    }
    title
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_conf_follows_renewed_credentials() {
        let dir = std::env::temp_dir().join(format!("skep-admin-{}", std::process::id()));
        let paths = Paths::below(&dir);
        files::replace(&paths.server_admin(), b"first", 0o600).unwrap();
        files::replace(&paths.admin(), b"a copy of an older version", 0o600).unwrap();
        link_admin(&paths).unwrap();
        link_admin(&paths).unwrap();
        files::replace(&paths.server_admin(), b"renewed", 0o600).unwrap();
        assert_eq!(std::fs::read(paths.admin()).unwrap(), b"renewed");
        std::fs::remove_dir_all(dir).unwrap();
    }
}

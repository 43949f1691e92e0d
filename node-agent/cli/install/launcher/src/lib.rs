//! `skep run`: prepares a program's files and command line, and replaces itself by the program (exec).

pub mod containerd;
mod dns_user;
pub mod upgrade;

use self::containerd::{logins, loopback, own_shim, takeover};
use anyhow::{Context, Result, bail};
use skep_base::addresses;
use skep_configuration::cluster::Node;
use skep_configuration::{Paths, Settings, commands, files, hardening};
use skep_local_node::own_node::{host_name, issue_credentials, link_admin, server_url};
use skep_local_node::programs::exec_daemon;
use skep_local_node::record::{Record, Role};
use skep_local_node::servers::{member, peer_address};
use skep_local_node::{address, forwarding, kubeconfigs, machine_runtime, programs};
use std::time::Duration;

/// A program of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Program {
    /// The container runtime
    Containerd,
    /// The control plane
    Server,
    /// The DNS server of the node
    Dns,
    /// The node agent
    Agent,
}

/// Replaces this process by the program; returns only when that fails. `restrict_files` gives the files of a machine the modes that the
/// level of hardening `cis` requires.
pub fn run(paths: &Paths, program: Program, restrict_files: fn(&Paths, Role) -> Result<()>) -> Result<()> {
    // First, because this version may be unable to read the settings.
    upgrade::run_former(paths)?;
    let mut record = Record::existing(paths)?;
    let settings = record.settings(paths)?;
    let cluster = record.cluster(&settings)?;
    let dual_stack = cluster.cluster_cidr.contains(',');
    // containerd needs no address, and systemd waits for its start.
    if program != Program::Containerd {
        address::await_interface(&settings, Duration::MAX)?;
    }
    if program != Program::Containerd || settings.text(address::INTERFACE).is_none() {
        record.node.ips = address::of_node(paths, &settings, record.role, &record.node.ips, dual_stack)?;
    }
    let (node, mut node_files) = (&record.node, machine_runtime::node_files(paths));
    node_files.server_socket.take_if(|_| record.role == Role::Worker);
    let mut variables = Vec::new();
    if settings.text(address::INTERFACE).is_none() && address::configured(&settings, record.role)?.is_none() {
        variables.push((addresses::CHOSEN, node.ip_list().into()));
    }
    match program {
        Program::Containerd if paths.machine_runtime().exists() => {
            bail!(
                "this node uses the container runtime at {}: start that one",
                node_files.containerd_socket.display()
            )
        }
        Program::Containerd => containerd::start::run(paths, &settings, &record),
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
                    host_name().ok().filter(|name| skep_configuration::settings::value::is_dns_name(name));
                settings.set("tls-san", [settings.values("tls-san"), name.as_slice()].concat())?;
            }
            let proxy = skep_configuration::proxy::environment(&settings, &record.cluster, node, |name| {
                std::env::var(name).ok()
            });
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
            // An upgrade of Skep does not restart containerd.
            if !paths.machine_runtime().exists() {
                own_shim::refresh(paths);
            }
            std::fs::create_dir_all(&node_files.agent_data)
                .with_context(|| format!("cannot create {}", node_files.agent_data.display()))?;
            forwarding::save(paths)?;
            if hardening::is_cis(&settings)
                && let Err(error) = restrict_files(paths, record.role)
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
                let proxy =
                    skep_configuration::proxy::environment(&settings, &record.cluster, node, |name| {
                        std::env::var(name).ok()
                    });
                variables.extend(proxy.into_iter().map(|(name, value)| (name, value.into())));
            }
            let mut arguments = commands::agent(&cluster, node, &node_files, &settings);
            if !paths.machine_runtime().exists() {
                arguments.extend(["--host-logins".into(), logins::file(paths).into()]);
            }
            if takeover::applies(paths) && paths.is_machine() {
                arguments.extend(["--skep-program".into(), std::env::current_exe()?.into()]);
            }
            exec_daemon(paths, "skep-agent", &arguments, &variables)
        }
    }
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

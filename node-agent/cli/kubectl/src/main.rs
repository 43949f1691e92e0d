//! kubectl-skep: plugin that provides `kubectl skep`.

mod agents;
mod capture;
mod check;
mod completion;
mod connection;
mod exit;
mod flows;
mod holders;
mod manifests;
mod map;
mod network;
mod output;
mod past;
mod period;
mod pods;
mod policy;
mod render;
mod trace;
mod unreachable;
mod volume;
mod why;

use anyhow::{Result, bail};
use clap::{CommandFactory as _, Parser, Subcommand, ValueEnum};
use connection::ConnectionOptions;
use exit::ExitCodes;
use futures::StreamExt as _;
use render::NodeResponse;
use skep_client::servers::short_lived::{connect, remember};
use skep_client::{Client as _, Collection, Config, ConfigError, HttpClient, ListOptions, pod_cidrs};
use skep_object::well_known::GATEWAY_MANAGED;
use skep_routes::{Name, pod};
use skep_views::{Header, View as _};
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

const AGENT: &str = "kubectl-skep";

/// Number of concurrent requests to nodes.
const AT_ONCE: usize = 16;

/// Commands for Skep clusters that kubectl does not have.
#[derive(Parser)]
#[command(name = "kubectl skep", bin_name = "kubectl skep", version, args_override_self = true)]
struct Flags {
    #[command(flatten)]
    connection: ConnectionOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the state of the dataplane on each node, and its problems.
    ///
    /// Lists excluded nodes and problems first. Exits with code 3 if there are any, and with code 1 if something could not be checked.
    /// Requires permission to get nodes/traffic and, unless nodes are named, to list nodes and Secrets and to get ConfigMaps. On other
    /// Kubernetes distributions, all commands need nodes/proxy instead of nodes/traffic.
    Status {
        /// Node names; default: all nodes.
        nodes: Vec<String>,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: Output,
        /// Also list the eBPF programs and the usage of maps.
        #[arg(long)]
        details: bool,
        #[command(flatten)]
        codes: ExitCodes,
    },
    /// Show connections, drops and DNS queries, live or of the last week.
    ///
    /// Prints a line for each TCP connection, dropped packet and DNS query of a pod, until Ctrl-C is pressed. Times are UTC. On a terminal,
    /// long pod names are shortened. Requires permission to get nodes/traffic and, unless nodes are named, to list nodes. With permission
    /// to list pods, more addresses are shown as pod names. With --since, prints the sums of each minute or hour, and the failures and drops,
    /// and exits. Whoever may only get pods/traffic in the namespace sees its traffic; that also holds for map, top and why.
    Flows(flows::Options),
    /// Show the traffic between workloads as a map in the browser.
    ///
    /// The map shows workloads and Services with connections, bytes, requests, their times, errors and refusals. The page is served on
    /// 127.0.0.1 until Ctrl-C is pressed. Requires permission to list nodes and to get nodes/traffic. With permission to list pods, more
    /// addresses are shown as pod names.
    Map(map::Options),
    /// Show workloads by requests, errors, latency and bytes.
    ///
    /// On a terminal, the table is updated until Ctrl-C is pressed; otherwise it is printed once. Requests are those that a workload serves,
    /// if its pods or namespace have the annotation skep.dev/request-metrics=true. Requires the same permissions as map.
    Top(map::top::Options),
    /// Write the packets of a pod as pcapng, to a file or into Wireshark.
    ///
    /// The capture has all packets that the pod sends and receives, and on a second interface those that Skep drops, with the reason as a
    /// comment. Requires the ClusterRole skep:packet-capturer, in the cluster or in the pod's namespace.
    Capture(capture::Options),
    /// Suggest or check network policies by recorded connections.
    #[command(subcommand)]
    Policy(policy::Action),
    /// Show why a connection or a URL works or fails.
    ///
    /// Prints one line for each step of the connection's first packet, with the Service, policy, route or process that decides the step. No
    /// packet is sent to the server. Exits with code 3 if the connection fails, and with code 1 if that is uncertain. Requires permission
    /// to get nodes/traffic, pods and services, and to list pods and endpointslices. For a URL, the steps lead from its address through
    /// the gateway to a pod; that requires permission to list services, too.
    Trace(trace::Options),
    /// Name the cause of an incident, or show why a pod waits for a node.
    ///
    /// Follows the slow or failing dependencies of a Service, workload, Ingress or pod. Prints the cause, its evidence, the next step, and
    /// what could not be seen. Requires the ClusterRoles skep:traffic-viewer and view. Requests are seen if their pods or namespaces have
    /// the annotation skep.dev/request-metrics=true. Exits with code 3 if it names a problem, and with code 1 if the answer is unknown.
    ///
    /// For a pod without a node, or with --scheduling, evaluates the scheduler's filters and scores now: the nodes that each filter removes,
    /// the best scores, and the changes that would make a node feasible. That requires only permission to get the pod. Names and details of
    /// nodes need permission to list nodes.
    Why(why::Options),
    /// List local volumes, or move them to another node.
    #[command(subcommand)]
    Volume(volume::Action),
    /// Show what Skep would make of the objects of any cluster.
    #[command(subcommand)]
    Check(check::Subject),
    /// Print the completion script of kubectl-skep for a shell.
    ///
    /// The script completes direct calls of kubectl-skep. kubectl's own completion covers `kubectl skep` if an executable
    /// kubectl_complete-skep is on the PATH that runs `kubectl-skep __complete "$@"`. The package installs both.
    Completion {
        /// Shell for which to print the script.
        shell: clap_complete::Shell,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Tables.
    Table,
    /// The answers of the nodes or of the server.
    Json,
}

fn main() -> ExitCode {
    let Err(error) = start() else { return ExitCode::SUCCESS };
    let code = exit::code(&error);
    // A finding is no failure of this program, so it gets no backtrace.
    if code == exit::PROBLEM {
        eprintln!("Error: {error:#}");
    } else {
        eprintln!("Error: {error:?}");
    }
    code.into()
}

fn start() -> Result<()> {
    let mut words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    if words.next().is_some_and(|word| word == completion::ARGUMENT) {
        output::write(&mut std::io::stdout(), &completion::answer(Flags::command(), &Vec::from_iter(words)))?;
        return Ok(());
    }
    let flags = Flags::parse();
    if let Command::Completion { shell } = flags.command {
        return print_completion(shell);
    }
    let namespace = flags.connection.namespace.clone();
    let namespace = namespace.as_deref();
    if let Command::Check(check::Subject::Ingresses(options)) = &flags.command
        && !options.files.is_empty()
    {
        return check::of_files(options, namespace);
    }
    let names_server = flags.connection.names_server();
    let config = flags.connection.config()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let Some(cache) = cache(&config.server).filter(|_| !names_server) else {
            return run(flags.command, &config, &client(&config)?, namespace).await;
        };
        let client = connect(&config, AGENT, &cache).await?;
        futures::future::join(run(flags.command, &config, &client, namespace), remember(&client, &cache))
            .await
            .0
    })
}

/// `namespace` is that of the command line.
async fn run(command: Command, config: &Config, client: &HttpClient, namespace: Option<&str>) -> Result<()> {
    match command {
        Command::Status { nodes, output, details, codes } => {
            let asked = (fetch_reports(client, nodes.clone()), network::Loss::read(client, &nodes));
            let (responses, mut loss) = futures::future::join(asked.0, asked.1).await;
            let (responses, lossy) = (responses?, loss.warnings());
            // Their own warning says why they count no packets.
            let limited =
                responses.iter().filter(|one| one.report.as_ref().is_ok_and(|it| it.limitation.is_some()));
            limited.for_each(|one| loss.leave_out(&one.node));
            show_status(&responses, output, details)?;
            render::limitations(&responses).iter().for_each(|text| eprintln!("{}", output::warning(text)));
            if let Some(note) = unreachable::never_answered(render::findings(&responses)) {
                eprintln!("{}", output::fill("Note: ", &output::printable_line(&note)));
            }
            lossy.iter().for_each(|text| eprintln!("{}", output::warning(text)));
            loss.print_unknown();
            let (warnings, is_complete) = show_warnings(client, !nodes.is_empty()).await;
            status_result(&responses, warnings + lossy.len(), is_complete && loss.is_complete(), codes)
        }
        Command::Check(check::Subject::Ingresses(options)) => {
            check::of_cluster(client, &options, namespace).await
        }
        Command::Flows(options) => flows::run(config, client, &options).await,
        Command::Map(options) => map::run(client, &config.namespace, &options).await,
        Command::Top(options) => map::top::run(client, &config.namespace, &options).await,
        Command::Capture(options) => capture::run(client, &config.namespace, &options).await,
        Command::Policy(action) => policy::run(client, &config.namespace, &action).await,
        Command::Trace(options) => trace::run(client, &config.namespace, &options).await,
        Command::Volume(action) => volume::run(client, namespace, &config.namespace, &action).await,
        Command::Why(options) => why::run(client, &config.namespace, &options).await,
        Command::Completion { shell } => print_completion(shell),
    }
}

fn print_completion(shell: clap_complete::Shell) -> Result<()> {
    output::write(&mut std::io::stdout(), &completion::script(Flags::command(), shell))?;
    Ok(())
}

/// A client with a connection of its own.
fn client(config: &Config) -> Result<HttpClient, ConfigError> {
    HttpClient::new(config, AGENT)
}

fn show_status(responses: &[NodeResponse], output: Output, details: bool) -> Result<()> {
    let text = match output {
        Output::Table if std::io::stdout().is_terminal() => {
            output::wrapped(&render::tables(responses, true, details))
        }
        Output::Table => render::tables(responses, false, details),
        Output::Json => format!("{:#}\n", render::json(responses)),
    };
    output::write(&mut std::io::stdout(), &text)?;
    Ok(())
}

/// How `status` ends. `is_complete` is about the checks other than the reports of nodes.
fn status_result(
    responses: &[NodeResponse],
    warnings: usize,
    is_complete: bool,
    codes: ExitCodes,
) -> Result<()> {
    let failed = responses.iter().filter(|response| response.report.is_err()).count();
    if failed > 0 {
        bail!("no report from {failed} of {} nodes; the output has the reasons", responses.len());
    }
    anyhow::ensure!(is_complete || !codes.are_detailed, exit::INCOMPLETE);
    let mut reports = responses.iter().filter_map(|response| response.report.as_ref().ok());
    let excludes = render::findings(responses).any(|(_, peer)| peer.is_excluded());
    if codes.are_detailed && (warnings > 0 || excludes || reports.any(|report| !report.problems.is_empty())) {
        return Err(codes.problem("the cluster has problems; the output lists them".to_owned()));
    }
    Ok(())
}

/// Prints the warnings about the whole cluster, and what could not be read. Returns their number, and whether all was read. A user who
/// names nodes needs no permission for the rest of the cluster.
async fn show_warnings(client: &HttpClient, names_nodes: bool) -> (usize, bool) {
    let (mut count, mut is_complete) = (0, true);
    for (subject, found) in [
        ("Pod CIDRs", pod_cidr_shortage(client).await),
        ("Orders of certificates", certificate_failures(client).await),
    ] {
        match found {
            Ok(warnings) => {
                count += warnings.len();
                warnings.iter().for_each(|text| eprintln!("{}", output::warning(text)));
            }
            Err(status) if status.is_not_found() => {}
            Err(status) if status.code == 403 && names_nodes => {}
            Err(status) => {
                is_complete = false;
                let remedy = if status.code == 403 { " To check only nodes, name them." } else { "" };
                let text = format!("{subject} were not checked: {}.{remedy}", status.message);
                eprintln!("{}", output::fill("Unknown: ", &output::printable_line(&text)));
            }
        }
    }
    (count, is_complete)
}

/// The cluster's warning that its pod CIDRs are nearly exhausted.
async fn pod_cidr_shortage(client: &HttpClient) -> Result<Vec<String>, skep_object::Status> {
    let target = Collection::core("configmaps").item(pod_cidrs::NAMESPACE, pod_cidrs::CONFIG_MAP);
    let map = client.get(&target).await?.value();
    Ok(Vec::from_iter(pod_cidrs::shortage(&map).map(str::to_owned)))
}

/// Why orders of certificates fail.
async fn certificate_failures(client: &HttpClient) -> Result<Vec<String>, skep_object::Status> {
    let managed = ListOptions::labels(format!("{}={}", GATEWAY_MANAGED.0, GATEWAY_MANAGED.1));
    let list = client.list(&Collection::core("secrets"), &managed).await?;
    let failures = list.items.into_iter().filter_map(|secret| {
        let metadata = Header::decode(&secret).metadata;
        let cause = metadata.annotations.get(pod::ACME_FAILURE)?;
        Some(format!("Secret {}: {cause}.", Name::of(&secret)))
    });
    Ok(failures.collect())
}

/// The directory that caches the addresses of a cluster's servers. It is below kubectl's cache, and named after the server in the
/// kubeconfig.
fn cache(server: &str) -> Option<PathBuf> {
    let directory = |name: &str| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let all = directory("KUBECACHEDIR").or_else(|| Some(directory("HOME")?.join(".kube/cache")))?;
    Some(all.join("skep").join(file_name(server)))
}

fn file_name(server: &str) -> String {
    let host = server.trim_start_matches("https://").trim_end_matches('/');
    host.replace(|c: char| !(c.is_ascii_alphanumeric() || c == '.'), "_")
}

/// Reports of the nodes, ordered by name; all nodes if none is named.
async fn fetch_reports(client: &HttpClient, mut nodes: Vec<String>) -> Result<Vec<NodeResponse>> {
    if nodes.is_empty() {
        nodes = agents::nodes(client).await?.into_iter().map(|node| node.name).collect();
    }
    nodes.sort();
    nodes.dedup();
    let responses = futures::stream::iter(nodes).map(|node| async move {
        let report = network::read(client, &node, agents::STATUS).await;
        NodeResponse::new(node, report.map_err(|failure| failure.message))
    });
    Ok(responses.buffered(AT_ONCE).collect().await)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_servers_of_a_cluster_are_kept_in_a_directory_of_their_own() {
        assert_eq!(super::file_name("https://10.0.0.1:6443/"), "10.0.0.1_6443");
        assert_eq!(super::file_name("https://[fd00::1]:6443"), "_fd00__1__6443");
        assert_eq!(super::file_name("https://example.com/a/../b"), "example.com_a_.._b");
    }

    #[test]
    fn the_list_of_commands_fits_a_terminal() {
        for command in super::Flags::command().get_subcommands() {
            let summary = command.get_about().unwrap().to_string();
            // The names take 14 of 80 columns.
            assert!(summary.chars().count() <= 66, "{summary}");
        }
    }

    #[test]
    fn released_flags_are_there() {
        skep_reference::released::check_command("kubectl-skep", &super::Flags::command());
    }

    #[test]
    fn problems_and_unknowns_change_the_exit_code_of_status() {
        use skep_reports::{NodeReport, Problem, UnreachablePeer};
        let problems = vec![Problem { subject: "maps".into(), message: "full".into() }];
        let (healthy, troubled) = (NodeReport::default(), NodeReport { problems, ..NodeReport::default() });
        let probing = |excluded_since| NodeReport {
            unreachable: vec![UnreachablePeer { excluded_since, ..UnreachablePeer::default() }],
            ..NodeReport::default()
        };
        for (reports, warnings, expected) in [
            (vec![Ok(probing(None))], 0, [0, 0]),
            (vec![Ok(probing(Some(String::new())))], 0, [0, 3]),
            (vec![Ok(healthy.clone())], 0, [0, 0]),
            (vec![Ok(healthy.clone())], 1, [0, 3]),
            (vec![Ok(healthy), Ok(troubled.clone())], 0, [0, 3]),
            (vec![Ok(troubled), Err("refused".to_owned())], 0, [1, 1]),
        ] {
            let responses = Vec::from_iter(
                reports.into_iter().map(|report| super::NodeResponse { node: "a".into(), report }),
            );
            let codes = [false, true].map(|are_detailed| {
                let result =
                    super::status_result(&responses, warnings, true, super::ExitCodes { are_detailed });
                result.err().map_or(0, |error| crate::exit::code(&error))
            });
            assert_eq!(codes, expected, "{responses:?}");
            let incomplete =
                super::status_result(&responses, warnings, false, super::ExitCodes { are_detailed: true });
            assert_eq!(crate::exit::code(&incomplete.unwrap_err()), 1);
        }
    }
}

//! `kubectl skep capture`: the packets of a pod as pcapng, in a file or in Wireshark.

use crate::period::seconds;
use crate::why::{TargetKind, object};
use crate::{agents, output};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use http_body_util::BodyExt as _;
use pcap_file::pcapng::blocks::interface_statistics::InterfaceStatisticsOption;
use pcap_file::pcapng::blocks::opt_common::CommonOption;
use pcap_file::pcapng::{Block, PcapNgParseError, PcapNgParser};
use skep_abi::proto;
use skep_base::cidr::IpNet;
use skep_client::traffic_paths::Namespaced;
use skep_client::{ClientExt as _, Collection, HttpClient};
use skep_reports::CaptureQuery;
use skep_views::{PodDetails, View as _};
use std::fs::OpenOptions;
use std::io::{ErrorKind, IsTerminal as _, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tokio::signal::unix::{SignalKind, signal};

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The pod, as NAME or pod/NAME.
    #[arg(value_name = "POD", value_parser = pod)]
    pod: String,
    /// The file to write; `-` is the standard output, which is the default unless that is a terminal.
    #[arg(short, long, value_name = "FILE")]
    write: Option<PathBuf>,
    /// Show the packets in Wireshark instead.
    #[arg(long, conflicts_with = "write")]
    wireshark: bool,
    /// Only packets from or to this address or CIDR; can be repeated.
    #[arg(long = "peer", value_name = "ADDRESS", value_parser = network)]
    peers: Vec<IpNet>,
    /// Only packets from or to this port of TCP or UDP; can be repeated.
    #[arg(long = "port", value_name = "PORT")]
    ports: Vec<u16>,
    /// Only packets of this protocol; can be repeated.
    #[arg(long = "protocol", value_name = "NAME", ignore_case = true)]
    protocols: Vec<Protocol>,
    /// Only the packets that Skep drops.
    #[arg(long)]
    drops: bool,
    /// End after this time; at most 1h.
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "1m")]
    duration: u32,
    /// End at this size in megabytes; at most 2000.
    #[arg(long, value_name = "MB", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(CaptureQuery::MAX_BYTES / MEGABYTE)))]
    size: u32,
    /// Keep only this many bytes of each packet, from its IP header on. Default: all.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=i64::from(CaptureQuery::MAX_SNAP_LENGTH)))]
    snap_length: Option<u32>,
}

const MEGABYTE: u32 = 1_000_000;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Protocol {
    Tcp,
    Udp,
    Icmp,
    Sctp,
}

fn pod(text: &str) -> Result<String, &'static str> {
    let pod = object(text).ok().filter(|(kind, _)| *kind == Some(TargetKind::Pod));
    pod.map(|(_, name)| name).ok_or("write the name of a pod, and set the namespace with -n")
}

fn network(text: &str) -> Result<IpNet, &'static str> {
    let network = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    network.ok_or("expected an address or a CIDR; `kubectl get pods -o wide` shows those of pods")
}

fn duration(text: &str) -> Result<u32, &'static str> {
    Some(seconds(text)?)
        .filter(|seconds| *seconds <= CaptureQuery::MAX_SECONDS)
        .ok_or("a capture lasts at most 1h")
}

impl Options {
    fn query(&self) -> CaptureQuery {
        let numbers = |protocol: &Protocol| match protocol {
            Protocol::Tcp => &[proto::TCP][..],
            Protocol::Udp => &[proto::UDP],
            Protocol::Icmp => &[proto::ICMP, proto::ICMPV6],
            Protocol::Sctp => &[proto::SCTP],
        };
        CaptureQuery {
            seconds: self.duration,
            bytes: self.size * MEGABYTE,
            snap_length: self.snap_length.unwrap_or(CaptureQuery::MAX_SNAP_LENGTH),
            peers: self.peers.clone(),
            ports: self.ports.clone(),
            protocols: self.protocols.iter().flat_map(numbers).copied().collect(),
            only_drops: self.drops,
        }
    }

    fn file(&self) -> Option<&Path> {
        self.write.as_deref().filter(|path| *path != Path::new("-"))
    }

    fn open(&self) -> Result<Box<dyn Write>> {
        if self.wireshark {
            let mut wireshark = Command::new("wireshark");
            let started = wireshark.args(["-k", "-i", "-"]).stdin(Stdio::piped()).spawn();
            let input = started.context("cannot start wireshark; install it, or write a file with -w")?.stdin;
            return Ok(Box::new(input.context("wireshark has no input")?));
        }
        let Some(path) = self.file() else { return Ok(Box::new(std::io::stdout())) };
        // Packets may have passwords.
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
        Ok(Box::new(file.with_context(|| format!("cannot create {}", path.display()))?))
    }
}

/// What has arrived of a file.
#[derive(Default)]
struct Progress {
    parser: Option<PcapNgParser>,
    /// Packets and dropped packets: those that the file has, and those that the node has missed.
    packets: [u64; 2],
    missed: [u64; 2],
    /// Why the node has ended it.
    end: Option<String>,
}

impl Progress {
    /// Reads the whole blocks at the beginning of some bytes, and returns their length. Only they are written, so that a file is valid
    /// whenever the capture ends.
    fn read(&mut self, bytes: &[u8]) -> Result<usize> {
        let mut rest = bytes;
        loop {
            let next = match &mut self.parser {
                None => PcapNgParser::new(rest).map(|(next, parser)| (self.parser = Some(parser), next).1),
                Some(parser) => parser.next_block(rest).map(|(next, block)| (self.count(&block), next).1),
            };
            match next {
                Ok(next) => rest = next,
                Err(PcapNgParseError::IncompleteBuffer(..)) => return Ok(bytes.len() - rest.len()),
                Err(error) => return Err(error).context("the node's agent has sent no pcapng"),
            }
        }
    }

    fn count(&mut self, block: &Block<'_>) {
        match block {
            Block::EnhancedPacket(packet) => self.packets[usize::from(packet.interface_id > 0)] += 1,
            Block::InterfaceStatistics(statistics) => {
                for option in &statistics.options {
                    match option {
                        InterfaceStatisticsOption::IsbOsDrop(count) => {
                            self.missed[usize::from(statistics.interface_id > 0)] = *count
                        }
                        InterfaceStatisticsOption::Common(CommonOption::Comment(why)) => {
                            self.end = Some(why.to_string())
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    fn text(&self) -> String {
        format!("{} packets, and {} that Skep has dropped", self.packets[0], self.packets[1])
    }
}

/// The node of a pod that has a network of its own.
async fn node_of(client: &HttpClient, namespace: &str, name: &str) -> Result<String> {
    let pod = client.find(&Collection::core("pods").item(namespace, name)).await;
    let pod = pod.map_err(|status| anyhow!("cannot read the pod: {}", status.message))?;
    let pod = pod
        .with_context(|| format!("namespace {namespace} has no pod {name}; set another namespace with -n"))?;
    let pod = PodDetails::decode(&pod);
    ensure!(
        !pod.spec.host_network,
        "the pod uses its node's network; capture there, with `kubectl debug node/NAME`"
    );
    ensure!(
        !pod.spec.node_name.is_empty() && !pod.is_finished(),
        "the pod does not run; ask `kubectl skep why {name}`"
    );
    Ok(pod.spec.node_name.to_string())
}

/// Writes the packets until a limit is reached, or Ctrl-C is pressed.
pub(crate) async fn run(client: &HttpClient, namespace: &str, options: &Options) -> Result<()> {
    let is_for_terminal = !options.wireshark && options.file().is_none() && std::io::stdout().is_terminal();
    ensure!(
        !is_for_terminal,
        "a capture is no text; add -w FILE or --wireshark, or a pipe such as `| tshark -r -`"
    );
    let node = node_of(client, namespace, &options.pod).await?;
    let path =
        format!("/{}?{}", Namespaced::Capture { namespace, pod: &options.pod }.path(), options.query());
    let mut body = match agents::in_time(client.timeout(), agents::get(client, &node, &path)).await {
        Ok(response) => response.into_body(),
        Err(failure) if failure.is_unknown_path => {
            bail!("node {node} cannot capture: that needs Skep 0.5 in place of its kubelet")
        }
        Err(failure) => {
            bail!("cannot capture on node {node}: {}", output::printable_line(failure.message.trim()))
        }
    };
    let (mut out, mut interrupts) = (options.open()?, signal(SignalKind::interrupt())?);
    eprintln!("Capturing for {}; Ctrl-C ends it sooner.", crate::period::length(options.duration.into()));
    let (mut progress, mut bytes) = (Progress::default(), Vec::new());
    let shows_progress = std::io::stderr().is_terminal() && (options.wireshark || options.file().is_some());
    let mut ticks = tokio::time::interval(std::time::Duration::from_millis(500));
    let is_wanted = loop {
        let frame = tokio::select! {
            _ = interrupts.recv() => break false,
            _ = ticks.tick(), if shows_progress => {
                eprint!("\r{}", progress.text());
                continue;
            }
            frame = body.frame() => frame,
        };
        let Some(Ok(frame)) = frame else { break true };
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        let whole = progress.read(&bytes)?;
        match out.write_all(bytes.drain(..whole).as_slice()).and_then(|()| out.flush()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break false,
            written => written.context("cannot write the capture")?,
        }
    };
    eprint!("{}", if shows_progress { "\r\x1b[K" } else { "" });
    let end =
        progress.end.as_ref().map(|why| format!("; {}", output::printable_line(why))).unwrap_or_default();
    eprintln!("{}", output::fill("", &format!("Wrote {}{end}.", progress.text())));
    if progress.missed != [0; 2] {
        let [packets, dropped] = progress.missed;
        let text = format!(
            "The node missed up to {packets} packets and {dropped} drops, which came too fast. --snap-length may help."
        );
        eprintln!("{}", output::warning(&text));
    }
    ensure!(
        !is_wanted || progress.end.is_some(),
        "the connection to node {node} broke; the capture has the packets until then"
    );
    Ok(())
}

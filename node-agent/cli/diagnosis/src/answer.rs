//! The result of a diagnosis, and its text for a terminal.

use serde::Serialize;

/// Maximum number of columns and of lines of the text.
const WIDTH: usize = 80;
const HEIGHT: usize = 20;
/// Width of the labels at the beginning of lines.
const INDENT: usize = 10;
/// Maximum number of lines of a command. That is enough for the longest names of a namespace, a pod and a container.
const COMMAND_LINES: usize = 7;

/// Whether something is wrong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    /// Nothing is wrong.
    Healthy,
    /// The answer names a cause.
    Cause,
    /// The facts prove neither.
    #[default]
    Unknown,
}

/// What is wrong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// A server answers slowly, and its dependencies do not explain it.
    Slow,
    /// A server does not answer its requests, or a CronJob waits for a Job that does not end.
    Waiting,
    /// A server answers with errors.
    #[default]
    Errors,
    /// Some pods fail or are slow, while the others of their workload work.
    BadPod,
    /// Connections go to a port that the pods do not have.
    Port,
    /// A server refuses connections on a port that is the right one, as far as is known.
    Refused,
    /// A server does not answer attempts to connect.
    Unreachable,
    /// Lookups of a name fail or are slow.
    Dns,
    /// A network policy drops packets.
    Policy,
    /// A node drops packets for another reason.
    Dropped,
    /// A container is killed for lack of memory.
    OutOfMemory,
    /// A pod is stopped at its CPU limit, so that it answers slowly.
    Throttled,
    /// A container exits.
    Crash,
    /// A probe of a container fails.
    Probe,
    /// An image cannot be pulled.
    Image,
    /// A container cannot start, for example for lack of a Secret or a volume.
    Config,
    /// A pod gets no node.
    Pending,
    /// A pod was evicted.
    Evicted,
    /// Pods ended while they still got requests.
    Shutdown,
    /// The network loses packets.
    PacketLoss,
    /// The trouble came with a new revision of a workload.
    Rollout,
    /// A node is lost.
    Node,
    /// A Service has no ready endpoint.
    NoEndpoints,
    /// A Service selects the wrong pods: too few, which are overloaded, or some that do not serve.
    Selector,
    /// A client keeps connecting to the addresses of pods that are gone.
    StaleAddress,
    /// The gateway has no valid certificate for a host.
    Certificate,
    /// An object or a node reports a fault.
    Condition,
    /// Somebody has suspended a Job, paused a rollout or cordoned a node.
    Suspended,
    /// A budget keeps a pod on a cordoned node.
    Budget,
    /// A Service of the type LoadBalancer has no address.
    NoAddress,
    /// The API server keeps refusing the requests of a pod.
    Forbidden,
}

/// What is wrong, and where. Fields that do not apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Cause {
    /// What is wrong.
    pub kind: Kind,
    /// Namespace of the workload, pod or Service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    /// The workload.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload: String,
    /// The pod, if a single one is at fault.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pod: String,
    /// The lost node, or the one that all lossy paths share.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The two nodes of the path with the most loss.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The network policy, as `namespace/name`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub policy: String,
    /// The Service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
    /// The DNS name, or the server outside the cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The object that reports the fault or has caused it, as `Kind/name`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub object: String,
}

/// The result of a diagnosis. Its texts contain names from the network, which may have any character.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Answer {
    /// Whether something is wrong.
    pub verdict: Verdict,
    /// The answer in a sentence or two.
    pub summary: String,
    /// Present with [`Verdict::Cause`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The target, and the dependencies that were followed.
    pub path: Vec<String>,
    /// The facts, the most important ones first.
    pub evidence: Vec<String>,
    /// A command for the next step, or nothing.
    pub next: String,
    /// What could not be seen.
    pub unseen: Vec<String>,
    /// Client and server of a connection that is refused, as the arguments of a trace, which can tell where the server listens.
    #[serde(skip)]
    pub refused: Option<[String; 2]>,
}

pub(crate) fn found(cause: Cause, summary: String, next: String) -> Answer {
    Answer { verdict: Verdict::Cause, cause: Some(cause), summary, next, ..Answer::default() }
}

pub(crate) fn unknown(summary: String, next: String) -> Answer {
    Answer { verdict: Verdict::Unknown, summary, next, ..Answer::default() }
}

impl Answer {
    pub(crate) fn with(mut self, evidence: impl IntoIterator<Item = String>) -> Self {
        self.evidence.extend(evidence);
        self
    }

    pub(crate) fn kind(&self) -> Option<Kind> {
        self.cause.as_ref().map(|cause| cause.kind)
    }

    /// At most 20 lines of 80 columns, without control characters.
    #[must_use]
    pub fn text(&self) -> String {
        let label = match self.verdict {
            Verdict::Healthy => "Healthy:",
            Verdict::Cause => "Cause:",
            Verdict::Unknown => "Unknown:",
        };
        let summary = section(label, std::slice::from_ref(&self.summary), 4);
        let path = Vec::from_iter((self.path.len() > 1).then(|| self.path.join(" > ")));
        let path = section("Path:", &path, 2);
        let next = command(&self.next);
        let room = HEIGHT - summary.len() - path.len() - next.len();
        let wanted = section("", &self.evidence, room).len();
        let unseen = section("Not seen:", &self.unseen, (room - wanted).max(room / 3));
        let evidence = section("Evidence:", &self.evidence, room - unseen.len());
        [summary, path, evidence, next, unseen].concat().into_iter().map(|line| line + "\n").collect()
    }
}

/// As many of the texts as fit into `room` lines. Each begins on a line of its own.
fn section(label: &str, texts: &[String], room: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for (index, text) in texts.iter().enumerate() {
        let (mut more, left) = (fill(text), texts.len() - index - 1);
        let fits = lines.len() + more.len() + usize::from(left > 0) <= room;
        if !fits && index > 0 {
            lines.push(format!("({} more with -o json)", left + 1));
            break;
        }
        if more.len() > room {
            more.truncate(room);
            if let Some(last) = more.last_mut() {
                last.truncate(WIDTH - INDENT - 3);
                last.push_str("...");
            }
        }
        lines.extend(more);
    }
    let labels = std::iter::once(label).chain(std::iter::repeat(""));
    labels.zip(lines).take(room).map(|(label, line)| format!("{label:INDENT$}{line}")).collect()
}

/// The words of a text in lines. Only ASCII has a known width. A word that fills a line loses its middle. A shell joins the lines of a
/// command again.
fn fill(text: &str) -> Vec<String> {
    let joint = if text.starts_with("kubectl ") { " \\" } else { "" };
    let room = WIDTH - INDENT - joint.len();
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ').filter(|word| !word.is_empty()) {
        let mut word = word.replace(|c: char| !c.is_ascii_graphic(), "?");
        if word.len() > room {
            word.replace_range(room / 2..word.len() - room / 4, "...");
        }
        match lines.last_mut().filter(|line| line.len() + word.len() < room) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(word),
        }
    }
    lines.iter_mut().rev().skip(1).for_each(|line| *line += joint);
    lines
}

/// A command in lines that a shell joins again.
fn command(command: &str) -> Vec<String> {
    let text = format!("{:INDENT$}{}", "Next:", command.replace(|c: char| !matches!(c, ' '..='~'), "_"));
    let (mut lines, mut rest) = (Vec::new(), text.as_str());
    while rest.len() > WIDTH {
        let space = rest[..WIDTH - 1].rfind(' ').filter(|at| *at > WIDTH / 2);
        let (line, after) = rest.split_at(space.map_or(WIDTH - 1, |at| at + 1));
        lines.push(format!("{line}\\"));
        rest = after;
    }
    lines.push(rest.to_owned());
    if command.is_empty() || lines.len() > COMMAND_LINES { Vec::new() } else { lines }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::Random;

    #[test]
    fn any_answer_fits_a_terminal() {
        let mut random = Random::new(1);
        let mut text = |words: usize| {
            let word =
                |_| random.pick(&["a", "pod", "\u{1b}[2J\n", "漢\u{202e}"]).repeat(random.pick(&[1, 2, 90]));
            Vec::from_iter((0..words).map(word)).join(" ")
        };
        for size in 0..400 {
            let answer = Answer {
                summary: text(size % 31),
                path: (0..size % 13).map(|_| text(1)).collect(),
                evidence: (0..size % 11).map(|_| text(size % 23)).collect(),
                next: text(size % 7),
                unseen: (0..size % 5).map(|_| text(1 + size % 17)).collect(),
                ..Answer::default()
            };
            let shown = answer.text();
            assert!(shown.lines().count() <= HEIGHT, "{shown}");
            let is_plain = |line: &str| line.len() <= WIDTH && line.chars().all(|c| matches!(c, ' '..='~'));
            assert!(shown.lines().all(is_plain), "{shown}");
            assert_eq!(shown.contains("Not seen:"), !answer.unseen.is_empty(), "{shown}");
        }
    }

    #[test]
    fn a_command_with_the_longest_names_can_be_pasted() {
        let (label, pod) = ("n".repeat(63), "p".repeat(253));
        let next = format!("kubectl logs -n {label} {pod} -c {label} --previous");
        let lines = command(&next).join("\n");
        assert_eq!(lines.replace("\\\n", ""), format!("Next:     {next}"));
        let other = format!("kubectl annotate namespace {label} a=b");
        assert_eq!(fill(&other).join("\n").replace("\\\n", ""), other);
    }
}

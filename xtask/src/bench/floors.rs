//! The floors of all ratios to a peer in the same run. Each floor is derived from the worst figure that is recorded here. A ratio
//! without a recorded figure has no floor.

use Recorded::{Cost, Interval, Median, Rate};

use super::{Figure, Goal};

/// The worst recorded figure of a ratio. The less is known about the ratio's spread, the larger is the margin.
#[derive(Debug, Clone, Copy)]
enum Recorded {
    /// The lower end of the published confidence interval, or the median of another run if that median is lower.
    Interval(f64),
    /// The lowest median of alternating rounds, whose interval was not recorded.
    Median(f64),
    /// The lowest ratio of two rates without an interval. Such ratios differ by a fifth between runs.
    Rate(f64),
    /// The highest ratio of two times or sizes without an interval. The limit is an upper one.
    Cost(f64),
}

impl Recorded {
    fn goal(self) -> Goal {
        let percent = |ratio: f64, share: f64| Goal::AtLeast((ratio * share).floor() / 100.0);
        match self {
            Interval(ratio) => percent(ratio, 99.0),
            Median(ratio) => percent(ratio, 95.0),
            Rate(ratio) => percent(ratio, 80.0),
            Cost(ratio) => Goal::AtMost((ratio * 125.0).ceil() / 100.0),
        }
    }
}

/// Ratios that were recorded together.
struct Floors {
    bench: &'static str,
    /// Number of CPUs of the recorded runs. Skep and its peers gain differently from more CPUs.
    cpus: usize,
    /// Whether only eBPF programs are measured, which are the same in all profiles.
    is_ebpf: bool,
    /// By [`key`], in which one `*` stands for any text. The first match applies.
    ratios: &'static [(&'static str, Recorded)],
}

const ALL: &[Floors] = &[
    Floors { bench: "api", cpus: 2, is_ebpf: false, ratios: API },
    Floors { bench: "burner", cpus: 2, is_ebpf: false, ratios: BURNER },
    Floors { bench: "dataplane", cpus: 2, is_ebpf: true, ratios: PATHS },
    Floors { bench: "dataplane", cpus: 1, is_ebpf: true, ratios: SERVICES },
    Floors { bench: "gateway", cpus: 2, is_ebpf: false, ratios: GATEWAY },
    Floors { bench: "node", cpus: 2, is_ebpf: false, ratios: NODE },
    Floors { bench: "observe", cpus: 2, is_ebpf: false, ratios: OBSERVE },
    Floors { bench: "scale", cpus: 2, is_ebpf: false, ratios: SCALE },
    Floors { bench: "start", cpus: 2, is_ebpf: false, ratios: START },
    Floors { bench: "store", cpus: 2, is_ebpf: false, ratios: STORE },
];

const API: &[(&str, Recorded)] = &[
    ("create, 1 clients: theirs", Rate(3.28)),
    ("create, 16 clients: theirs", Rate(3.71)),
    ("create, 64 clients: theirs", Rate(3.72)),
    ("CPU time per create, 64 clients: theirs", Cost(0.21)),
    ("get, 64 clients: theirs", Rate(7.11)),
    ("list of * pods, median: theirs", Cost(0.10)),
    ("time until the last of * watchers received an event, median: theirs", Cost(0.30)),
    ("create that a webhook allows, median: theirs", Cost(0.39)),
    ("resident memory with * pods: theirs", Cost(0.13)),
];

const BURNER: &[(&str, Recorded)] = &[("kube-burner: CPU time: Kubernetes", Cost(0.09))];

const PATHS: &[(&str, Recorded)] = &[
    ("same node: requests x1: kube-proxy", Interval(1.11)),
    ("same node: requests x32: kube-proxy", Interval(0.99)),
    ("same node: connections: kube-proxy", Interval(1.17)),
    ("same node: bulk: kube-proxy", Interval(1.07)),
    ("routed: requests x1: kube-proxy", Interval(1.06)),
    ("routed: requests x32: kube-proxy", Interval(1.23)),
    ("routed: connections: kube-proxy", Interval(1.17)),
    ("routed: bulk: kube-proxy", Interval(1.03)),
    ("rules for others: requests x1: kube-proxy", Interval(1.08)),
    ("rules for others: requests x32: kube-proxy", Interval(1.04)),
    ("rules for others: connections: kube-proxy", Interval(1.17)),
    ("rules for others: bulk: kube-proxy", Interval(1.04)),
    ("rules for pods: requests x1: kube-proxy", Interval(0.93)),
    ("rules for pods: requests x32: kube-proxy", Interval(0.93)),
    ("rules for pods: connections: kube-proxy", Interval(0.83)),
    ("rules for pods: bulk: kube-proxy", Interval(0.92)),
    ("tunnel: requests x1: kube-proxy", Interval(1.10)),
    ("tunnel: requests x32: kube-proxy", Interval(1.23)),
    ("tunnel: connections: kube-proxy", Interval(1.24)),
    ("tunnel: bulk: kube-proxy", Interval(1.18)),
    ("NodePort: requests x1: kube-proxy", Interval(1.03)),
    ("NodePort: requests x32: kube-proxy", Interval(1.02)),
    ("NodePort: connections: kube-proxy", Interval(1.04)),
    ("NodePort: bulk: kube-proxy", Interval(1.07)),
    ("NodePort, hop: requests x1: kube-proxy", Interval(0.99)),
    ("NodePort, hop: requests x32: kube-proxy", Interval(1.00)),
    ("NodePort, hop: connections: kube-proxy", Interval(1.01)),
    ("NodePort, hop: bulk: kube-proxy", Interval(1.07)),
    ("same node: *: loopback", Median(0.82)),
    ("routed: *: two hosts", Median(0.79)),
    ("isolated pods: *: no policy", Median(0.92)),
];

const SERVICES: &[(&str, Recorded)] = &[
    ("connections, 1 Services, Skep / the pod IP", Median(0.99)),
    ("connections, 1 Services, Skep / nftables", Median(1.19)),
    ("connections, 1 Services, Skep / iptables (legacy)", Median(1.17)),
    ("connections, 1 Services, Skep / iptables (nft)", Median(1.21)),
    ("connections, 5000 Services, Skep / the pod IP", Median(0.98)),
    ("connections, 5000 Services, Skep / nftables", Median(1.12)),
    ("connections, 5000 Services, Skep / iptables (legacy)", Median(1.32)),
    ("connections, 5000 Services, Skep / iptables (nft)", Median(1.84)),
    ("connections, 30000 Services, Skep / the pod IP", Median(0.98)),
    ("connections, 30000 Services, Skep / nftables", Median(1.12)),
    ("connections, 30000 Services, Skep / iptables (legacy)", Median(2.54)),
    ("connections, 30000 Services, Skep / iptables (nft)", Median(5.08)),
    ("requests, * Services, Skep / nftables", Median(1.11)),
    ("requests, * Services, Skep / iptables (legacy)", Median(1.11)),
    ("requests, * Services, Skep / iptables (nft)", Median(1.11)),
];

const GATEWAY: &[(&str, Recorded)] = &[
    ("HTTP/1.1: Skep / Traefik", Median(2.83)),
    ("HTTP/1.1: Skep / *", Interval(0.93)),
    ("HTTP/2: Skep / Traefik", Median(5.23)),
    ("HTTP/2: Skep / *", Interval(0.80)),
];

const NODE: &[(&str, Recorded)] = &[
    ("node: start: k3s", Cost(0.07)),
    ("node: restart: k3s", Cost(0.14)),
    ("node: 50 pods: k3s", Cost(0.21)),
    ("node: 50 pods, both on crun: k3s", Cost(0.25)),
    ("node: memory: k3s", Cost(0.26)),
    ("node: memory, 110 pods: k3s", Cost(0.27)),
    ("node: idle CPU: k3s", Cost(0.16)),
    ("node: writes: k3s", Cost(0.055)),
];

const OBSERVE: &[(&str, Recorded)] = &[
    ("http2: with counting / without", Interval(0.70)),
    ("grpc: with counting / without", Interval(0.89)),
    ("postgresql: with counting / without", Interval(0.74)),
    ("mysql: with counting / without", Interval(0.86)),
    ("redis: with counting / without", Interval(0.80)),
    ("redis-pipelined: with counting / without", Interval(0.70)),
];

const SCALE: &[(&str, Recorded)] = &[
    ("rate: plain: Kubernetes", Rate(6.82)),
    ("rate: spread: Kubernetes", Rate(7.17)),
    ("rate: anti-affinity: Kubernetes", Rate(9.03)),
    ("rate: affinity: Kubernetes", Rate(10.30)),
    ("rate: services: Kubernetes", Rate(10.74)),
    ("rate: one-service: Kubernetes", Rate(10.36)),
    ("rate: rolling-update: Kubernetes", Rate(9.27)),
];

const START: &[(&str, Recorded)] = &[("test server: sooner by a factor of", Rate(23.00))];

const STORE: &[(&str, Recorded)] = &[
    ("1 member: puts, 1 clients: etcd", Rate(1.97)),
    ("1 member: puts, 64 clients: etcd", Rate(4.29)),
    ("1 member: puts, 1000 clients: etcd", Rate(4.05)),
    ("1 member: linearizable reads, 64 clients: etcd", Rate(103.88)),
    ("1 member: CPU time per put, 1 clients: etcd", Cost(0.30)),
    ("1 member: CPU time per put, 1000 clients: etcd", Cost(0.21)),
    ("1 member: most disk use of a member: etcd", Cost(0.15)),
    ("3 members: puts, 1 clients: etcd", Rate(1.20)),
    ("3 members: puts, 64 clients: etcd", Rate(2.41)),
    ("3 members: puts, 1000 clients: etcd", Rate(1.99)),
    ("3 members: linearizable reads, 64 clients: etcd", Rate(6.10)),
    ("3 members: CPU time per put, 1 clients: etcd", Cost(0.78)),
    ("3 members: CPU time per put, 1000 clients: etcd", Cost(0.46)),
    ("3 members: most disk use of a member: etcd", Cost(0.14)),
];

/// The fewest rounds that give a confidence interval of 95 %.
pub(super) const ROUNDS: usize = 6;

/// The conditions of a run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    /// Whether the programs are known to have the release profile.
    pub(super) is_release: bool,
    /// Whether the run has a reduced size, or fewer than [`ROUNDS`] rounds.
    pub(super) is_trial: bool,
    /// Whether `--promises` was given.
    pub(super) only_promises: bool,
    pub(super) cpus: usize,
}

impl Floors {
    /// Why these floors cannot fail a run.
    fn waiver(&self, run: Conditions) -> Option<String> {
        if run.only_promises {
            Some("Floors count only without --promises.".to_owned())
        } else if !run.is_release && !self.is_ebpf {
            Some("Floors count only with --release, and without --no-build.".to_owned())
        } else if run.is_trial {
            Some(format!("Floors count only at full size, and with at least {ROUNDS} rounds."))
        } else {
            let last = self.cpus - 1;
            (run.cpus != self.cpus).then(|| {
                format!("Floors count only with the recorded number of CPUs: use `taskset -c 0-{last}`.")
            })
        }
    }
}

/// The name under which the last of these figures has its floor. `NAME: ratio` follows `NAME: PEER` and `NAME: ours`, and is listed
/// as `NAME: PEER`, because one result can have several peers.
fn key(figures: &[Figure]) -> Option<&str> {
    match figures {
        [.., peer, _, ratio] if ratio.name.ends_with(": ratio") => Some(&peer.name),
        [.., ratio] if ratio.unit.is_empty() => Some(&ratio.name),
        _ => None,
    }
}

fn matches(pattern: &str, key: &str) -> bool {
    pattern
        .split_once('*')
        .map_or(pattern == key, |(start, end)| key.starts_with(start) && key.ends_with(end))
}

/// Compares the ratios among a benchmark's figures with their floors.
pub(super) fn apply(bench: &str, run: Conditions, figures: &mut [Figure]) {
    for floors in ALL.iter().filter(|floors| floors.bench == bench) {
        for at in 0..figures.len() {
            let Some(key) = key(&figures[..=at]) else { continue };
            if let Some((_, recorded)) = floors.ratios.iter().find(|(pattern, _)| matches(pattern, key)) {
                let figure = figures[at].clone().with_goal(recorded.goal());
                figures[at] = Figure { waiver: floors.waiver(run), ..figure };
            }
        }
    }
}

/// The figures with their floors, in a run like the recorded ones.
#[cfg(test)]
pub(super) fn applied(bench: &str, mut figures: Vec<Figure>) -> Vec<Figure> {
    apply(bench, tests::RECORDED, &mut figures);
    figures
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::{names, passes};

    pub(super) const RECORDED: Conditions =
        Conditions { is_release: true, is_trial: false, only_promises: false, cpus: 2 };

    fn passes_with(bench: &str, name: &str, ratio: f64, run: Conditions) -> bool {
        let mut figures = [Figure::new(name, ratio, "", Goal::None)];
        apply(bench, run, &mut figures);
        passes(&figures)
    }

    #[test]
    fn recorded_figures_pass_and_regressions_fail() {
        for floors in ALL {
            for &(name, recorded) in floors.ratios {
                let (ratio, factor) = match recorded {
                    Interval(ratio) | Median(ratio) => (ratio, 0.93),
                    Rate(ratio) => (ratio, 0.75),
                    Cost(ratio) => (ratio, 1.4),
                };
                let run = Conditions { cpus: floors.cpus, ..RECORDED };
                let outcomes =
                    [ratio, ratio * factor, f64::NAN].map(|it| passes_with(floors.bench, name, it, run));
                assert_eq!(outcomes, [true, false, false], "{name}");
            }
        }
    }

    #[test]
    fn floors_count_only_under_the_recorded_conditions() {
        let tuning = Conditions { is_release: false, ..RECORDED };
        for run in [
            tuning,
            Conditions { is_trial: true, ..RECORDED },
            Conditions { only_promises: true, ..RECORDED },
            Conditions { cpus: 16, ..RECORDED },
        ] {
            assert!(passes_with("gateway", GATEWAY[0].0, 0.1, run), "{run:?}");
        }
        assert!(!passes_with("dataplane", PATHS[0].0, 0.1, tuning), "no profile changes the eBPF programs");
    }

    /// A result that is renamed would lose its floor without notice.
    #[test]
    fn floors_are_named_as_in_the_benchmarks() {
        let letters = |text: &str| text.to_lowercase().replace(|c: char| !c.is_ascii_alphabetic(), "");
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        for floors in ALL {
            assert!(names().any(|name| name == floors.bench), "{}", floors.bench);
            let mut source = String::new();
            for folder in ["src/bench", "bench/src"].map(|folder| root.join(folder)) {
                let files = skep_testing::damage::files(&folder).unwrap();
                for file in files.iter().filter(|file| file.to_string_lossy().contains(floors.bench)) {
                    let text = std::fs::read_to_string(folder.join(file)).unwrap();
                    source += &letters(text.split("#[cfg(test)]").next().unwrap());
                }
            }
            for (name, _) in floors.ratios {
                for part in name.split(|c: char| c.is_ascii_digit() || ":,/*".contains(c)) {
                    assert!(source.contains(&letters(part)), "{part:?} of {name}");
                }
            }
        }
    }
}

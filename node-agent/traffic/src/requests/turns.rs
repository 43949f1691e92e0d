//! Turns of the counted pods: from the sums of the eBPF programs to reports and metrics. Pure: no clock or I/O.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_abi::turn::{TurnKey, TurnSums, midpoint};
use skep_abi::{Addr, limits};
use skep_dataplane::Turns;
use skep_metrics::{Exposition, Kind};
use skep_reports::{Figures, HttpReport, Peer, TurnReport};

use super::counting::ServerWorkload;

/// Sums without turns for this long are removed from the map, and sooner if that is more than half full.
const IDLE: (Duration, Duration) = (Duration::from_secs(600), Duration::from_secs(30));
/// A turn counts as waiting for at most this long. By then the kernel has given up a peer that does not answer, which no segment shows.
const MAX_WAIT: Duration = Duration::from_secs(16 * 60);
/// Metrics that have not changed for this long are removed.
const QUIET: Duration = Duration::from_secs(3600);
/// Maximum number of label sets with a port.
const MAX_SERIES: usize = 128;
/// Upper bounds of the buckets of the metric, in seconds.
const BOUNDS: [f64; 8] = [0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0];

/// The labels of metrics: the pod's workload, whether it is the client, and the server's port unless there are too many.
type Series = (Arc<ServerWorkload>, bool, Option<u16>);

/// Figures, and when they last grew or something waited.
type Sums = (Figures, Duration);

/// All turns. Times are those of the programs' clock.
#[derive(Debug, Default)]
pub(super) struct TurnTable {
    /// As the map has them. `None` before the first reading of a map: what it has then, an earlier agent has put into its metrics.
    links: Option<HashMap<TurnKey, Sums>>,
    /// What the map had at its first reading. It is of an unknown time, and left out of reports.
    earlier: HashMap<TurnKey, Figures>,
    metrics: BTreeMap<Series, Sums>,
    omitted: u64,
}

/// What the map has in addition to the known figures.
fn news(sums: &TurnSums, known: &Figures) -> Figures {
    let mut new = Figures::default();
    for (bucket, count) in sums.buckets.iter().enumerate().filter(|(_, count)| **count != 0) {
        let micros = midpoint(bucket);
        let more = count.wrapping_sub(known.durations.0.get(&micros).map_or(0, |known| *known as u32));
        if more != 0 {
            new.durations.0.insert(micros, more.into());
            new.timed += u64::from(more);
        }
    }
    new.seconds = (sums.micros as f64 / 1e6 - known.seconds).max(0.0);
    new.irregular = sums.irregular.saturating_sub(known.irregular);
    new.unanswered = sums.unanswered.saturating_sub(known.unanswered);
    new.count = new.timed + new.irregular + new.unanswered;
    new
}

impl TurnTable {
    /// Takes over a reading. `workload` returns who has the address of a pod whose turns are counted. Returns the keys that are to be
    /// removed from the map, which this table has forgotten.
    pub(super) fn update<'a>(
        &mut self,
        turns: &Turns,
        workload: impl Fn(IpAddr) -> Option<&'a Arc<ServerWorkload>>,
        now: Duration,
    ) -> Vec<TurnKey> {
        let is_first = self.links.is_none();
        let links = self.links.get_or_insert_default();
        for (figures, _) in links.values_mut().chain(self.metrics.values_mut()) {
            (figures.waiting, figures.waited_seconds) = (0, 0.0);
        }
        let ended = turns.ended.iter().map(|(key, sums)| {
            (
                key,
                links.get(key).map_or_else(|| news(sums, &Figures::default()), |known| news(sums, &known.0)),
            )
        });
        let ended: Vec<_> = ended.filter(|(_, new)| new.count > 0).collect();
        let waiting = turns.waiting.iter().filter_map(|(key, since)| {
            let waited = Some(now.saturating_sub(*since)).filter(|waited| *waited < MAX_WAIT)?;
            workload(key.pod.into())?;
            Some((key, Figures { waiting: 1, waited_seconds: waited.as_secs_f64(), ..Figures::default() }))
        });
        let add = |(figures, changed): &mut Sums, new: &Figures| {
            figures.add(new);
            *changed = now;
        };
        for (key, new) in ended.into_iter().chain(waiting) {
            add(links.entry(*key).or_default(), &new);
            if is_first && new.count > 0 {
                self.earlier.insert(*key, new);
                continue;
            }
            if *key == TurnKey::default() {
                self.omitted += new.count;
            } else if let Some(workload) = workload(key.pod.into()) {
                let mut series = (workload.clone(), key.is_client != 0, Some(u16::from_be(key.port)));
                if self.metrics.len() >= MAX_SERIES && !self.metrics.contains_key(&series) {
                    series.2 = None;
                }
                add(self.metrics.entry(series).or_default(), &new);
            }
        }
        self.metrics.retain(|_, (_, changed)| now.saturating_sub(*changed) < QUIET);
        let idle = if links.len() > limits::TURNS as usize / 2 { IDLE.1 } else { IDLE.0 };
        let is_idle = |key: &TurnKey, (_, changed): &mut Sums| {
            *key != TurnKey::default() && now.saturating_sub(*changed) >= idle
        };
        let removed = links.extract_if(is_idle).map(|(key, _)| key).collect();
        self.earlier.retain(|key, _| links.contains_key(key));
        removed
    }

    /// Forgets the map, which is gone. The metrics stay.
    pub(super) fn forget_map(&mut self) {
        self.links = None;
        self.earlier.clear();
    }

    /// The turns by client, server and port, with addresses but no names.
    pub(super) fn reports(&self) -> Vec<TurnReport> {
        let peer = |address: Addr| Peer { address: IpAddr::from(address).to_string(), ..Peer::default() };
        let report = |(key, (figures, _)): (&TurnKey, &Sums)| {
            let figures =
                self.earlier.get(key).map_or_else(|| figures.clone(), |earlier| figures.since(earlier));
            let at_client = key.is_client != 0;
            let (client, server) = if at_client { (key.pod, key.peer) } else { (key.peer, key.pod) };
            let Figures { count, unanswered, waiting, waited_seconds, timed, seconds, irregular, .. } =
                figures;
            let sums = HttpReport {
                client: peer(client),
                server: peer(server),
                port: u16::from_be(key.port),
                requests: count,
                errors: unanswered,
                unanswered,
                rejected: 0,
                last_error: if unanswered > 0 { Figures::CLOSED.to_owned() } else { String::new() },
                unknown: timed + irregular,
                waiting,
                waited_seconds,
                timed,
                seconds,
            };
            TurnReport { at_client, sums, irregular, durations: figures.durations }
        };
        self.links.iter().flatten().filter(|(key, _)| **key != TurnKey::default()).map(report).collect()
    }

    /// The sums by workload in the Prometheus format; empty if there are none.
    pub(super) fn metrics(&self) -> Exposition {
        if self.metrics.is_empty() && self.omitted == 0 {
            return Exposition::default();
        }
        let port = |(_, _, port): &Series| port.map_or_else(|| "other".to_owned(), |port| port.to_string());
        let ports: Vec<String> = self.metrics.keys().map(port).collect();
        let all = || {
            self.metrics.iter().zip(&ports).map(|(((workload, is_client, _), (figures, _)), port)| {
                let side = if *is_client { "client" } else { "server" };
                let (namespace, name) = (workload.namespace.as_str(), workload.name.as_str());
                (
                    [("namespace", namespace), ("workload", name), ("side", side), ("port", port.as_str())],
                    figures,
                )
            })
        };
        let mut out = Exposition::default();
        let help = "Turns of TCP connections, from the client's first byte to the server's next one.";
        let mut family = out.family("skep_turns_total", Kind::Counter, help);
        for (labels, Figures { timed, irregular, unanswered, .. }) in all() {
            for (result, count) in [("timed", timed), ("irregular", irregular), ("unanswered", unanswered)] {
                family.sample(&[&labels[..], &[("result", result)]].concat(), count);
            }
        }
        let help = "Durations of the turns of connections that neither multiplex nor push.";
        let mut family = out.family("skep_turn_duration_seconds", Kind::Histogram, help);
        for (labels, figures) in all() {
            let within =
                |bound: f64| figures.durations.0.range(..=(bound * 1e6) as u32).map(|(_, count)| count).sum();
            family.histogram(
                &labels,
                BOUNDS.map(|bound| (bound, within(bound))),
                (figures.seconds, figures.timed),
            );
        }
        let mut family = out.family("skep_turns_waiting", Kind::Gauge, "Turns that wait for the server now.");
        for (labels, figures) in all() {
            family.sample(&labels, figures.waiting);
        }
        let help = "How long the oldest of the waiting turns has waited.";
        let mut family = out.family("skep_turn_longest_wait_seconds", Kind::Gauge, help);
        for (labels, figures) in all() {
            family.sample(&labels, figures.waited_seconds);
        }
        let help = "Turns that are missing in the other metrics, because the node had too many pairs of client and server.";
        out.family("skep_turns_omitted_total", Kind::Counter, help).sample(&[], self.omitted);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_abi::turn::bucket;

    const POD: [u8; 4] = [10, 244, 0, 5];

    fn key(port: u16) -> TurnKey {
        let [pod, peer] = [POD, [192, 0, 2, 1]].map(|octets| IpAddr::from(octets).into());
        TurnKey { pod, peer, port: port.to_be(), is_client: 1 }
    }

    /// This many turns of 400 ms.
    fn sums(count: u32) -> TurnSums {
        let mut sums = TurnSums { micros: 400_000 * u64::from(count), ..TurnSums::ZERO };
        sums.buckets[bucket(400_000)] = count;
        sums
    }

    fn read(
        table: &mut TurnTable,
        second: u64,
        ended: &[(TurnKey, TurnSums)],
        waiting: &[u64],
    ) -> Vec<TurnKey> {
        let api = Arc::new(ServerWorkload { namespace: "shop".into(), name: "api".into() });
        let waiting = waiting.iter().map(|since| (key(5432), Duration::from_secs(*since))).collect();
        let workload = |address| (address == IpAddr::from(POD)).then_some(&api);
        table.update(&Turns { ended: ended.to_vec(), waiting }, workload, Duration::from_secs(second))
    }

    #[test]
    fn reports_and_metrics_have_the_turns_since_the_start() {
        let mut table = TurnTable::default();
        read(&mut table, 1000, &[(key(5432), sums(5))], &[]);
        assert_eq!(table.metrics().into_text(), "");
        let later = TurnSums { unanswered: 1, irregular: 2, ..sums(9) };
        read(&mut table, 2000, &[(key(5432), later), (TurnKey::default(), sums(3))], &[1, 1982, 1999]);
        let [TurnReport { at_client: true, sums, irregular: 2, durations }] = &table.reports()[..] else {
            panic!("{table:?}")
        };
        assert_eq!(
            (&*sums.client.address, &*sums.server.address, sums.port),
            ("10.244.0.5", "192.0.2.1", 5432)
        );
        assert_eq!((sums.requests, sums.errors, sums.unknown, sums.timed), (7, 1, 6, 4));
        assert_eq!((sums.waiting, sums.waited_seconds, &*sums.last_error), (2, 18.0, Figures::CLOSED));
        assert_eq!(skep_protocols::Code::CLOSED.to_string(), Figures::CLOSED, "calls have the same code");
        assert_eq!(durations.quantile(0.5), Some(0.4096));
        let (text, labels) =
            (table.metrics().into_text(), r#"namespace="shop",workload="api",side="client",port="5432""#);
        for line in [
            format!(r#"skep_turns_total{{{labels},result="timed"}} 4"#),
            format!(r#"skep_turns_total{{{labels},result="unanswered"}} 1"#),
            format!(r#"skep_turn_duration_seconds_bucket{{{labels},le="0.25"}} 0"#),
            format!(r#"skep_turn_duration_seconds_bucket{{{labels},le="1"}} 4"#),
            format!("skep_turns_waiting{{{labels}}} 2"),
            format!("skep_turn_longest_wait_seconds{{{labels}}} 18"),
            "skep_turns_omitted_total 3".to_owned(),
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn counts_go_on_when_a_bucket_wraps_around_until_the_link_is_idle() {
        let mut table = TurnTable::default();
        read(&mut table, 0, &[], &[]);
        read(&mut table, 1, &[(key(5432), sums(u32::MAX))], &[1]);
        assert_eq!(read(&mut table, 2, &[(key(5432), sums(2))], &[]), []);
        let report = table.reports().remove(0).sums;
        assert_eq!((report.timed, report.waiting), ((1 << 32) + 2, 0));
        assert_eq!(read(&mut table, 2 + IDLE.0.as_secs(), &[(key(5432), sums(2))], &[]), [key(5432)]);
        assert_eq!(table.reports(), []);
    }

    #[test]
    fn ports_beyond_the_limit_are_summed() {
        let mut table = TurnTable::default();
        read(&mut table, 1, &[], &[]);
        read(&mut table, 2, &(0..1000).map(|port| (key(port), sums(1))).collect::<Vec<_>>(), &[]);
        assert_eq!(table.metrics.len(), MAX_SERIES + 1);
        assert!(
            table
                .metrics()
                .into_text()
                .contains(&format!("port=\"other\",result=\"timed\"}} {}\n", 1000 - MAX_SERIES))
        );
    }
}

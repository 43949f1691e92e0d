//! DNS responses by workload, for metrics. The DNS server counts them by address. Pure: no clock or I/O.

use super::names::Names;
use super::sums::{LimitedSums, OTHER, label};
use crate::connections::dns_metrics::{DnsClient, DnsResponses};
use skep_reports::DnsReport;
use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of workloads: 1,000 time series.
const MAX_CLIENTS: usize = 1000 / DnsClient::SERIES;

/// Responses by workload.
#[derive(Default)]
pub(super) struct DnsSums {
    /// What the DNS server has counted for each address, as it was last read. None before the first reading: what was counted until then, an
    /// earlier agent has reported.
    last: Option<HashMap<IpAddr, DnsReport>>,
    sums: LimitedSums<DnsClient, DnsResponses, MAX_CLIENTS>,
}

/// What is new in a report. If the DNS server has started again, or forgotten the client in the meantime, that is everything.
fn difference(now: &DnsReport, before: Option<&DnsReport>) -> DnsResponses {
    let continues = |before: &&DnsReport| {
        before.responses.iter().all(|(code, count)| now.responses.get(code).is_some_and(|now| now >= count))
    };
    let before = before.filter(continues);
    let known = |code: &str| before.and_then(|before| before.responses.get(code)).copied().unwrap_or(0);
    let new = now.responses.iter().map(|(code, count)| (code.clone(), count - known(code)));
    DnsResponses {
        by_code: new.filter(|(_, count)| *count > 0).collect(),
        seconds: (now.seconds - before.map_or(0.0, |before| before.seconds)).max(0.0),
    }
}

fn add(sums: &mut DnsResponses, new: DnsResponses) {
    for (code, count) in new.by_code {
        // Another program may have the port of the DNS server, and send anything.
        let has_room = sums.by_code.len() < DnsClient::CODES - 1 || sums.by_code.contains_key(&code);
        *sums.by_code.entry(if has_room { code } else { OTHER.to_owned() }).or_default() += count;
    }
    sums.seconds += new.seconds;
}

impl DnsSums {
    /// Adds what is new in the reports of the DNS server, which have addresses but no names.
    pub(super) fn update(&mut self, reports: Vec<DnsReport>, names: &Names, now: Duration) {
        self.sums.expire(now);
        let mut read = HashMap::with_capacity(reports.len());
        for report in reports {
            let Ok(address) = report.client.address.parse::<IpAddr>() else { continue };
            if let Some(last) = &self.last {
                let new = difference(&report, last.get(&address));
                if !new.by_code.is_empty() {
                    let (namespace, name) = label(&names.owner(address));
                    add(self.sums.sum(DnsClient { namespace, name }, now), new);
                }
            }
            read.insert(address, report);
        }
        self.last = Some(read);
    }

    /// All sums, those of the others last.
    pub(super) fn list(&self) -> Vec<(DnsClient, DnsResponses)> {
        self.sums.list(DnsClient { namespace: String::new(), name: OTHER.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::names::tests::cluster;
    use super::*;
    use skep_reports::Peer;

    fn report(address: &str, responses: &[(&str, u64)], seconds: f64) -> DnsReport {
        DnsReport {
            client: Peer { address: address.to_owned(), ..Peer::default() },
            responses: responses.iter().map(|(code, count)| ((*code).to_owned(), *count)).collect(),
            seconds,
        }
    }

    /// Each workload with its response codes, and the time of all.
    fn listed(sums: &DnsSums) -> Vec<(String, String, f64)> {
        let text = |(client, sums): (DnsClient, DnsResponses)| {
            (format!("{}/{}", client.namespace, client.name), format!("{:?}", sums.by_code), sums.seconds)
        };
        sums.list().into_iter().map(text).collect()
    }

    #[test]
    fn sums_grow_by_what_is_new_even_if_the_server_starts_again() {
        let (mut sums, names) = (DnsSums::default(), cluster());
        let mut read = |report: &DnsReport| {
            sums.update(vec![report.clone()], &names, Duration::ZERO);
            listed(&sums)
        };
        let pod = "10.244.0.5";
        let first = read(&report(pod, &[("NOERROR", 5)], 0.5));
        assert!(first.is_empty(), "an earlier agent has reported them");
        let db = |codes: &str, seconds| ("shop/db".to_owned(), codes.to_owned(), seconds);
        let grown = report(pod, &[("NOERROR", 7), ("NXDOMAIN", 1)], 0.75);
        for _ in 0..2 {
            assert_eq!(read(&grown), [db(r#"{"NOERROR": 2, "NXDOMAIN": 1}"#, 0.25)]);
        }
        let restarted = report(pod, &[("NOERROR", 1)], 0.25);
        assert_eq!(read(&restarted), [db(r#"{"NOERROR": 3, "NXDOMAIN": 1}"#, 0.5)]);
        let of_node = report("192.0.2.1", &[("SERVFAIL", 1)], 0.0);
        assert_eq!(read(&of_node)[0], ("/node".to_owned(), r#"{"SERVFAIL": 1}"#.to_owned(), 0.0));
    }

    #[test]
    fn number_of_series_is_limited() {
        let mut sums = DnsSums { last: Some(HashMap::new()), ..DnsSums::default() };
        let codes: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let responses: Vec<(&str, u64)> = codes.iter().map(|code| (code.as_str(), 1)).collect();
        sums.update(vec![report("10.244.0.5", &responses, 0.0)], &cluster(), Duration::ZERO);
        let list = sums.list();
        let by_code = &list[0].1.by_code;
        assert_eq!((by_code.len(), by_code["other"]), (DnsClient::CODES, 94));
    }
}

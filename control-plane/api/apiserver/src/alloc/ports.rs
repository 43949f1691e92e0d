//! Pure: the ports that Services can get as node ports.

use skep_object::load_balancer::RESERVED;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The NodePort range. Whoever may create a Service chooses from it, so it lacks the ports by which the machines are reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRange {
    range: RangeInclusive<u16>,
    /// Those in the range that no Service gets.
    reserved: BTreeSet<u16>,
    /// Whether requested ports may be outside the range.
    grants_others: bool,
}

impl Default for PortRange {
    fn default() -> Self {
        PortRange::new(30_000..=32_767)
    }
}

impl FromStr for PortRange {
    type Err = &'static str;

    /// Reads `FIRST-LAST`, or `FIRST+OFFSET` as upstream.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ends = || {
            let (first, second) = text.split_once(['-', '+'])?;
            let (first, second) = (first.trim().parse::<u16>().ok()?, second.trim().parse().ok()?);
            let last = if text.contains('+') { first.checked_add(second)? } else { second };
            (1..=last).contains(&first).then_some(first..=last)
        };
        ends()
            .map(PortRange::new)
            .ok_or("expected two ports from 1 to 65535 in ascending order, such as 30000-32767")
    }
}

impl PortRange {
    pub(super) fn new(range: RangeInclusive<u16>) -> Self {
        let reserved = RESERVED.iter().filter_map(|name| name.split_once('/')?.0.parse().ok());
        PortRange { range, reserved: BTreeSet::new(), grants_others: false }.without(reserved)
    }

    /// The same, with more ports that no Service gets.
    #[must_use]
    pub fn without(mut self, ports: impl IntoIterator<Item = u16>) -> Self {
        self.reserved.extend(ports.into_iter().filter(|port| self.range.contains(port)));
        self
    }

    /// The range for a dry run, in which upstream does not check it.
    pub(super) fn for_dry_run(&self) -> Self {
        PortRange { grants_others: true, ..self.clone() }
    }

    pub(super) fn count(&self) -> u64 {
        (self.range.len() - self.reserved.len()) as u64
    }

    /// The port with an index below [`Self::count`].
    pub(super) fn nth(&self, index: u64) -> u16 {
        let port = self.range.start() + index as u16;
        self.reserved.iter().fold(port, |port, reserved| port + u16::from(*reserved <= port))
    }

    /// A requested port, or why no Service gets it.
    pub(super) fn check(&self, port: i64) -> Result<u16, String> {
        match u16::try_from(port).ok().filter(|port| self.grants_others || self.range.contains(port)) {
            Some(port) if self.reserved.contains(&port) => {
                Err("provided port is reserved for SSH or the cluster itself: choose another one".into())
            }
            Some(port) => Ok(port),
            None => Err(format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                self.range.start(),
                self.range.end()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_upstream_reads_them() {
        for text in ["30000-32767", "30000+2767", " 30000 - 32767 "] {
            assert_eq!(text.parse(), Ok(PortRange::default()));
        }
        for text in ["", "80", "0-80", "81-80", "80-65536", "65535+1", "a-b", "1-+2-3"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_ports_of_the_machines_are_neither_chosen_nor_granted() {
        for (text, left_out) in [("1-65535", 8), ("22-22", 1), ("6443-6445", 2), ("30000-32767", 0)] {
            let range = text.parse::<PortRange>().unwrap().without([7443, 65535]);
            let chosen: Vec<u16> = (0..range.count()).map(|index| range.nth(index)).collect();
            let granted: Vec<u16> = (-1..=65536).filter_map(|port| range.check(port).ok()).collect();
            assert_eq!(chosen, granted);
            assert_eq!(range.range.len() - chosen.len(), left_out, "{text}");
            assert_eq!(range.for_dry_run().check(80), Ok(80));
            assert!([22, 6443, 7443, 10250].iter().all(|port| !chosen.contains(port)));
        }
    }
}

//! Thresholds of eviction, in the syntax of the kubelet's flags.

use super::{Levels, Signal};
use jiff::SignedDuration;
use skep_object::{Quantity, duration};
use skep_pods_host::machine::Level;
use std::str::FromStr;

/// An amount of a resource.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Amount {
    /// A number of bytes, inodes or process ids.
    Fixed(u64),
    /// A share of the capacity, from 0 to 1.
    Share(f64),
    /// A share, but at most this number: `10%:10Gi`.
    Capped(f64, u64),
}

impl Amount {
    /// The amount of a resource with this capacity.
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Fixed(amount) => amount,
            Self::Share(share) => (capacity as f64 * share) as u64,
            Self::Capped(share, most) => Self::Share(share).of(capacity).min(most),
        }
    }
}

impl FromStr for Amount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((share, most)) = text.split_once(':') {
            return match (share.parse()?, most.parse()?) {
                (Self::Share(share), Self::Fixed(most)) => Ok(Self::Capped(share, most)),
                _ => Err(format!("{text:?} is no share with its largest amount, such as 10%:10Gi")),
            };
        }
        if let Some(percent) = text.strip_suffix('%') {
            let percent = percent.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
            let percent = percent.ok_or_else(|| format!("{text:?} is not from 0% to 100%"))?;
            return Ok(Self::Share(percent / 100.0));
        }
        let quantity = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.value()).ok());
        quantity.map(Self::Fixed).ok_or_else(|| format!("{text:?} is no amount such as 500Mi or 10%"))
    }
}

/// Values by signal, separated by commas.
fn by_signal<T>(
    text: &str,
    separator: char,
    value: impl Fn(&str) -> Result<T, String>,
) -> Result<Vec<(Signal, T)>, String> {
    let mut out: Vec<(Signal, T)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, amount) = part
            .split_once(separator)
            .ok_or_else(|| format!("{part:?} has no {separator:?} between signal and value"))?;
        let signal = Signal::ALL.into_iter().find(|signal| signal.as_str() == name.trim());
        let signal = signal.ok_or_else(|| {
            let known = Signal::ALL.map(Signal::as_str).join(", ");
            format!("there is no signal {name:?}; use one of {known}")
        })?;
        if out.iter().any(|(other, _)| *other == signal) {
            return Err(format!("{name} is given twice; remove one of them"));
        }
        out.push((signal, value(amount.trim())?));
    }
    Ok(out)
}

/// Amounts below which pods are evicted: `memory.available<500Mi,nodefs.available<10%`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Limits(Vec<(Signal, Amount)>);

impl FromStr for Limits {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let amount = |text: &str| match text.parse::<Amount>()? {
            Amount::Fixed(0) => Err(format!("{text:?} has no effect; use 0% to disable a signal")),
            amount => Ok(amount),
        };
        let mut all = by_signal(text, '<', amount)?;
        // Like in the kubelet, both disable the signal.
        all.retain(|(_, amount)| ![Amount::Share(0.0), Amount::Share(1.0)].contains(amount));
        Ok(Self(all))
    }
}

/// Amounts to free in addition, once a threshold is crossed: `nodefs.available=1Gi`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Reclaims(Vec<(Signal, Amount)>);

impl FromStr for Reclaims {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        by_signal(text, '=', str::parse::<Amount>).map(Self)
    }
}

/// How long soft thresholds have to be crossed: `memory.available=1m30s`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GracePeriods(Vec<(Signal, SignedDuration)>);

impl FromStr for GracePeriods {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        by_signal(text, '=', duration::parse_signed).map(Self)
    }
}

/// A threshold of one signal.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    /// The signal.
    pub signal: Signal,
    /// Amount that has to be available.
    pub least: Amount,
    /// How long less has to be available before pods are evicted; zero for hard thresholds.
    pub grace: SignedDuration,
    /// Amount to free in addition.
    pub reclaim: Amount,
}

impl Threshold {
    /// Whether pods are evicted at once.
    pub fn is_hard(&self) -> bool {
        self.grace.is_zero()
    }

    /// Whether too little is available; `with_reclaim`: even if the threshold itself is satisfied again. False if the
    /// level is unknown.
    pub fn is_crossed(&self, levels: &Levels, with_reclaim: bool) -> bool {
        levels.get(&self.signal).is_some_and(|level: &Level| {
            let more = if with_reclaim { self.reclaim.of(level.capacity) } else { 0 };
            level.available < self.least.of(level.capacity).saturating_add(more)
        })
    }
}

/// When the node evicts pods, and how.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Policy {
    /// All thresholds.
    pub thresholds: Vec<Threshold>,
    /// How long a condition stays after the last shortage.
    pub transition: SignedDuration,
    /// Longest grace period in seconds for pods that a soft threshold evicts; `None` for their own.
    pub max_grace: Option<i64>,
}

impl Policy {
    /// Combines the thresholds of the flags `--eviction-…`.
    pub fn with_thresholds(
        self,
        hard: &Limits,
        soft: &Limits,
        grace: &GracePeriods,
        reclaim: &Reclaims,
    ) -> Result<Self, String> {
        let reclaim = |signal: Signal| {
            let own = reclaim.0.iter().find(|(other, _)| *other == signal);
            own.map_or(Amount::Fixed(0), |(_, amount)| *amount)
        };
        let threshold = |signal: Signal, least: Amount, grace: SignedDuration| Threshold {
            signal,
            least,
            grace,
            reclaim: reclaim(signal),
        };
        let mut thresholds: Vec<Threshold> =
            hard.0.iter().map(|(signal, least)| threshold(*signal, *least, SignedDuration::ZERO)).collect();
        for (signal, least) in &soft.0 {
            let own = grace.0.iter().find(|(other, _)| other == signal);
            let (_, grace) = own.ok_or_else(|| {
                let name = signal.as_str();
                format!("--eviction-soft needs a grace period for {name}: add {name}=1m30s to --eviction-soft-grace-period")
            })?;
            thresholds.push(threshold(*signal, *least, *grace));
        }
        Ok(Self { thresholds, ..self })
    }

    /// Adds the hard thresholds for memory for what all pods together may use of it, too. Otherwise the kernel would end processes when they
    /// reach that limit.
    #[must_use]
    pub fn with_pod_memory(mut self) -> Self {
        let own = self.thresholds.iter().filter(|one| one.signal == Signal::Memory && one.is_hard());
        let more: Vec<Threshold> = own.map(|one| Threshold { signal: Signal::PodMemory, ..*one }).collect();
        self.thresholds.extend(more);
        self
    }

    /// How much of a resource the hard thresholds keep free, so that it is not allocatable to pods.
    pub fn reserved(&self, signal: Signal, capacity: u64) -> u64 {
        let own =
            self.thresholds.iter().filter(|threshold| threshold.signal == signal && threshold.is_hard());
        own.map(|threshold| threshold.least.of(capacity)).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_HARD: &str = "memory.available<100Mi,nodefs.available<10%,nodefs.inodesFree<5%,imagefs.available<15%,imagefs.inodesFree<5%";

    fn policy(hard: &str, soft: &str, grace: &str, reclaim: &str) -> Result<Policy, String> {
        let [hard, soft]: [Limits; 2] = [hard.parse()?, soft.parse()?];
        Policy::default().with_thresholds(&hard, &soft, &grace.parse()?, &reclaim.parse()?)
    }

    #[test]
    fn thresholds_apply_to_amounts_and_shares() {
        let all = policy(DEFAULT_HARD, "", "", "nodefs.available=5%").unwrap();
        assert_eq!(all.thresholds.len(), 5);
        let crossed = |signal, available, with_reclaim| {
            let levels = Levels::from([(signal, Level { available, capacity: 1 << 30 })]);
            all.thresholds.iter().any(|threshold| threshold.is_crossed(&levels, with_reclaim))
        };
        assert!(
            crossed(Signal::Memory, (100 << 20) - 1, false) && !crossed(Signal::Memory, 100 << 20, false)
        );
        let tenth = (1 << 30) / 10;
        assert!(crossed(Signal::NodeDisk, tenth - 1, false) && !crossed(Signal::NodeDisk, tenth, false));
        assert!(crossed(Signal::NodeDisk, tenth, true), "the minimum reclaim is missing");
        assert!(!crossed(Signal::Pids, 0, false), "no threshold by default");
        assert_eq!(all.reserved(Signal::Memory, 1 << 30), 100 << 20);
        assert_eq!(all.reserved(Signal::NodeDisk, 1000), 100);
        assert_eq!(all.reserved(Signal::Pids, 1000), 0);
    }

    #[test]
    fn a_share_can_have_a_largest_amount() {
        let all = policy("nodefs.available<10%:10Gi", "", "", "").unwrap();
        assert_eq!([20, 100, 2000].map(|size| all.reserved(Signal::NodeDisk, size << 30) >> 30), [2, 10, 10]);
    }

    #[test]
    fn hard_thresholds_for_memory_apply_to_all_pods_together() {
        let policy = policy(
            "memory.available<100,nodefs.available<10%",
            "memory.available<200",
            "memory.available=1m",
            "",
        );
        let all = policy.unwrap().with_pod_memory();
        let crossed = |signal, available| {
            let levels = Levels::from([(signal, Level { available, capacity: 1000 })]);
            all.thresholds.iter().filter(|one| one.is_crossed(&levels, false)).count()
        };
        assert_eq!([99, 100, 200].map(|available| crossed(Signal::Memory, available)), [2, 1, 0]);
        assert_eq!([99, 100, 200].map(|available| crossed(Signal::PodMemory, available)), [1, 0, 0]);
    }

    #[test]
    fn zero_and_all_percent_disable_a_signal() {
        assert_eq!(policy("memory.available<0%,nodefs.available<100%", "", "", ""), Ok(Policy::default()));
        assert_eq!(policy("", "", "", ""), Ok(Policy::default()));
    }

    #[test]
    fn soft_thresholds_need_a_grace_period() {
        let soft = policy("", "memory.available<1Gi", "memory.available=1m30s", "").unwrap();
        assert_eq!(soft.thresholds[0].grace, SignedDuration::from_secs(90));
        assert_eq!(soft.reserved(Signal::Memory, 1 << 40), 0, "only hard thresholds keep memory free");
        let error = policy("", "memory.available<1Gi", "", "").unwrap_err();
        assert!(error.contains("memory.available=1m30s"), "{error}");
    }

    #[test]
    fn invalid_thresholds_name_cause_and_remedy() {
        for (hard, words) in [
            ("memory.available=1Gi", "has no '<'"),
            ("memory<1Gi", "use one of memory.available, "),
            ("memory.available<1Gi,memory.available<2Gi", "twice"),
            ("memory.available<-1", "no amount"),
            ("memory.available<0", "0%"),
            ("memory.available<1Gi:10%", "such as 10%:10Gi"),
            ("memory.available<101%", "100%"),
            ("memory.available<NaN%", "100%"),
        ] {
            let error = policy(hard, "", "", "").unwrap_err();
            assert!(error.contains(words), "{hard}: {error}");
        }
        assert!("memory.available=soon".parse::<GracePeriods>().is_err());
        assert!("memory.available=-5s".parse::<GracePeriods>().is_err());
        assert_eq!(duration::parse_signed("5m0s"), Ok(SignedDuration::from_secs(300)));
    }
}

//! Order and time limits for pods when the machine shuts down.
//! Source: kubelet `nodeshutdown/nodeshutdown_manager_linux.go`.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;
use skep_object::duration;
use std::str::FromStr;
use std::sync::Arc;

/// Reason in the status of a pod that a shutdown ends.
pub const REASON: &str = "Terminated";
/// Message in the status of such a pod.
pub const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
/// Priority from which on pods are critical.
const CRITICAL: i32 = 2_000_000_000;

/// Time for the pods from a priority up to the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Period {
    priority: i32,
    seconds: u32,
}

/// How long a shutdown waits for pods, by priority. The lowest priority ends first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Policy(Vec<Period>);

fn seconds(time: SignedDuration) -> Result<u32, String> {
    if !time.is_zero() && time < SignedDuration::from_secs(1) {
        return Err("a grace period for shutdowns must be 0 or at least 1s".to_owned());
    }
    u32::try_from(time.as_secs()).map_err(|_| "a grace period for shutdowns is too long".to_owned())
}

impl Policy {
    /// Waits for a time in total, of which a part is kept for critical pods.
    pub fn new(total: SignedDuration, critical: SignedDuration) -> Result<Self, String> {
        let (total, critical) = (seconds(total)?, seconds(critical)?);
        let Some(others) = total.checked_sub(critical) else {
            return Err("--shutdown-grace-period-critical-pods is a part of --shutdown-grace-period: make that longer"
                .to_owned());
        };
        if total == 0 {
            return Ok(Self::default());
        }
        let period = |priority, seconds| Period { priority, seconds };
        Ok(Self(vec![period(0, others), period(CRITICAL, critical)]))
    }

    /// Seconds in total; 0 if a shutdown does not wait.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|period| u64::from(period.seconds)).sum()
    }

    /// The policy if a shutdown waits for so many seconds at most. All periods shrink alike, so that the last pods still get time.
    #[must_use]
    pub fn within(&self, granted: u64) -> Self {
        let (total, mut sum, mut given) = (u128::from(self.total()), 0, 0);
        let shrink = |period: &Period| {
            sum += u128::from(period.seconds);
            let end = (sum * total.min(granted.into())).checked_div(total).unwrap_or(0);
            let seconds = u32::try_from(end - std::mem::replace(&mut given, end)).unwrap_or(period.seconds);
            Period { seconds, ..*period }
        };
        Self(self.0.iter().map(shrink).collect())
    }

    /// The pods that end together, in order, with their time in seconds.
    pub fn groups<'a>(&self, pods: &'a [Arc<Pod>]) -> Vec<(u32, Vec<&'a Arc<Pod>>)> {
        let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        // Those below the lowest priority belong to the first group.
        let group = |pod: &Pod| self.0.iter().rposition(|p| p.priority <= priority(pod)).unwrap_or(0);
        let groups = self.0.iter().enumerate().map(|(at, period)| {
            (period.seconds, pods.iter().filter(|pod| group(pod) == at).collect::<Vec<_>>())
        });
        groups.filter(|(_, pods)| !pods.is_empty()).collect()
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let period = |part: &str| {
            let (priority, time) = part.split_once('=').ok_or("use PRIORITY=DURATION, such as 0=20s")?;
            let priority = priority.trim();
            let number =
                priority.parse().map_err(|_| format!("{priority:?} is no priority such as 100000"))?;
            Ok::<_, String>(Period {
                priority: number,
                seconds: seconds(duration::parse_signed(time.trim())?)?,
            })
        };
        let mut periods = text.split(',').map(period).collect::<Result<Vec<_>, _>>()?;
        periods.sort_unstable();
        if periods.windows(2).any(|two| two[0].priority == two[1].priority) {
            return Err("a priority is given twice".to_owned());
        }
        Ok(Self(periods))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pods(priorities: &[Option<i32>]) -> Vec<Arc<Pod>> {
        let pod = |priority: &Option<i32>| json!({"spec": {"priority": priority, "containers": []}});
        priorities.iter().map(|one| Arc::new(serde_json::from_value(pod(one)).unwrap())).collect()
    }

    fn groups(policy: &Policy, pods: &[Arc<Pod>]) -> Vec<(u32, Vec<i32>)> {
        let priority = |pod: &&Arc<Pod>| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        policy.groups(pods).iter().map(|(time, pods)| (*time, pods.iter().map(priority).collect())).collect()
    }

    #[test]
    fn critical_pods_end_last() {
        let time = SignedDuration::from_secs;
        let policy = Policy::new(time(30), time(10)).unwrap();
        assert_eq!(policy.total(), 30);
        let all = pods(&[Some(2_000_001_000), None, Some(-5), Some(1_000_000_000), Some(2_000_000_000)]);
        assert_eq!(
            groups(&policy, &all),
            [(20, vec![0, -5, 1_000_000_000]), (10, vec![2_000_001_000, 2_000_000_000])]
        );
        assert_eq!(groups(&policy, &all[..1]), [(10, vec![2_000_001_000])], "no time for an empty group");
    }

    #[test]
    fn pods_share_the_time_that_is_granted() {
        let policy: Policy = "0=50s,1=0s,2=10s".parse().unwrap();
        assert_eq!(policy.within(30), "0=25s,1=0s,2=5s".parse().unwrap());
        assert_eq!(policy.within(5), "0=4s,1=0s,2=1s".parse().unwrap());
        assert_eq!(policy.within(u64::MAX), policy);
        (0..70).for_each(|granted| assert_eq!(policy.within(granted).total(), granted.min(60)));
    }

    #[test]
    fn invalid_periods_are_rejected() {
        let time = SignedDuration::from_secs;
        assert_eq!(Policy::new(time(0), time(0)).unwrap().total(), 0);
        assert!(Policy::new(time(10), time(20)).unwrap_err().contains("make that longer"));
        assert!(Policy::new(SignedDuration::from_millis(5), time(0)).is_err());
        for bad in ["", "20s", "a=20s", "0=20", "0=1s,0=2s"] {
            assert!(bad.parse::<Policy>().is_err(), "{bad}");
        }
    }

    #[test]
    fn periods_by_priority_are_sorted() {
        let policy: Policy = "100=5s, 0=20s,10=1m".parse().unwrap();
        let all = pods(&[Some(100), Some(99), Some(9), Some(-1)]);
        assert_eq!(groups(&policy, &all), [(20, vec![9, -1]), (60, vec![99]), (5, vec![100])]);
    }
}

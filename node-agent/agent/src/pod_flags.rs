//! Flags that apply to all pods of a node.

use clap::ArgAction;
use jiff::SignedDuration;
use skep_pods_lifecycle::pod::backoff;
use skep_pods_lifecycle::pod::reserved::Reserved;
use skep_pods_lifecycle::pod::settings::PodSettings;
use skep_pods_lifecycle::pod::swap::SwapBehavior;

/// Flags about all pods; names and values are those of the kubelet's flags and settings.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PodFlags {
    #[arg(long, allow_negative_numbers = true)]
    pod_max_pids: i64,
    #[arg(long, action = ArgAction::Set)]
    seccomp_default: bool,
    #[arg(long, action = ArgAction::Set)]
    cpu_cfs_quota: bool,
    #[arg(long, action = ArgAction::Set)]
    single_process_oom_kill: bool,
    #[arg(long)]
    swap_behavior: SwapBehavior,
    #[arg(long, value_parser = backoff::longest)]
    max_container_restart_period: SignedDuration,
    #[arg(long)]
    system_reserved: Option<Reserved>,
    #[arg(long)]
    kube_reserved: Option<Reserved>,
}

impl PodFlags {
    /// The settings for all pods.
    pub(crate) fn settings(&self) -> PodSettings {
        PodSettings {
            max_pids: Some(self.pod_max_pids).filter(|max| *max > 0),
            has_default_seccomp: self.seccomp_default,
            has_cpu_quota: self.cpu_cfs_quota,
            single_process_oom_kill: self.single_process_oom_kill,
            swap: Some(self.swap_behavior),
            longest_backoff: self.max_container_restart_period,
        }
    }

    /// What pods cannot request on a machine with so much memory, in bytes, and so many CPUs and PIDs.
    pub(crate) fn reserved(&self, (memory, cores): (i64, i64), pids: i64) -> Result<Reserved, String> {
        let all = self.system_reserved.unwrap_or_default().plus(self.kube_reserved.unwrap_or_default());
        for (name, reserved, capacity) in [
            ("memory", all.memory, memory),
            ("cpu", all.cpu_milli, cores.saturating_mul(1000)),
            ("pid", all.pids, pids),
        ] {
            if reserved > capacity {
                return Err(format!(
                    "--system-reserved and --kube-reserved reserve more {name} than this machine has: reserve less"
                ));
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::Flags;
    use clap::Parser;

    fn parse(more: &[&str]) -> Result<PodFlags, String> {
        let least = ["skep-agent", "--role=network", "--node-name=a", "--data-dir=/d"];
        let flags = Flags::try_parse_from(least.iter().chain(more));
        flags.map(|flags| flags.pods).map_err(|error| error.to_string())
    }

    #[test]
    fn settings_are_the_defaults_until_they_are_set() {
        assert_eq!(parse(&[]).unwrap().settings(), PodSettings::default());
        let all = parse(&[
            "--pod-max-pids=4096",
            "--seccomp-default=true",
            "--cpu-cfs-quota=false",
            "--single-process-oom-kill=true",
            "--swap-behavior=LimitedSwap",
            "--max-container-restart-period=1m",
        ]);
        let expected = PodSettings {
            max_pids: Some(4096),
            has_default_seccomp: true,
            has_cpu_quota: false,
            single_process_oom_kill: true,
            swap: Some(SwapBehavior::LimitedSwap),
            longest_backoff: SignedDuration::from_secs(60),
        };
        assert_eq!(all.unwrap().settings(), expected);
        assert_eq!(parse(&["--pod-max-pids", "-1"]).unwrap().settings().max_pids, None);
        assert!(parse(&["--swap-behavior=Unlimited"]).unwrap_err().contains("use NoSwap or LimitedSwap"));
        assert!(parse(&["--max-container-restart-period=1h"]).unwrap_err().contains("from 1s to 5m"));
    }

    #[test]
    fn machine_must_have_what_is_reserved() {
        let flags =
            parse(&["--system-reserved=cpu=500m,memory=1Gi", "--kube-reserved=memory=1Gi,pid=100"]).unwrap();
        let all = flags.reserved((2 << 30, 1), 100).unwrap();
        assert_eq!((all.cpu_milli, all.memory), (500, 2 << 30));
        assert!(flags.reserved((1 << 30, 1), 100).unwrap_err().contains("more memory than"));
        assert!(flags.reserved((2 << 30, 0), 100).unwrap_err().contains("more cpu than"));
        assert!(flags.reserved((2 << 30, 1), 99).unwrap_err().contains("more pid than"));
    }
}

//! Options of the policies of the CPU manager and the topology manager: those that a kubelet has without feature gates.
//! Source: kubelet `cm/cpumanager/policy_options.go`, `cm/topologymanager/policy_options.go`.

use std::str::FromStr;

/// Options of the CPU manager's policy `static`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CpuOptions {
    /// Containers get whole cores, so that no two share one.
    pub full_cores: bool,
    /// If one NUMA node has too few CPUs, containers get equal parts of several.
    pub distributes: bool,
    /// Containers get CPUs with as few last-level caches as possible.
    pub by_cache: bool,
    /// The reserved CPUs are not among those that containers share.
    pub strict_reservation: bool,
}

const FULL_CORES: &str = "full-pcpus-only";
const DISTRIBUTES: &str = "distribute-cpus-across-numa";
const BY_CACHE: &str = "prefer-align-cpus-by-uncorecache";
const STRICT_RESERVATION: &str = "strict-cpu-reservation";

impl FromStr for CpuOptions {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut options = Self::default();
        for (name, value) in pairs(text)? {
            let option = match name {
                FULL_CORES => &mut options.full_cores,
                DISTRIBUTES => &mut options.distributes,
                BY_CACHE => &mut options.by_cache,
                STRICT_RESERVATION => &mut options.strict_reservation,
                _ => return Err(unknown(name, &[FULL_CORES, DISTRIBUTES, BY_CACHE, STRICT_RESERVATION])),
            };
            *option = switch(name, value)?;
        }
        if options.distributes && options.by_cache {
            return Err(format!("{BY_CACHE} and {DISTRIBUTES} exclude each other: use one of them"));
        }
        Ok(options)
    }
}

/// Options of the topology manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopologyOptions {
    /// Among equally many NUMA nodes, those with the shortest distances are chosen.
    pub prefers_closest: bool,
    /// Highest number of NUMA nodes of a machine: the number of their combinations is exponential.
    pub max_nodes: u32,
}

const PREFERS_CLOSEST: &str = "prefer-closest-numa-nodes";
const MAX_NODES: &str = "max-allowable-numa-nodes";
/// Least and highest value of `max-allowable-numa-nodes`. With more NUMA nodes, pods would wait for minutes.
const NODE_LIMITS: (u32, u32) = (8, 16);

impl Default for TopologyOptions {
    fn default() -> Self {
        Self { prefers_closest: false, max_nodes: NODE_LIMITS.0 }
    }
}

impl FromStr for TopologyOptions {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut options = Self::default();
        for (name, value) in pairs(text)? {
            match name {
                PREFERS_CLOSEST => options.prefers_closest = switch(name, value)?,
                MAX_NODES => {
                    let (least, most) = NODE_LIMITS;
                    let number = value.parse::<u32>().ok().filter(|number| (least..=most).contains(number));
                    options.max_nodes = number
                        .ok_or_else(|| format!("invalid value {value:?} of {name}; use {least} to {most}"))?;
                }
                _ => return Err(unknown(name, &[PREFERS_CLOSEST, MAX_NODES])),
            }
        }
        Ok(options)
    }
}

/// Names and values of a list such as `a=true,b=8`.
fn pairs(text: &str) -> Result<Vec<(&str, &str)>, String> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts
        .map(|part| {
            let pair = part.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
            pair.ok_or_else(|| format!("option {part:?} has no value; write {part}=true"))
        })
        .collect()
}

fn switch(name: &str, value: &str) -> Result<bool, String> {
    value.parse().map_err(|_| format!("invalid value {value:?} of {name}; use true or false"))
}

fn unknown(name: &str, known: &[&str]) -> String {
    format!("unknown option {name:?}; use {}", known.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_as_the_kubelet_writes_them() {
        let all = "full-pcpus-only=true, distribute-cpus-across-numa=true,strict-cpu-reservation=true";
        let expected =
            CpuOptions { full_cores: true, distributes: true, by_cache: false, strict_reservation: true };
        assert_eq!(all.parse::<CpuOptions>(), Ok(expected));
        let none = "prefer-align-cpus-by-uncorecache=false".parse::<CpuOptions>();
        assert_eq!(none, Ok(CpuOptions::default()));
        let options: TopologyOptions =
            "prefer-closest-numa-nodes=true,max-allowable-numa-nodes=12".parse().unwrap();
        assert_eq!(options, TopologyOptions { prefers_closest: true, max_nodes: 12 });
    }

    #[test]
    fn unusable_options_name_the_remedy() {
        for (text, words) in [
            ("align-by-socket=true", "use full-pcpus-only, distribute-cpus-across-numa, prefer-align"),
            ("full-pcpus-only", "write full-pcpus-only=true"),
            ("full-pcpus-only=1", "use true or false"),
            ("prefer-align-cpus-by-uncorecache=true,distribute-cpus-across-numa=true", "use one of them"),
        ] {
            assert!(text.parse::<CpuOptions>().unwrap_err().contains(words), "{text}");
        }
        for (text, words) in [
            ("full-pcpus-only=true", "use prefer-closest-numa-nodes, max-allowable-numa-nodes"),
            ("max-allowable-numa-nodes=4", "use 8 to 16"),
            ("max-allowable-numa-nodes=x", "use 8 to 16"),
        ] {
            assert!(text.parse::<TopologyOptions>().unwrap_err().contains(words), "{text}");
        }
    }
}

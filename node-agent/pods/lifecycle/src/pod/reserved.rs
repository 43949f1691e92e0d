//! Resources that are reserved for the system, so that pods cannot request them.
//! Source: kubelet `parseResourceList`, `validateNodeAllocatable`.

use super::resources::{milli, units};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use std::str::FromStr;

/// Amounts of resources for the system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub cpu_milli: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// Bytes on the disk that pods use.
    pub disk: i64,
    /// Process ids.
    pub pids: i64,
}

impl Reserved {
    /// CPU in millicores that pods cannot use, if so many whole CPUs are reserved: they replace the amount.
    pub fn cpu(self, processors: usize) -> i64 {
        let whole = i64::try_from(processors).unwrap_or(0).saturating_mul(1000);
        if whole > 0 { whole } else { self.cpu_milli }
    }

    /// Both amounts together.
    pub fn plus(self, more: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(more.cpu_milli),
            memory: self.memory.saturating_add(more.memory),
            disk: self.disk.saturating_add(more.disk),
            pids: self.pids.saturating_add(more.pids),
        }
    }
}

impl FromStr for Reserved {
    type Err = String;

    /// Reads `cpu=200m,memory=512Mi,ephemeral-storage=1Gi,pid=1000`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut out = Self::default();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let bad = || {
                format!(
                    "invalid reservation {part:?}; use cpu, memory, ephemeral-storage or pid with an amount, such as memory=512Mi"
                )
            };
            let (name, amount) = part.split_once('=').ok_or_else(bad)?;
            let amount = Quantity(amount.trim().to_owned());
            let (field, value) = match name.trim() {
                "cpu" => (&mut out.cpu_milli, milli(&amount)),
                "memory" => (&mut out.memory, units(&amount)),
                "ephemeral-storage" => (&mut out.disk, units(&amount)),
                "pid" => (&mut out.pids, units(&amount)),
                _ => return Err(bad()),
            };
            *field = value.filter(|value| *value >= 0).ok_or_else(bad)?;
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_amounts_by_resource() {
        let some: Reserved = "cpu=200m, memory=512Mi,ephemeral-storage=1Gi,pid=1k".parse().unwrap();
        assert_eq!(some, Reserved { cpu_milli: 200, memory: 512 << 20, disk: 1 << 30, pids: 1000 });
        assert_eq!(some.plus("cpu=1".parse().unwrap()).cpu_milli, 1200);
        assert_eq!((some.cpu(0), some.cpu(2)), (200, 2000));
        assert_eq!("".parse(), Ok(Reserved::default()));
        for bad in ["memory", "memory=", "memory=-1", "cpu=a lot", "pods=3"] {
            assert!(bad.parse::<Reserved>().unwrap_err().contains("such as memory=512Mi"), "{bad}");
        }
    }
}

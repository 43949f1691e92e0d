//! CPU time and memory of processes.

use std::fs;
use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::time::ClockId;
use nix::unistd::Pid;

/// A set of processes.
pub(crate) struct Usage {
    pids: Vec<u32>,
}

/// Result and cost of some work.
pub(crate) struct Measured<T> {
    /// Its result.
    pub result: T,
    /// Duration in seconds.
    pub seconds: f64,
    /// CPU time of the processes, in seconds.
    pub processor: f64,
}

impl<T> Measured<T> {
    /// CPU time for each of `count` requests, in microseconds.
    pub(crate) fn micros(&self, count: u64) -> f64 {
        self.processor * 1e6 / count as f64
    }
}

impl Usage {
    pub(crate) fn of(pids: Vec<u32>) -> Self {
        Usage { pids }
    }

    /// Awaits `work` and measures the CPU time of the processes meanwhile.
    pub(crate) async fn measure<T>(&self, work: impl Future<Output = Result<T>>) -> Result<Measured<T>> {
        let (processor, begun) = (self.processor()?, Instant::now());
        let result = work.await?;
        let seconds = begun.elapsed().as_secs_f64();
        Ok(Measured { result, seconds, processor: self.processor()? - processor })
    }

    /// CPU time of all processes since their start, in seconds.
    pub(crate) fn processor(&self) -> Result<f64> {
        let mut total = Duration::ZERO;
        for pid in &self.pids {
            let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(i32::try_from(*pid)?));
            let now = clock.and_then(ClockId::now).with_context(|| format!("pid {pid}"))?;
            total += Duration::from(now);
        }
        Ok(total.as_secs_f64())
    }

    /// Resident memory of all processes, in MiB.
    pub(crate) fn resident(&self) -> Result<f64> {
        self.memory("VmRSS:")
    }

    /// The most resident memory that each process has had, in MiB.
    pub(crate) fn peak(&self) -> Result<f64> {
        self.memory("VmHWM:")
    }

    fn memory(&self, field: &'static str) -> Result<f64> {
        let mut kib = 0;
        for pid in &self.pids {
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let line = status.lines().find_map(|line| line.strip_prefix(field));
            let line = line.with_context(|| format!("pid {pid} has exited"))?;
            kib += line.trim().trim_end_matches(" kB").parse::<u64>()?;
        }
        Ok(kib as f64 / 1024.0)
    }
}

//! The service map of the demo: `kubectl skep map` runs in the background until the cluster is removed.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result};

use super::config::Config;
use super::program::await_process;
use super::up::running;
use crate::layout::Layout;
use crate::proc;
use crate::run::command;

/// File name of the program.
pub const PROGRAM: &str = "kubectl-skep";
/// Name of its pid file and log.
pub const PROCESS: &str = "map";

/// Serves the map on a free port of the loopback interface, unless it is served already. Returns its address.
///
/// # Errors
/// When the plugin cannot be started or ends; the message has its last line.
pub fn serve(config: &Config, layout: &Layout) -> Result<String> {
    let log = config.log(PROCESS);
    let process = match running(PROCESS, Some(PROGRAM), config, layout)? {
        Some(process) => process,
        None => {
            // It has the address of an earlier process. The next one's has a token, which is not for other users.
            fs::write(&log, "")
                .and_then(|()| fs::set_permissions(&log, fs::Permissions::from_mode(0o600)))
                .with_context(|| format!("{}", log.display()))?;
            let mut map = command(layout.bin().join(PROGRAM));
            map.arg("map").arg("--kubeconfig").arg(config.kubeconfig());
            map.env("KUBECACHEDIR", config.dir.join("cache"));
            let process = proc::daemon(&map, &log)?;
            process.write(&config.pid_file(PROCESS))?;
            process
        }
    };
    let mut found = None;
    await_process(PROCESS, config, process, || {
        found = fs::read_to_string(&log).ok().and_then(|text| address(&text).map(str::to_owned));
        found.is_some()
    })?;
    found.context("the map has no address")
}

/// The address that the plugin has printed. A line without an end may be half written.
#[must_use]
pub fn address(log: &str) -> Option<&str> {
    let (lines, _) = log.rsplit_once('\n')?;
    lines.split_whitespace().find(|word| word.starts_with("http://127.0.0.1:"))
}

#[cfg(test)]
mod tests {
    use super::address;

    #[test]
    fn half_written_address_is_not_taken() {
        assert_eq!(address("The map is at http://127.0.0.1:40"), None);
        assert_eq!(address("The map is at http://127.0.0.1:4012/ until\n"), Some("http://127.0.0.1:4012/"));
    }
}

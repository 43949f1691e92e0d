//! Recovers the exit codes that a killed containerd has lost, from the records of Skep's shim.

use super::{Configuration, Result, Runtime};
use k8s_cri::v1 as cri;
use skep_shim_names::EXIT_FILE;
use skep_views::FromTree as _;
use std::path::Path;

/// What containerd reports for a container whose task has disappeared.
const UNKNOWN: (i32, &str) = (255, "Unknown");

impl Runtime {
    /// Replaces an unknown end with the recorded one. There is none after a restart of the machine, and with other shims.
    pub(super) async fn recover_exit(
        &self,
        mut status: cri::ContainerStatus,
    ) -> Result<cri::ContainerStatus> {
        if (status.exit_code, status.reason.as_str()) == UNKNOWN
            && let Some(state) =
                self.configuration().await?.and_then(|all| Configuration::from_tree(&all).state)
            && let file = Path::new(&state).join("containers").join(&status.id).join(EXIT_FILE)
            && let Ok(record) = tokio::fs::read_to_string(file).await
            && let Some((Ok(code), reason)) =
                record.split_once(' ').map(|(code, reason)| (code.parse(), reason))
        {
            (status.exit_code, status.reason) = (code, reason.to_owned());
        }
        Ok(status)
    }
}

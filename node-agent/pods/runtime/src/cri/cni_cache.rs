//! containerd's cache of the results of CNI plugins. It writes these files in place, so a kill or a power failure can leave one
//! incomplete. containerd 1 then refuses to remove the network of that sandbox, however often it is asked.

use serde_json::Value;
use std::fs;

/// Has a file `NETWORK-SANDBOX-INTERFACE` for each result.
const FOLDER: &str = "/var/lib/cni/results";

/// Removes the damaged results of a sandbox; plugins can do without them. Returns whether there was one.
pub(super) fn remove_damaged(sandbox: &str) -> bool {
    let part = format!("-{sandbox}-");
    let files = fs::read_dir(FOLDER).into_iter().flatten().flatten();
    let own = files.filter(|file| file.file_name().to_string_lossy().contains(&part)).map(|file| file.path());
    let damaged =
        own.filter(|file| fs::read(file).is_ok_and(|text| serde_json::from_slice::<Value>(&text).is_err()));
    damaged.filter(|file| fs::remove_file(file).is_ok()).count() > 0
}

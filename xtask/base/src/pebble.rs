//! Pebble, the ACME server for tests, as files of Debian's package.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::json;

use crate::apt;
use crate::layout::Layout;
use crate::run::{captured, command};

/// The certificate of Pebble's own ports.
pub const CERTIFICATE: &str = "pebble.crt";
/// Its configuration, which names files in the current directory.
pub const CONFIGURATION: &str = "pebble.json";

/// The URL of its directory.
#[must_use]
pub fn directory(address: Ipv4Addr) -> String {
    format!("https://{address}:14000/dir")
}

/// Returns the folder with `pebble` and `pebble-challtestsrv`, which are downloaded unless they are there.
///
/// # Errors
/// When the package cannot be downloaded.
pub fn programs(layout: &Layout) -> Result<PathBuf> {
    let root = layout.tools().join("pebble");
    apt::unpack_with_libraries("pebble", &root)?;
    Ok(root.join("usr/bin"))
}

/// Writes the files of a server at an address, whose certificates are valid for so many seconds.
///
/// # Errors
/// When openssl fails.
pub fn configure(dir: &Path, address: Ipv4Addr, seconds: u32) -> Result<()> {
    let request = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout pebble.key -out {CERTIFICATE} -subj /CN=pebble \
         -addext subjectAltName=IP:{address}"
    );
    captured(command("openssl").current_dir(dir).args(request.split(' ')))?;
    let configuration = json!({"pebble": {
        "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
        "certificate": CERTIFICATE, "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443,
        "certificateValidityPeriod": seconds,
    }});
    Ok(fs::write(dir.join(CONFIGURATION), configuration.to_string())?)
}

//! The eBPF programs on an interface, of Skep and of others.

use std::io;

use aya::programs::{SchedClassifier, TcAttachType};

use crate::attach::has_tcx;
use crate::config::TcMode;

/// The names of the programs at the ingress of an interface, except those in tc filters.
///
/// # Errors
/// When the interface does not exist, or the kernel refuses to list them.
pub fn ingress_programs(interface: &str) -> io::Result<Vec<String>> {
    if !has_tcx(TcMode::Probe) {
        return Ok(Vec::new());
    }
    let (_, programs) =
        SchedClassifier::query_tcx(interface, TcAttachType::Ingress).map_err(io::Error::other)?;
    Ok(programs.iter().map(|program| String::from_utf8_lossy(program.name()).into_owned()).collect())
}

//! `skep import`, which `skep-server` carries out.

use anyhow::Result;
use skep_configuration::Paths;
use skep_local_node::programs;
use skep_settings::import::ImportFlags;
use std::ffi::OsString;

/// Replaces this process by `skep-server import`; returns only when that fails.
pub fn import(paths: &Paths, flags: ImportFlags) -> Result<()> {
    let ImportFlags { kubeconfig, context, output, accept, keep_network, .. } = flags;
    let mut arguments: Vec<OsString> = vec!["import".into(), "--kubeconfig".into(), kubeconfig.into()];
    arguments.extend(context.map(|name| format!("--context={name}").into()));
    arguments.extend(output.map_or(vec!["--check".into()], |file| vec!["--output".into(), file.into()]));
    arguments.extend(accept.iter().map(|code| format!("--accept={code}").into()));
    arguments.extend(keep_network.then(|| "--keep-network".into()));
    programs::exec_daemon(paths, "skep-server", &arguments, &[])
}

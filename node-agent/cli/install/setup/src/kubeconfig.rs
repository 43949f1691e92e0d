//! `skep kubeconfig`: the administrator's kubeconfig for another machine.

use anstream::print;
use anyhow::{Result, bail};
use skep_configuration::Paths;
use skep_local_node::record::{Record, Role};
use skep_local_node::{api, kubeconfigs, own_node};

/// Prints the kubeconfig. A container may still be starting.
pub fn print(paths: &Paths, url: Option<&str>) -> Result<()> {
    if paths.is_container() {
        let is_set_up = || Record::read(paths).ok().flatten().filter(|record| record.complete);
        api::wait("the node", own_node::NODE_TIMEOUT, || {
            is_set_up().ok_or("see the container's log".to_owned())
        })?;
    }
    if Record::existing(paths)?.role == Role::Worker {
        bail!("this is a worker, which has no administrator's kubeconfig: run this command on a server");
    }
    own_node::await_server(paths)?;
    print!("{}", kubeconfigs::of_administrator(paths, url)?);
    Ok(())
}

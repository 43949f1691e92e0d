//! The part of `skep join --server` that makes this machine a server of the cluster.

use super::target::{Contact, Target};
use super::{clock, discovery};
use anyhow::{Context, Result, bail};
use serde_json::json;
use skep_client::release;
use skep_configuration::{Node, Paths, Settings};
use skep_local_node::api::Api;
use skep_local_node::own_node::await_server;
use skep_local_node::servers::{self, peer_address};
use skep_local_node::{machine_runtime, programs, terminal, units};
use skep_streams::pin;
use skep_views::FromTree as _;
use skep_views::accounts::Review;

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

/// Checks what a server needs and a node does not. Changes nothing.
pub(super) fn check(
    paths: &Paths,
    settings: &Settings,
    node: &Node,
    contact: &Contact,
    api: &Api,
) -> Result<()> {
    check_rights(api)?;
    check_cluster(paths, &contact.ca)?;
    peer_address::check(settings, *node.ips.first().context("the node has no address")?)?;
    let difference = discovery::clock_difference(&contact.url, &contact.ca)?;
    if let Some(warning) = clock::warning(difference) {
        terminal::report("warning", &warning);
    }
    if let Some(obstacle) = peer_address::obstacle(settings, &contact.url) {
        terminal::report("warning", &obstacle);
    }
    Ok(())
}

/// Fails if the token allows the machine to join as a node only.
fn check_rights(api: &Api) -> Result<()> {
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"nonResourceAttributes": {"path": format!("{}/keys", servers::PATH), "verb": "post"}},
    });
    let answer = api.create(REVIEWS, &review).context("the server does not say what the token allows")?;
    if !Review::from_tree(&answer).status.allowed {
        bail!(
            "the token allows machines to join as nodes, but not as servers: print another command on a server with \
             `skep token create --server --print-join-command`"
        );
    }
    Ok(())
}

/// Fails if this machine has a node or keys of another cluster.
pub(super) fn check_cluster(paths: &Paths, ca: &[u8]) -> Result<()> {
    let expected = pin::of_pem(ca)?;
    for file in [paths.node().credentials.join("ca.crt"), paths.data().join("pki/ca.crt")] {
        let Ok(found) = std::fs::read(&file) else { continue };
        // During a rotation, one side may know more CAs.
        if !pin::of_pem(&found).is_ok_and(|found| found.iter().any(|pin| expected.contains(pin))) {
            bail!("{} belongs to another cluster: leave that one with `skep reset` first", file.display());
        }
    }
    Ok(())
}

/// All servers must be of the same release, because they share their data.
pub(super) fn same_release(servers: &str, own: &str) -> Result<()> {
    if !release::is_same(servers, own) {
        bail!(
            "the cluster's servers have version {servers}, and this machine has {own}: install the same version on all servers first"
        );
    }
    Ok(())
}

/// Starts this machine's server by `start_units`, waits until it has joined the others, and returns an administrator's client for it.
pub(super) fn start(
    paths: &Paths,
    target: &Target,
    contact: &Contact,
    start_units: fn(&[&str]) -> Result<()>,
) -> Result<Api> {
    // Where an earlier attempt came as far as to start the server, it has them.
    if !paths.store().exists() {
        eprintln!("Fetching the keys of the cluster");
        fetch_keys(paths, target, contact)?;
    }
    eprintln!("{}, which copies the cluster's data", machine_runtime::starting_server(paths));
    start_units(&[units::CONTAINERD, units::SERVER])?;
    await_server(paths)
}

fn fetch_keys(paths: &Paths, target: &Target, contact: &Contact) -> Result<()> {
    let token = target.token.bearer();
    let pins: Vec<String> = target.pins.iter().map(|pin| format!("--ca-cert-hash={pin}")).collect();
    let mut arguments = vec![contact.url.as_str(), "--token", &token];
    arguments.extend(pins.iter().map(String::as_str));
    programs::server(paths, "join", &arguments, "the cluster's keys cannot be fetched").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_must_be_of_one_release() {
        assert!(same_release("0.1.0", "0.1.3").is_ok());
        for other in ["0.2.0", "1.1.0", "0.0.9", ""] {
            let error = same_release(other, "0.1.0").unwrap_err().to_string();
            assert!(error.contains("install the same version on all servers"), "{error}");
        }
    }

    #[test]
    fn a_machine_with_keys_of_another_cluster_does_not_join() {
        let dir = std::env::temp_dir().join(format!("skep-join-server-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let authority = || {
            let key = rcgen::KeyPair::generate().unwrap();
            rcgen::CertificateParams::new(Vec::new()).unwrap().self_signed(&key).unwrap().pem()
        };
        let (own, other) = (authority(), authority());
        check_cluster(&paths, own.as_bytes()).unwrap();
        skep_configuration::files::replace(&paths.data().join("pki/ca.crt"), own.as_bytes(), 0o600).unwrap();
        check_cluster(&paths, own.as_bytes()).unwrap();
        let error = check_cluster(&paths, other.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("pki/ca.crt belongs to another cluster"), "{error}");
        std::fs::remove_dir_all(dir).unwrap();
    }
}

//! Joins another server to a cluster: a token for it, and the keys and settings that it gets from a running server.

use std::fs;

use anyhow::{Context, Result, anyhow};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;
use skep_streams::pin;

use super::config::Config;
use super::servers::Server;
use super::up::SERVER;
use crate::api::{Api, Kubeconfig};
use crate::layout::Layout;
use crate::run::{captured, command};

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
/// Members of this group get the keys of the cluster.
const GROUP: &str = "system:bootstrappers:skep:servers";

/// Fetches the cluster's keys and settings for a server without data, from the server `through`. Its next start joins the cluster.
///
/// # Errors
/// When the server `through` does not answer or refuses, and when the data directory is not empty.
pub fn fetch_keys(config: &Config, server: &Server, through: &Server, layout: &Layout) -> Result<()> {
    let file = config.server_kubeconfig(through);
    let text = fs::read_to_string(&file).with_context(|| format!("{}", file.display()))?;
    let kubeconfig = Kubeconfig::parse(&text).with_context(|| format!("{}", file.display()))?;
    let api = Api::new(&kubeconfig)?;
    let pins = pin::of_pem(&kubeconfig.authority)?;
    let (id, secret) = (random(6)?, random(16)?);
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
        "metadata": {"name": format!("bootstrap-token-{id}"), "namespace": "kube-system"},
        "stringData": {
            "token-id": id, "token-secret": secret, "usage-bootstrap-authentication": "true",
            "auth-extra-groups": GROUP,
        },
    });
    api.create(SECRETS, &object)?.success().context("cannot create a token for the new server")?;
    let data = config.server_dir(server);
    fs::create_dir_all(&data)?;
    let mut join = command(layout.bin().join(SERVER));
    join.args(["join", &kubeconfig.server]).arg("--data-dir").arg(data);
    join.args(["--token", &format!("{id}.{secret}")]);
    for pin in pins {
        join.args(["--ca-cert-hash", &pin.to_string()]);
    }
    let joined = captured(&mut join);
    let deleted = api.delete(&format!("{SECRETS}/bootstrap-token-{id}"));
    joined.with_context(|| format!("{} cannot join the cluster", server.name))?;
    deleted?.success().map(|_| ()).context("cannot delete the token of the new server")
}

/// Random hexadecimal digits.
fn random(digits: usize) -> Result<String> {
    let mut bytes = vec![0_u8; digits.div_ceil(2)];
    SystemRandom::new().fill(&mut bytes).map_err(|_| anyhow!("the kernel provides no random numbers"))?;
    let mut text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    text.truncate(digits);
    Ok(text)
}

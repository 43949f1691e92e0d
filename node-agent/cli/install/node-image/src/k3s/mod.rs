//! `k3s server` and `k3s agent`, as Compose files and the module k3s of Testcontainers run them.

mod inputs;
mod token;
pub(crate) mod volume;

pub use inputs::Flags;

use crate::setup;
use anstream::println;
use anyhow::{Context, Result, anyhow, ensure};
use http::Method;
use inputs::Inputs;
use jiff::SignedDuration;
use serde_json::{Value, json};
use skep_configuration::{Paths, Settings, files};
use skep_foreign_flags::Translation;
use skep_local_node::{api, entries, kubeconfigs, servers, terminal};
use skep_setup::join::{Target, discovery, parse_address};
use std::net::{ToSocketAddrs, UdpSocket};
use std::time::Duration;

const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";
const STORAGE: &str = "/var/lib/rancher/k3s/storage";

/// Reads the inputs, and writes their settings. Only those of flags take precedence over Skep's `config.yaml`.
fn prepare(paths: &Paths, flags: &Flags, mut defaults: Settings) -> Result<Translation> {
    let inputs = Inputs::read(paths, flags, inputs::variables())?;
    if volume::is_mounted(STORAGE) {
        defaults.set("local-volumes-dir", [STORAGE])?;
    }
    defaults.extend(inputs.defaults);
    files::replace(&paths.k3s_flags(), inputs.flags.to_yaml().as_bytes(), 0o600)?;
    files::replace(&paths.k3s_defaults(), defaults.to_yaml().as_bytes(), 0o600)?;
    if let Some(file) = inputs.translation.k3s_value("private-registry").map(|file| paths.at(file))
        && file.exists()
        && !paths.at("/etc/skep/registries.yaml").exists()
    {
        files::link(&paths.at("/etc/skep/registries.yaml"), &file)?;
    }
    let is_archive = |name: &String| [".tar", ".tar.gz", ".tgz"].iter().any(|end| name.ends_with(end));
    for name in entries::names(&paths.k3s_images()).filter(|name| !is_archive(name) && !name.starts_with('.'))
    {
        terminal::report(
            "warning",
            &format!("{name} in agent/images is not imported: convert it to a .tar or .tar.gz archive"),
        );
    }
    Ok(inputs.translation)
}

/// The defaults in which a server of k3s differs.
fn server_defaults(paths: &Paths) -> Result<Settings> {
    let (mut folder, own) = (paths.at(MANIFESTS), paths.at(skep_settings::default_of("manifests-dir")));
    if own.exists() {
        let both = paths.at("/run/skep/manifests");
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {MANIFESTS}"))?;
        files::link(&both.join("k3s"), &folder)?;
        files::link(&both.join("skep"), &own)?;
        folder = both;
    }
    let mut defaults = Settings::default();
    for (name, value) in
        [("load-balancer", "nodes"), ("gateway", "true"), ("manifests-dir", &folder.to_string_lossy())]
    {
        defaults.set(name, [value])?;
    }
    Ok(defaults)
}

fn file_mode(text: &str) -> Result<u32> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.context("the mode of the kubeconfig must be an octal number up to 777, such as 644")
}

pub(super) fn server(paths: &Paths, flags: &Flags) -> Result<()> {
    let translation = prepare(paths, flags, server_defaults(paths)?)?;
    let mode = translation.k3s_value("write-kubeconfig-mode").map_or(Ok(0o600), file_mode)?;
    // Testcontainers gives a server the URL of its own published port, but no token.
    let has_token = ["token", "token-file"].iter().any(|name| translation.k3s_value(name).is_some());
    ensure!(
        translation.k3s_value("server").is_none_or(|url| !has_token || is_own(url)),
        "a server cannot join another one by K3S_URL or --server: make this container an `agent`, or give it the arguments that \
         `skep token create --server --print-join-command` prints on the first server"
    );
    let [token, own_token] = token::of_server(paths, &translation)?;
    if paths.without_node().exists() {
        setup::init_server(paths, &token)?;
    } else {
        setup::init(paths, Settings::default(), &[], Some((token, SignedDuration::ZERO)))?;
    }
    skep_setup::token::replace(&api::administrator(paths)?, &own_token, SignedDuration::ZERO)?;
    let kubeconfig = kubeconfigs::of_administrator(paths, None)?;
    for file in translation.k3s_value("write-kubeconfig").into_iter().chain([KUBECONFIG]) {
        files::replace(&paths.at(file), kubeconfig.as_bytes(), mode)?;
    }
    // Manifests for k3s know the classes by these names.
    let settings = Settings::of_machine(paths)?;
    if settings.text_or_default("local-volumes") == "true" {
        let provisioner = skep_object::local_volumes::PROVISIONER;
        let class = json!({
            "metadata": {"name": "local-path"}, "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": true, "parameters": skep_object::local_volumes::without_sizes(),
        });
        create(paths, "/apis/storage.k8s.io/v1/storageclasses", &class)?;
    }
    if settings.text_or_default("gateway") == "true" {
        let metadata = json!({"name": "traefik", "annotations": {"gateway.skep.dev/shared-address": "true"}});
        let class = json!({"metadata": metadata, "spec": {"controller": "skep.dev/gateway"}});
        create(paths, "/apis/networking.k8s.io/v1/ingressclasses", &class)?;
        println!("Skep's gateway serves the Ingresses in place of Traefik; --disable=traefik turns it off.");
    }
    if let Err(error) = await_manifests(paths) {
        terminal::report("warning", &format!("{error:#}; `skep status` shows the state of the manifests"));
    }
    // Tests wait for these lines of k3s.
    println!("Running kube-apiserver\nk3s is up and running\nNode controller sync successful");
    Ok(())
}

/// Waits until the server has tried each manifest once. k3s has done that long before its last line, so tests use the objects at once.
fn await_manifests(paths: &Paths) -> Result<()> {
    let server = api::administrator(paths)?;
    api::wait("the folder of manifests", Duration::from_secs(30), || {
        let status = server.server_status().map_err(|refusal| refusal.message)?;
        match status.manifests {
            Some(summary) if status.is_applying_manifests => Err(summary),
            _ => Ok(()),
        }
    })
}

pub(super) fn agent(paths: &Paths, flags: &Flags) -> Result<()> {
    let translation = prepare(paths, flags, Settings::default())?;
    let url = translation
        .k3s_value("server")
        .context("an agent needs its server: set K3S_URL, such as https://server:6443")?;
    let mut address =
        parse_address(url).map_err(|error| anyhow!("K3S_URL must begin with https://: {error}"))?;
    let tokens = token::of_agent(paths, &translation)?;
    setup::await_server(&address)?;
    // A server replaces its token at the end of its start. A node that it still accepts needs none.
    let accepted = || tokens.iter().find(|token| discovery::accepts(&address, token));
    let token = api::wait("the server", Duration::from_secs(60), || {
        accepted()
            .or_else(|| tokens.first().filter(|_| servers::any_answers(paths)))
            .cloned()
            .ok_or("its K3S_TOKEN differs from this container's: give both the same".to_owned())
    })?;
    // A server cannot know its aliases in the engine's network, so its certificate may lack this one.
    if !discovery::has_certificate_for(&address)?
        && let Some(resolved) = address.to_socket_addrs()?.find(std::net::SocketAddr::is_ipv4)
    {
        println!(
            "Joining at {resolved}, because the server's certificate is not for {address}. Restart this container if the server gets another address, or give the server its name with --tls-san."
        );
        address = resolved.to_string();
    }
    setup::join(paths, &Target { address, token, pins: Vec::new(), server: false }, Settings::default())?;
    println!("k3s agent is up and running");
    Ok(())
}

/// Whether a URL names this container.
fn is_own(url: &str) -> bool {
    let addresses = parse_address(url).ok().and_then(|address| address.to_socket_addrs().ok());
    addresses.into_iter().flatten().any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

/// Creates an object, unless it exists.
fn create(paths: &Paths, collection: &str, object: &Value) -> Result<()> {
    match api::administrator(paths)?.call(Method::POST, collection, Some(object)) {
        Err(refusal) if refusal.code != 409 => {
            Err(refusal).context(format!("cannot create {}", object["metadata"]["name"]))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_of_the_kubeconfig_has_only_permissions() {
        assert_eq!(
            ["644", "0600", "4755", "688", "rw", ""].map(|text| file_mode(text).ok()),
            [Some(0o644), Some(0o600), None, None, None, None]
        );
    }

    #[test]
    fn a_default_of_k3s_outlasts_a_removed_flag_but_not_an_edit_of_the_settings() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let write =
            |file: std::path::PathBuf, text: &str| files::replace(&file, text.as_bytes(), 0o644).unwrap();
        write(paths.image_defaults(), "tunnel: always");
        write(paths.k3s_flags(), "load-balancer: \"off\" # a flag of the last start");
        prepare(&paths, &Flags::default(), server_defaults(&paths).unwrap()).unwrap();
        let mode = || Settings::of_machine(&paths).unwrap().text("load-balancer").unwrap();
        assert_eq!(mode(), "nodes");
        write(paths.config(), "load-balancer: \"off\"");
        assert_eq!(mode(), "off");
    }

    #[test]
    fn only_addresses_of_this_machine_are_its_own() {
        assert_eq!(
            ["https://localhost:6443", "https://192.0.2.1:6443", "a b"].map(is_own),
            [true, false, false]
        );
    }
}

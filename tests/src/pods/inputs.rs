//! What the pods refer to: images, ConfigMaps, Secrets and Services.

use std::fs;

use anyhow::{Context, Result};
use base64::Engine;
use serde_json::{Value, json};
use xtask::api::Api;
use xtask::cluster::{Config, containerd};
use xtask::file;
use xtask::layout::Layout;
use xtask::oci::{Files, Image, write_named};

/// The namespace of most pods, and one that has a Service with the name of the API server's.
pub(super) const NAMESPACES: [&str; 2] = ["shop", "shadow"];
/// Images whose user is root, a number and a name.
pub(super) const IMAGES: [&str; 3] = ["localhost/root:1", "localhost/number:1", "localhost/name:1"];
/// An image without an entry point.
pub(super) const NO_COMMAND: &str = "localhost/no-command:1";
/// The program in all of them.
pub(super) const PROGRAM: &str = "/bin/skep-demo";
/// The keys with text in the ConfigMap `settings`.
pub(super) const SETTINGS: [&str; 5] = ["plain", "lines", "with.dot-dash", "1st", "empty"];
/// The keys in the Secret `login`.
pub(super) const LOGIN: [&str; 3] = ["plain", "password", ".dotted"];

const PASSWD: &str = "root:x:0:0::/root:/none\napp:x:1000:1001::/home/app:/none\n";
const GROUP: &str = "root:x:0:\napp:x:1001:\nextra:x:50:app\n";

/// Imports the images on all nodes.
pub(super) fn import_images(config: &Config, layout: &Layout) -> Result<()> {
    let root = config.dir.join("image");
    for folder in ["bin", "etc", "home/app"] {
        fs::create_dir_all(root.join(folder))?;
    }
    fs::copy(layout.bin().join("skep-demo"), root.join(PROGRAM.trim_start_matches('/')))?;
    fs::write(root.join("etc/passwd"), PASSWD)?;
    fs::write(root.join("etc/group"), GROUP)?;
    file::set_modes(&root)?;
    let own = json!({"Env": ["PATH=/bin", "IMAGE=of the image", "A=of the image"], "WorkingDir": "/home"});
    let mut archives = Vec::new();
    for (reference, user, more) in [
        (IMAGES[0], "", Value::Null),
        (IMAGES[1], "1234:2000", own),
        (IMAGES[2], "app", Value::Null),
        (NO_COMMAND, "", json!({"Entrypoint": [], "Cmd": []})),
    ] {
        let (entrypoint, cmd) = (&[PROGRAM, "report"], &["of the image", "$(A)"]);
        let image = Image { reference, files: Files::Tree(&root), entrypoint, cmd, user, path: "/bin" };
        let archive = config.dir.join(format!("image-{}.tar", archives.len()));
        write_named(&[image], &[reference], &more, fs::File::create(&archive)?)?;
        archives.push(archive);
    }
    containerd::import(config, &archives)
}

/// Creates the namespaces with their objects.
pub(super) fn create_objects(api: &Api) -> Result<()> {
    let create = |namespace: &str, resource: &str, name: &str, mut object: Value| {
        object["metadata"] = json!({"name": name});
        let created = api.create(&format!("/api/v1/namespaces/{namespace}/{resource}"), &object)?;
        created.success().map(drop).with_context(|| format!("{resource}/{name}"))
    };
    let bytes = |bytes: &[u8]| base64::engine::general_purpose::STANDARD.encode(bytes);
    let settings = json!({
        "data": {"plain": "of settings", "lines": "one\r\n\"two\" é\n", "with.dot-dash": "$(A) $$", "1st": "a=b", "empty": ""},
        "binaryData": {"binary": bytes(b"\0\xff\n")},
    });
    let login =
        json!({"data": {"plain": bytes(b"of login"), "password": bytes(b" p$$w\n"), ".dotted": bytes(b"")}});
    let web = json!({"spec": {"ports": [{"name": "http-alt", "port": 8080}, {"name": "dns", "port": 53, "protocol": "UDP"}]}});
    for namespace in NAMESPACES {
        api.create("/api/v1/namespaces", &json!({"metadata": {"name": namespace}}))?.success()?;
        for (resource, name, object) in [
            ("serviceaccounts", "robot", json!({})),
            ("configmaps", "settings", settings.clone()),
            ("configmaps", "empty", json!({})),
            ("secrets", "login", login.clone()),
            ("secrets", "empty", json!({})),
            ("services", "my-web", web.clone()),
            ("services", "headless", json!({"spec": {"clusterIP": "None", "ports": [{"port": 80}]}})),
            ("services", "alias", json!({"spec": {"type": "ExternalName", "externalName": "example.test"}})),
        ] {
            create(namespace, resource, name, object)?;
        }
    }
    create(NAMESPACES[1], "services", "kubernetes", json!({"spec": {"ports": [{"port": 6443}]}}))
}

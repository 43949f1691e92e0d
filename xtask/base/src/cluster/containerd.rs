//! The containerd instance of each node: configuration, start, and import of images.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use skep_configuration::containerd::{Containerd, SMALL_HEAP, Version};
use skep_configuration::{crun, shim};

use super::config::{Config, Node};
use super::{crio, daemons};
use crate::file;
use crate::layout::Layout;
use crate::oci::{self, Files, Image};
pub use crate::prereq::loopback_plugin;
use crate::proc::in_parallel;
use crate::run::{captured, command, text, which};

/// Reference of the pause image. Its tag is a version, so with the default pull policy it is never pulled.
pub use skep_configuration::PAUSE_IMAGE;
/// Reference of the demo image.
pub const DEMO_IMAGE: &str = concat!("localhost/skep-demo:", env!("CARGO_PKG_VERSION"));
/// Reference of the gateway's image, as the server of this version names it.
const GATEWAY_IMAGE: &str = concat!("localhost/skep-gateway:", env!("CARGO_PKG_VERSION"));
/// The tag that the last release gave the pause and demo images. Its manual and its settings name that tag.
const RELEASED_TAG: &str = "0.4.0";

/// The current reference of the pause or demo image, and that of the last release.
fn references(current: &str) -> Vec<String> {
    let repository = current.trim_end_matches(|c| c != ':');
    vec![current.to_owned(), format!("{repository}{RELEASED_TAG}")]
}

/// Directory with the registry mirrors of a node's containerd, which reads them at each pull.
#[must_use]
pub fn registries(config: &Config, node: &Node) -> PathBuf {
    config.node_dir(node).join("registries")
}

/// The programs that run the pods of a node.
#[derive(Debug, Clone, Copy)]
pub enum Runtime<'a> {
    /// As on an installed node: Skep's shim and `loopback` plugin from this build, and crun where that works.
    Skep(&'a Layout),
    /// containerd's defaults, for the nodes of other clusters.
    Runc,
    /// The same with crun.
    Crun,
}

impl Runtime<'_> {
    /// A program of Skep's build, which earlier releases may lack.
    fn program(self, name: &str) -> Option<PathBuf> {
        let Runtime::Skep(layout) = self else { return None };
        Some(layout.bin().join(name)).filter(|program| program.exists())
    }
}

/// The crun on `PATH`, if it can run all pods of a containerd on this machine.
///
/// # Errors
/// Why it cannot.
pub fn usable_crun(version: Version) -> Result<PathBuf> {
    let program = which("crun").context("crun is missing")?;
    let hybrid = fs::read_to_string(crun::HYBRID_CONTROLLERS).unwrap_or_default();
    crun::check(&text(command(&program).arg("--version"))?, version, false, &hybrid)?;
    Ok(program)
}

/// The containerd on `PATH`, and its version.
///
/// # Errors
/// When it is missing.
pub fn installed() -> Result<(PathBuf, Version)> {
    let program = which("containerd").context("containerd is missing: install the package containerd")?;
    let output = text(command(&program).arg("--version"))?;
    let version =
        Version::parse(&output).with_context(|| format!("containerd has an unknown version: {output}"))?;
    Ok((program, version))
}

/// Configuration of a node's containerd.
fn config_toml(config: &Config, node: &Node, version: Version, runtime: Runtime<'_>) -> Result<String> {
    let crun = match runtime {
        Runtime::Skep(_) => usable_crun(version).ok(),
        Runtime::Runc => None,
        Runtime::Crun => Some(usable_crun(version)?),
    };
    let settings = Containerd {
        prefers_crun: crun.is_some(),
        crun,
        has_own_shim: runtime.program(shim::OWN).is_some(),
        registries: Some(registries(config, node)),
        // These clusters also run on machines that are containers themselves.
        restricted: true,
        private_namespaces: true,
        ..Containerd::of(&daemons::paths(config, node))
    };
    Ok(settings.config(version))
}

/// Writes containerd's configuration and returns its command line. The agent writes the network configuration when it is ready.
///
/// # Errors
/// When a file cannot be written, or containerd or the `loopback` plugin is missing.
pub fn prepare(config: &Config, node: &Node, runtime: Runtime<'_>) -> Result<Command> {
    let dir = config.node_dir(node);
    let (bin, conf) = (dir.join("cni/bin"), dir.join("cni/net.d"));
    for dir in [&bin, &conf, &config.node_run(node)] {
        fs::create_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
    }
    let loopback = runtime
        .program("skep-cni")
        .or_else(loopback_plugin)
        .context("the CNI plugin `loopback` is missing: install containernetworking-plugins")?;
    file::copy(&loopback, &bin.join("loopback"))?;
    let file = dir.join("containerd.toml");
    let (program, version) = installed()?;
    fs::write(&file, config_toml(config, node, version, runtime)?)?;
    let mut start = command(&program);
    start.arg("--config").arg(file);
    // The shim must be of the same release.
    let (links, of_containerd) = (dir.join("shim"), program.with_file_name(shim::OF_CONTAINERD));
    shim::link(&links, &of_containerd, runtime.program(shim::OWN).as_deref())?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = [links]
        .into_iter()
        .chain(std::env::split_paths(&path))
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    start.env("PATH", std::env::join_paths(dirs)?);
    start.envs(matches!(runtime, Runtime::Skep(_)).then_some(SMALL_HEAP));
    Ok(start)
}

/// Whether a node's containerd responds.
#[must_use]
pub fn is_ready(config: &Config, node: &Node) -> bool {
    captured(ctr(config, node).args(["plugins", "ls"])).is_ok()
}

/// `ctr` for a node's containerd, in the namespace of CRI.
#[must_use]
pub fn ctr(config: &Config, node: &Node) -> Command {
    let mut ctr = command(which("ctr").unwrap_or_else(|| "ctr".into()));
    ctr.arg("--address").arg(config.containerd_socket(node)).args(["--namespace", "k8s.io"]);
    ctr
}

/// Writes the pause and demo images into a folder, as OCI archives with the current tag and all released ones.
///
/// # Errors
/// When a binary is missing.
pub fn image_archives(layout: &Layout, folder: &Path) -> Result<Vec<PathBuf>> {
    let images: [(&str, &str, &[&str]); 2] =
        [("skep-pause", PAUSE_IMAGE, &[]), ("skep-demo", DEMO_IMAGE, &["serve"])];
    let mut archives = Vec::new();
    for (name, reference, arguments) in images {
        let file = layout.bin().join(name);
        let binary = fs::read(&file).with_context(|| format!("{}", file.display()))?;
        let archive = folder.join(format!("{name}.tar"));
        let path = format!("/{name}");
        let image = Image {
            reference,
            files: Files::Program(&path, &binary),
            entrypoint: &[&path],
            cmd: arguments,
            user: "",
            path: "/",
        };
        let all = references(reference);
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        oci::write_named(&[image], &all, &serde_json::Value::Null, fs::File::create(&archive)?)?;
        archives.push(archive);
    }
    Ok(archives)
}

/// Writes the gateway's image into a folder, with the program in `built`. It has the shared libraries of this machine: a static program
/// would need a second build of all its crates.
///
/// # Errors
/// When the program is missing.
pub fn gateway_archive(built: &Path, folder: &Path) -> Result<PathBuf> {
    let (root, archive) = (folder.join("skep-gateway"), folder.join("skep-gateway.tar"));
    let program = root.join("skep-gateway");
    fs::create_dir_all(&root)?;
    file::strip(&built.join("skep-gateway"), &program)?;
    oci::add_libraries(&program, &root)?;
    file::set_modes(&root)?;
    let image = Image {
        reference: GATEWAY_IMAGE,
        files: Files::Tree(&root),
        entrypoint: &["/skep-gateway"],
        cmd: &[],
        user: "65532:65532",
        path: "/",
    };
    oci::write_archive(&image, fs::File::create(&archive)?)?;
    fs::remove_dir_all(root)?;
    Ok(archive)
}

/// Imports the pause and demo images on all nodes, and that of the gateway if the cluster has one.
///
/// # Errors
/// When a binary is missing or the import fails.
pub fn import_images(config: &Config, layout: &Layout) -> Result<()> {
    let mut archives = image_archives(layout, &config.dir)?;
    if config.gateway {
        archives.push(gateway_archive(&layout.bin(), &config.dir)?);
    }
    import(config, &archives)?;
    for archive in archives {
        fs::remove_file(&archive)?;
    }
    Ok(())
}

/// Imports OCI archives on all nodes in parallel.
///
/// # Errors
/// When an import fails.
pub fn import(config: &Config, archives: &[PathBuf]) -> Result<()> {
    in_parallel(&config.nodes, |node| {
        for archive in archives {
            match config.crio {
                Some(_) => captured(crio::podman(config, node).args(["load", "--input"]).arg(archive))?,
                None => captured(ctr(config, node).args(["images", "import"]).arg(archive))?,
            };
        }
        Ok(())
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: Version = Version(1, 6);

    #[test]
    fn clusters_and_nodes_share_no_path() {
        let one = Config::new(Path::new("/a/one")).unwrap();
        let two = Config { name: "two".into(), ..Config::new(Path::new("/a/two")).unwrap() };
        let paths = |config: &Config| -> Vec<String> {
            config_toml(config, &config.nodes[0], VERSION, Runtime::Runc)
                .unwrap()
                .lines()
                .filter(|line| line.contains("\"/"))
                .map(str::to_owned)
                .collect()
        };
        let (first, second) = (paths(&one), paths(&two));
        assert_eq!(first.len(), 8);
        assert!(first.iter().zip(&second).all(|(a, b)| a != b), "{first:?} {second:?}");
        let nodes = one.with_agents(2, "10.245.0.0/24".parse().unwrap(), 1).unwrap();
        let of = |node: usize| config_toml(&nodes, &nodes.nodes[node], VERSION, Runtime::Runc).unwrap();
        assert_ne!(of(0), of(1));
    }

    #[test]
    fn released_images_still_exist() {
        let all = [DEMO_IMAGE, PAUSE_IMAGE].map(references).concat();
        skep_reference::released::check_names("image", "xtask", all.iter().map(String::as_str));
    }
}

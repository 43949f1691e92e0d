//! Images of the suite's pods, built from the suite's programs and the distribution's packages.

mod registry;
mod rootfs;
mod table;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::cluster::{Config, containerd, crio};
use crate::layout::Layout;
use crate::oci::{self, Files, Image};
use crate::run::{captured, command, which};
use crate::ui::Step;
use registry::Registry;
use rootfs::{Rootfs, Sources};
pub(crate) use table::Content;
use table::{BASIC, GATEWAY_IMAGES, IMAGES, ImageSpec, PACKAGES, REGISTRY};

/// `PATH` in the images.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Which of the suite's images are built.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    All,
    /// The current tags of the images that most tests use.
    Basic,
}

impl Extent {
    fn images(self) -> impl Iterator<Item = ImageSpec> {
        IMAGES.iter().filter_map(move |&image| match self {
            Self::All => Some(image),
            Self::Basic => {
                BASIC.contains(&image.name()).then(|| ImageSpec { tags: &image.tags[..1], ..image })
            }
        })
    }
}

/// The OCI archives in a folder.
///
/// # Errors
/// When the folder cannot be read or has none.
pub fn archives(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("{}", folder.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "tar") {
            found.push(path);
        }
    }
    if found.is_empty() {
        bail!("--images {}: this folder has no OCI archives (*.tar)", folder.display());
    }
    found.sort();
    Ok(found)
}

/// Imports archives on all nodes.
///
/// # Errors
/// When an import fails.
pub fn load(config: &Config, archives: &[PathBuf]) -> Result<()> {
    let step = Step::begin("importing the suite's images");
    containerd::import(config, archives)?;
    step.done(&format!("{} archives", archives.len()));
    Ok(())
}

/// Serves archives to the nodes until this process ends, as a mirror of the registries that their references name: pods with the
/// pull policy `Always` need a registry even for images that their node has.
///
/// # Errors
/// When an archive cannot be read, or a node's configuration not be written.
pub fn serve(config: &Config, archives: &[PathBuf]) -> Result<()> {
    let registry = Registry::read(archives)?;
    let names = registry.names.clone();
    let url = registry.serve(config.server_ip.into())?;
    let mirrors: Vec<String> = names.iter().map(|name| format!("{name}={url}")).collect();
    let mirrors = skep_configuration::registries::Registries::default().with_mirrors(&mirrors);
    for node in &config.nodes {
        match config.crio {
            Some(_) => crio::set_mirror(config, node, names.iter(), &url)?,
            None => {
                drop(skep_configuration::registries::write(&containerd::registries(config, node), &mirrors)?)
            }
        }
    }
    Ok(())
}

/// Builds the images whose programs are in `programs`, as archives in `out`. The pause program may be Skep's own.
pub(super) fn build(layout: &Layout, programs: &Path, extent: Extent, out: &Path) -> Result<Vec<PathBuf>> {
    let programs =
        fs::canonicalize(programs).with_context(|| format!("--programs {}", programs.display()))?;
    let pause = layout.bin().join("skep-pause");
    let sources = Sources { programs, pause, unpacked: out.join("packages") };
    fetch(&sources.unpacked)?;
    let step = Step::begin("building the suite's images");
    let mut archives = Vec::new();
    for image in extent.images() {
        let missing = image.content.iter().find_map(|content| match content {
            Content::Program(from, ..) if !sources.program(from).is_file() => Some(*from),
            _ => None,
        });
        if let Some(program) = missing {
            eprintln!("skipping image {}: {} has no {program}", image.repository, sources.programs.display());
            continue;
        }
        step.note(image.repository);
        let built = build_image(&image, &sources, out);
        archives.extend(built.with_context(|| format!("image {}", image.repository))?);
    }
    step.done(&format!("{} archives in {}", archives.len(), out.display()));
    Ok(archives)
}

/// Builds the images of Gateway API's suite from the programs in `programs`, as archives in `out`.
pub(super) fn build_for_gateway(programs: &Path, out: &Path) -> Result<Vec<PathBuf>> {
    let sources = Sources { programs: programs.to_owned(), pause: PathBuf::new(), unpacked: PathBuf::new() };
    let mut archives = Vec::new();
    for image in GATEWAY_IMAGES {
        let built = build_image(image, &sources, out);
        let remedy = || format!("image {}: put its program into {}", image.repository, programs.display());
        archives.extend(built.with_context(remedy)?);
    }
    Ok(archives)
}

/// Whether an archive exists and is newer than the programs in its image.
fn is_current(archive: &Path, spec: &ImageSpec, sources: &Sources) -> bool {
    let modified = |file: &Path| fs::metadata(file).and_then(|file| file.modified()).ok();
    let Some(built) = modified(archive) else { return false };
    spec.content.iter().all(|content| match content {
        Content::Program(from, ..) => modified(&sources.program(from)).is_some_and(|time| time <= built),
        Content::Optional(from, _) => modified(&sources.program(from)).is_none_or(|time| time <= built),
        _ => true,
    })
}

/// Builds an image, with an archive for each tag, unless its archives are current.
fn build_image(spec: &ImageSpec, sources: &Sources, out: &Path) -> Result<Vec<PathBuf>> {
    let name = spec.name();
    let archives: Vec<(PathBuf, String)> = spec
        .tags
        .iter()
        .map(|tag| {
            let registry = if spec.repository.contains('/') { "" } else { REGISTRY };
            (out.join(format!("{name}_{tag}.tar")), format!("{registry}{}:{tag}", spec.repository))
        })
        .collect();
    if archives.iter().any(|(file, _)| !is_current(file, spec, sources)) {
        let root = out.join("root");
        let rootfs = Rootfs::new(&root, sources)?;
        if spec.userland {
            rootfs.userland()?;
        }
        for content in spec.content {
            rootfs.add(content)?;
        }
        for (file, reference) in &archives {
            let image = Image {
                reference,
                files: Files::Tree(&root),
                entrypoint: spec.entrypoint,
                cmd: spec.cmd,
                user: spec.user,
                path: PATH,
            };
            let unfinished = file.with_extension("part");
            oci::write_archive(&image, fs::File::create(&unfinished)?)?;
            fs::rename(&unfinished, file)?;
        }
        fs::remove_dir_all(&root)?;
    }
    Ok(archives.into_iter().map(|(file, _)| file).collect())
}

/// Builds an image without a userland from files of packages, and returns its archive in `out`. The packages stay there for the next time.
pub(crate) fn from_packages(
    reference: &str,
    packages: &[&str],
    content: &[Content],
    out: &Path,
) -> Result<PathBuf> {
    let sources = Sources { programs: PathBuf::new(), pause: PathBuf::new(), unpacked: out.join("packages") };
    let (done, names) = (sources.unpacked.join(".complete"), packages.join(" "));
    if !fs::read_to_string(&done).is_ok_and(|unpacked| unpacked == names) {
        let step = Step::begin(format!("downloading {} packages for an image", packages.len()));
        unpack(packages, &sources.unpacked)?;
        fs::write(done, names)?;
        step.done("");
    }
    let (root, archive) = (out.join("root"), out.join("image.tar"));
    let rootfs = Rootfs::new(&root, &sources)?;
    content.iter().try_for_each(|content| rootfs.add(content))?;
    let image =
        Image { reference, files: Files::Tree(&root), entrypoint: &[], cmd: &[], user: "", path: PATH };
    oci::write_archive(&image, fs::File::create(&archive)?)?;
    Ok(archive)
}

/// Downloads packages and unpacks them into one folder; nothing is installed.
fn unpack(packages: &[&str], to: &Path) -> Result<()> {
    let debs = to.join("debs");
    fs::create_dir_all(&debs)?;
    // Old package lists contain versions that the archive no longer has.
    captured(command("apt-get").args(["update", "-qq"]))
        .context("images are built from packages of Debian")?;
    captured(command("apt-get").args(["download", "--quiet"]).args(packages).current_dir(&debs))?;
    crate::apt::unpack_all(&debs, to)
}

/// Unpacks the packages of the suite's images, unless that was done.
fn fetch(unpacked: &Path) -> Result<()> {
    let done = unpacked.join(".complete");
    if done.exists() && unpacked.join("busybox").exists() {
        return Ok(());
    }
    if which("apt-get").is_none() {
        bail!("--programs needs apt-get for packages of Debian: use --images with finished images instead");
    }
    let step = Step::begin(format!("downloading {} packages for the suite's images", PACKAGES.len()));
    unpack(PACKAGES, unpacked)?;
    let debs = unpacked.join("debs");
    // The `wget -T` of Debian 12's BusyBox crashes.
    crate::apt::Suite::open(&debs.join("apt"), "trixie")?
        .unpack("busybox-static", &unpacked.join("busybox"))?;
    fs::remove_dir_all(&debs)?;
    fs::write(done, "")?;
    step.done("");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn an_archive_is_built_again_when_its_program_is_newer() {
        let dir = tempfile::tempdir().unwrap();
        let (programs, archive) = (dir.path().to_owned(), dir.path().join("image.tar"));
        let sources = Sources { programs, pause: PathBuf::new(), unpacked: PathBuf::new() };
        let spec = IMAGES.iter().find(|image| image.repository.ends_with("hostpathplugin")).unwrap();
        let write = |file: &Path, second: u64| {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(second);
            fs::File::create(file).unwrap().set_modified(time).unwrap();
        };
        write(&sources.program("csi/hostpathplugin"), 1);
        assert!(!is_current(&archive, spec, &sources));
        write(&archive, 2);
        assert!(is_current(&archive, spec, &sources));
        write(&sources.program("csi/hostpathplugin"), 3);
        assert!(!is_current(&archive, spec, &sources));
    }

    #[test]
    fn each_basic_image_is_built_with_one_tag() {
        let built: Vec<_> = Extent::Basic.images().map(|image| (image.name(), image.tags.len())).collect();
        assert_eq!(built, BASIC.map(|name| (name, 1)));
    }

    #[test]
    fn image_references_are_unique() {
        let names: Vec<String> = IMAGES
            .iter()
            .flat_map(|image| image.tags.iter().map(|tag| format!("{}:{tag}", image.repository)))
            .collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
        assert!(PACKAGES.is_sorted());
    }
}

//! The files of a package, in one table for all formats.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::{man, sbom};
use crate::architecture::Architecture;
use crate::builder::{Profile, Programs};
use crate::cluster::containerd;
use crate::ebpf::embedded::without_dwarf;
use crate::file::{set_modes, strip};
use crate::layout::Layout;
use crate::oci;
use crate::prefixes::Prefixes;
use crate::publish::{Addresses, pages};
use crate::run::{captured, command, text};

/// Programs in `/usr/bin`.
pub(crate) const PROGRAMS: &[&str] = &["skep", "skep-server", "skep-agent", "skep-dns", "kubectl-skep"];
/// Files of the agent in `/usr/lib/skep`.
const LIBRARY: &[&str] = &["containerd-shim-skep", "skep-cni", "skep-ebpf.o"];
/// Files of the folder `node-agent/cli/install/packaging/`, and where they are installed.
const FILES: &[(&str, &str)] = &[
    ("config.yaml", "etc/skep/config.yaml"),
    ("systemd/skep-containerd.service", "usr/lib/systemd/system/skep-containerd.service"),
    ("systemd/skep-server.service", "usr/lib/systemd/system/skep-server.service"),
    ("systemd/skep-dns.service", "usr/lib/systemd/system/skep-dns.service"),
    ("systemd/skep-agent.service", "usr/lib/systemd/system/skep-agent.service"),
    ("kubectl_complete-skep", "usr/bin/kubectl_complete-skep"),
    ("sysusers.conf", "usr/lib/sysusers.d/skep.conf"),
    ("networkd.conf", "usr/lib/systemd/networkd.conf.d/10-skep.conf"),
    ("networkmanager.conf", "usr/lib/NetworkManager/conf.d/10-skep.conf"),
];
/// Files that users edit; an upgrade keeps their changes.
pub(super) const SETTINGS: &[&str] = &["/etc/skep/config.yaml"];
/// The software bill of materials.
pub(super) const SBOM: &str = "usr/share/doc/skep/sbom.cdx.json";
/// Programs with the command `completion`.
const COMPLETED: &[&str] = &["skep", "kubectl-skep"];
/// Shells that they support, with the path of each one's file; `{}` stands for the program.
const COMPLETIONS: &[(&str, &str)] = &[
    ("bash", "usr/share/bash-completion/completions/{}"),
    ("zsh", "usr/share/zsh/vendor-completions/_{}"),
    ("fish", "usr/share/fish/vendor_completions.d/{}.fish"),
];

/// Puts all files into `root`, at their paths on a machine.
///
/// # Errors
/// When a program was not built, does not run, or a file cannot be written.
pub(super) fn stage(layout: &Layout, programs: &Programs, root: &Path) -> Result<()> {
    let _ = fs::remove_dir_all(root);
    let prefixes = Prefixes::of_checkout(&layout.root, &layout.target)?;
    let Programs { built, profile, .. } = programs;
    for program in PROGRAMS {
        strip(&built.join(program), &place(root, &format!("usr/bin/{program}"))?)?;
    }
    for file in LIBRARY {
        let to = place(root, &format!("usr/lib/skep/{file}"))?;
        match *file {
            "skep-ebpf.o" => fs::write(&to, without_dwarf(&fs::read(layout.bin().join(file))?)?)?,
            program => strip(&programs.layout.bin().join(program), &to)?,
        }
    }
    for (from, to) in FILES {
        let from = layout.root.join("node-agent/cli/install/packaging").join(from);
        // With its mode, because one is a script.
        fs::copy(&from, place(root, to)?).with_context(|| format!("{}", from.display()))?;
    }
    let images = place(root, "usr/lib/skep/images/x")?.with_file_name("");
    containerd::image_archives(&programs.layout, &images)?;
    containerd::gateway_archive(built, &images)?;
    write(root, "usr/share/doc/skep/copyright", &fs::read(layout.root.join("LICENSE"))?)?;
    add_manual(&layout.root, root)?;
    write(root, SBOM, &sbom::document(programs)?)?;
    // Those of another architecture do not run here.
    let runnable = Programs::of_host(layout, *profile).built;
    for program in COMPLETED {
        for (shell, to) in COMPLETIONS {
            let script = captured(command(runnable.join(program)).args(["completion", shell]))?.stdout;
            write(root, &to.replace("{}", program), &script)?;
        }
    }
    for program in PROGRAMS {
        let page = man::page(program, &text(command(runnable.join(program)).arg("--help"))?);
        write(root, &format!("usr/share/man/man1/{program}.1.gz"), &man::compressed(&page)?)?;
    }
    if *profile == Profile::Release {
        for folder in ["usr/bin", "usr/lib/skep", "usr/lib/skep/images"] {
            no_foreign_paths(&root.join(folder), &prefixes)?;
        }
    }
    set_modes(root)
}

/// Adds the pages to which the programs' messages refer.
fn add_manual(checkout: &Path, root: &Path) -> Result<()> {
    pages::write(checkout, &root.join(pages::INSTALLED.trim_matches('/')), &Addresses::read(checkout)?)
}

/// Fails when a program contains a path of this machine.
fn no_foreign_paths(folder: &Path, prefixes: &Prefixes) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let file = entry?.path();
        if let Some(path) = prefixes.find_in(&file) {
            bail!(
                "{} contains the path {} of this machine, so a build on another machine would differ: find the build script or \
                 library that wrote it (`strings`), and map it in xtask/tools/src/prefixes.rs",
                file.display(),
                path.display()
            );
        }
    }
    Ok(())
}

/// The path of a new file, with its directories.
pub(super) fn place(root: &Path, at: &str) -> Result<PathBuf> {
    let path = root.join(at);
    let parent = path.parent().unwrap_or(root);
    fs::create_dir_all(parent).with_context(|| format!("{}", parent.display()))?;
    Ok(path)
}

pub(super) fn write(root: &Path, at: &str, bytes: &[u8]) -> Result<()> {
    let path = place(root, at)?;
    fs::write(&path, bytes).with_context(|| format!("{}", path.display()))
}

/// Copies the shared libraries of the programs into `root`, for images, which have no others.
///
/// # Errors
/// When `ldd` fails or a file cannot be copied.
pub(super) fn add_libraries(root: &Path) -> Result<()> {
    for program in PROGRAMS {
        oci::add_libraries(&root.join("usr/bin").join(program), root)?;
    }
    set_modes(root)
}

/// The version of the C library that the programs need, such as `2.34`.
///
/// # Errors
/// When `objdump` cannot read a program.
pub(super) fn libc_version(root: &Path) -> Result<String> {
    let mut newest = (0, 0);
    for program in PROGRAMS {
        let file = root.join("usr/bin").join(program);
        let symbols = text(command(Architecture::of_file(&file).tool("objdump")).arg("-T").arg(file))?;
        newest = newest.max(newest_libc(&symbols));
    }
    Ok(format!("{}.{}", newest.0, newest.1))
}

fn newest_libc(symbols: &str) -> (u32, u32) {
    let versions = symbols.split("GLIBC_").skip(1).filter_map(|rest| {
        let mut numbers = rest.split(|c: char| !c.is_ascii_digit()).map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    });
    versions.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_package_needs_the_newest_libc_version_of_all_symbols() {
        let symbols =
            "0 DF *UND* 0 (GLIBC_2.2.5) free\n0 DF *UND* 0 (GLIBC_2.34) x\n0 DF *UND* 0 (GLIBC_2.9) y\n";
        assert_eq!(newest_libc(symbols), (2, 34));
        assert_eq!(newest_libc(""), (0, 0));
    }

    #[test]
    fn the_installed_manual_has_every_page_of_its_table_of_contents() {
        let root = tempfile::tempdir().unwrap();
        add_manual(&Layout::find().root, root.path()).unwrap();
        let manual = root.path().join("usr/share/skep/manual");
        let summary = fs::read_to_string(manual.join("SUMMARY.md")).unwrap();
        let links = Vec::from_iter(summary.lines().flat_map(crate::markdown::links));
        assert!(links.iter().any(|link| link == "troubleshooting.md"), "{links:?}");
        assert_eq!(links.iter().find(|link| !manual.join(link).is_file()), None);
    }
}

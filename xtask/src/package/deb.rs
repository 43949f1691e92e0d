//! Debian's package format: an `ar` archive of two tarballs (deb(5)).

use std::fs;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use flate2::{Compression, GzBuilder};

use super::{Package, contents};
use crate::layout::Layout;

/// Maintainer scripts, in `node-agent/cli/install/packaging/deb`.
const SCRIPTS: &[&str] = &["preinst", "postinst", "prerm", "postrm"];

/// Writes the package. `data` is the compressed tarball of its files.
///
/// # Errors
/// I/O errors, and programs that cannot be read.
pub(super) fn write(package: &Package, layout: &Layout, data: &[u8], to: &Path) -> Result<()> {
    let root = &package.tree;
    let control = gzipped(package.compression, |archive| {
        let mut add = |name: &str, mode: u32, bytes: &[u8]| -> Result<()> {
            let mut header = tar::Header::new_gnu();
            header.set_mode(mode);
            header.set_mtime(package.time);
            header.set_size(bytes.len() as u64);
            Ok(archive.append_data(&mut header, name, bytes)?)
        };
        add("control", 0o644, control(package, &contents::libc_version(root)?, size(root)?).as_bytes())?;
        add("conffiles", 0o644, format!("{}\n", contents::SETTINGS.join("\n")).as_bytes())?;
        for script in SCRIPTS {
            add(script, 0o755, super::script(&layout.root, &format!("deb/{script}"))?.as_bytes())?;
        }
        Ok(())
    })?;
    let mut file = fs::File::create(to).with_context(|| format!("{}", to.display()))?;
    file.write_all(b"!<arch>\n")?;
    for (name, bytes) in
        [("debian-binary", &b"2.0\n"[..]), ("control.tar.gz", &control), ("data.tar.gz", data)]
    {
        writeln!(file, "{name:<16}{:<12}{:<6}{:<6}{:<8}{:<10}`", package.time, 0, 0, "100644", bytes.len())?;
        file.write_all(bytes)?;
        if bytes.len() % 2 == 1 {
            file.write_all(b"\n")?;
        }
    }
    Ok(file.sync_all()?)
}

/// A compressed tarball; `fill` adds its files.
pub(crate) fn gzipped(
    compression: Compression,
    fill: impl FnOnce(&mut tar::Builder<Vec<u8>>) -> Result<()>,
) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    fill(&mut archive)?;
    let mut gz = GzBuilder::new().mtime(0).write(Vec::new(), compression);
    gz.write_all(&archive.into_inner()?)?;
    Ok(gz.finish()?)
}

fn control(package: &Package, libc: &str, kibibytes: u64) -> String {
    let homepage = match super::HOMEPAGE {
        "" => String::new(),
        url => format!("Homepage: {url}\n"),
    };
    format!(
        "Package: skep\nVersion: {}\nArchitecture: {}\nMaintainer: {}\nInstalled-Size: {kibibytes}\n\
         Depends: libc6 (>= {libc}), crun | runc | containerd.io | cri-o, containerd (>= 1.6) | containerd.io | cri-o, \
         iproute2\nRecommends: ca-certificates, crun, nftables\nSection: admin\nPriority: optional\n{homepage}\
         Description: {}\n {}\n",
        super::VERSION,
        package.architecture.debian,
        super::MAINTAINER,
        super::SUMMARY,
        super::DESCRIPTION,
    )
}

/// Disk space of the files, in KiB.
fn size(root: &Path) -> Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        total += if meta.is_dir() { size(&entry.path())? } else { meta.len().div_ceil(1024) };
    }
    Ok(total)
}

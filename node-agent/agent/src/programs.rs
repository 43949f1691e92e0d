//! Files that the agent needs beside its own program: the CNI plugin and the eBPF object.

use anyhow::Context as _;
use flate2::read::GzDecoder;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The eBPF object, which `cargo xtask build --ebpf` writes. `cargo install` brings no other.
const EMBEDDED: &[u8] = include_bytes!("../embedded/skep-ebpf.o.gz");

/// An eBPF object that can be read as long as this lives.
pub(crate) struct EbpfObject {
    /// Its path.
    pub(crate) path: PathBuf,
    _memory: Option<File>,
}

/// The eBPF object: the given one, or the one beside the program or in `../lib/skep`, or the embedded one.
pub(crate) fn ebpf_object(given: Option<&Path>) -> anyhow::Result<EbpfObject> {
    match given.map(Path::to_owned).or_else(|| companion("skep-ebpf.o").ok()) {
        Some(path) => Ok(EbpfObject { path, _memory: None }),
        None => embedded()
            .context("the embedded eBPF object cannot be unpacked: pass another one with --bpf-object"),
    }
}

/// Unpacks the embedded object into memory that has a path.
fn embedded() -> anyhow::Result<EbpfObject> {
    let mut memory = File::from(memfd_create(c"skep-ebpf.o", MFdFlags::MFD_CLOEXEC)?);
    std::io::copy(&mut GzDecoder::new(EMBEDDED), &mut memory)?;
    let path = format!("/proc/self/fd/{}", memory.as_raw_fd()).into();
    Ok(EbpfObject { path, _memory: Some(memory) })
}

/// The path of a file that is installed with the agent: beside the program, where `cargo install` and a build put it, or in
/// `../lib/skep`, where packages do.
pub(crate) fn companion(name: &str) -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().context("the agent's own path")?;
    find(own.parent().unwrap_or(Path::new("/")), name)
}

fn find(beside: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let packaged = beside.parent().unwrap_or(beside).join("lib/skep");
    let dirs = [beside, &packaged];
    dirs.iter().map(|dir| dir.join(name)).find(|file| file.is_file()).with_context(|| {
        let [a, b] = dirs.map(Path::display);
        format!("{name} is neither in {a} nor in {b}: install it there, or install the package skep again")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_found_beside_the_program_and_in_the_package() {
        let dir = tempfile::tempdir().unwrap();
        let (bin, lib) = (dir.path().join("bin"), dir.path().join("lib/skep"));
        std::fs::create_dir_all(&bin).unwrap();
        std::fs::create_dir_all(&lib).unwrap();
        assert!(find(&bin, "skep-cni").unwrap_err().to_string().contains("lib/skep"));
        std::fs::write(lib.join("skep-cni"), "").unwrap();
        assert_eq!(find(&bin, "skep-cni").unwrap(), lib.join("skep-cni"));
        std::fs::write(bin.join("skep-cni"), "").unwrap();
        assert_eq!(find(&bin, "skep-cni").unwrap(), bin.join("skep-cni"));
    }

    #[test]
    fn an_agent_without_other_files_has_an_ebpf_object() {
        let object = embedded().unwrap();
        let bytes = std::fs::read(&object.path).unwrap();
        // Little-endian, 64 bits, and 247 for eBPF.
        assert_eq!((&bytes[..6], bytes[18]), (&b"\x7fELF\x02\x01"[..], 247));
        assert_eq!(ebpf_object(Some(Path::new("/given"))).unwrap().path, Path::new("/given"));
    }
}

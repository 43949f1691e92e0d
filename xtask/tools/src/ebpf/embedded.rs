//! The copy of the eBPF object that is committed and compiled into `skep-agent`, so that `cargo install` needs no BPF toolchain.
//!
//! It has no DWARF, but everything that is loaded into the kernel, including BTF with line numbers. The digest of its
//! sources is in the comment of the gzip header.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use flate2::read::GzDecoder;
use flate2::{Compression, GzBuilder};
use ring::digest::{SHA256, digest};

use crate::file::update;
use crate::repository::{Fault, Source, read_tree};

/// The file, relative to the repository.
const FILE: &str = "node-agent/agent/embedded/skep-ebpf.o.gz";
/// What it is built from, relative to the repository.
const SOURCES: &str = "ebpf/";
/// Versions of the libraries in it, relative to the repository.
const LOCK: &str = "ebpf/programs/Cargo.lock";
/// The command that updates it.
const COMMAND: &str = "cargo xtask build --ebpf";

/// Updates the embedded copy if the sources have changed since it was built. `object` must be built from the current sources.
///
/// # Errors
/// When the object is not a 64-bit ELF file, and I/O errors.
pub fn refresh(root: &Path, object: &Path) -> Result<()> {
    let sources = sources(root, &read_tree(root)?)?;
    let file = root.join(FILE);
    if recorded(&file).as_deref() == Some(&*sources) {
        return Ok(());
    }
    let bytes = fs::read(object).with_context(|| format!("{}", object.display()))?;
    let mut gz = GzBuilder::new().mtime(0).comment(sources).write(Vec::new(), Compression::best());
    gz.write_all(&without_dwarf(&bytes)?)?;
    update(&file, &gz.finish()?, 0o644)?;
    eprintln!("ok  {FILE} was updated: commit it together with its sources");
    Ok(())
}

/// Writes the embedded copy to `object` if it was built from the current sources; returns whether it did. An identical file is kept.
///
/// # Errors
/// When the embedded copy is damaged, and I/O errors.
pub fn unpack(root: &Path, object: &Path) -> Result<bool> {
    let file = root.join(FILE);
    if recorded(&file) != Some(sources(root, &read_tree(root)?)?) {
        return Ok(false);
    }
    let mut bytes = Vec::new();
    let packed = fs::File::open(&file).with_context(|| format!("{}", file.display()))?;
    GzDecoder::new(packed)
        .read_to_end(&mut bytes)
        .with_context(|| format!("{} is damaged", file.display()))?;
    update(object, &bytes, 0o644)?;
    Ok(true)
}

/// Reports the embedded copy if it was not built from the current sources.
///
/// # Errors
/// When the lock file of the programs cannot be read.
pub fn check(root: &Path, files: &[Source]) -> Result<Option<Fault>> {
    let is_current = recorded(&root.join(FILE)) == Some(sources(root, files)?);
    Ok((!is_current).then(|| Fault {
        at: FILE.to_owned(),
        what: format!("was not built from the current sources in {SOURCES}: run `{COMMAND}` and commit it"),
    }))
}

fn sources(root: &Path, files: &[Source]) -> Result<String> {
    let lock = root.join(LOCK);
    let lock = fs::read_to_string(&lock).with_context(|| format!("{}", lock.display()))?;
    Ok(digest_of(files, &lock))
}

/// The digest of the sources that the file was built from.
fn recorded(file: &Path) -> Option<String> {
    let mut gz = GzDecoder::new(fs::File::open(file).ok()?);
    // The header is read with the first byte.
    gz.read_exact(&mut [0]).ok()?;
    String::from_utf8(gz.header()?.comment()?.to_vec()).ok()
}

/// The digest of all code below `ebpf/` and of its lock file. Comments, indentation and empty lines do not count.
fn digest_of(files: &[Source], lock: &str) -> String {
    let mut text = lock.to_owned();
    for file in files.iter().filter(|file| file.path.starts_with(SOURCES) && file.path.ends_with(".rs")) {
        text.push_str(&format!("{}\n", file.path));
        let lines = file.text.lines().map(str::trim);
        lines.filter(|line| !line.is_empty() && !line.starts_with("//")).for_each(|line| text.push_str(line));
    }
    digest(&SHA256, text.as_bytes()).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// `SHT_NOBITS`: type of a section that has a size but no content.
const NOBITS: usize = 8;

/// An ELF file without the content of its debug sections. Their headers stay, because symbols and relocations name sections by number.
///
/// # Errors
/// When it is not a little-endian 64-bit ELF file.
pub fn without_dwarf(elf: &[u8]) -> Result<Vec<u8>> {
    ensure!(elf.starts_with(b"\x7fELF\x02\x01"), "the eBPF object is not a little-endian 64-bit ELF file");
    let number = |at: usize, length: usize| -> Result<usize> {
        let bytes = elf.get(at..at + length).context("the eBPF object is shorter than its header says")?;
        Ok(bytes.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte)))
    };
    let (table, size, count) = (number(0x28, 8)?, number(0x3a, 2)?, number(0x3c, 2)?);
    let names = number(table + number(0x3e, 2)? * size + 0x18, 8)?;
    let mut out = elf[..number(0x34, 2)?].to_vec();
    let mut headers =
        elf.get(table..table + count * size).context("the eBPF object has no section table")?.to_vec();
    for (index, header) in headers.chunks_mut(size).enumerate() {
        let at = table + index * size;
        let (name, from, length) = (names + number(at, 4)?, number(at + 0x18, 8)?, number(at + 0x20, 8)?);
        let name = elf.get(name..).unwrap_or_default();
        if number(at + 4, 4)? == NOBITS {
            continue;
        }
        let content = match name.starts_with(b".debug_") || name.starts_with(b".rel.debug_") {
            true => &[],
            false => elf.get(from..from + length).context("a section lies outside the eBPF object")?,
        };
        out.resize(out.len().next_multiple_of(8), 0);
        header[0x18..0x20].copy_from_slice(&(out.len() as u64).to_le_bytes());
        header[0x20..0x28].copy_from_slice(&(content.len() as u64).to_le_bytes());
        out.extend_from_slice(content);
    }
    out.resize(out.len().next_multiple_of(8), 0);
    let table = (out.len() as u64).to_le_bytes();
    out[0x28..0x30].copy_from_slice(&table);
    out.extend_from_slice(&headers);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::source;

    #[test]
    fn only_changed_code_makes_the_embedded_object_stale() {
        let before = [source("ebpf/a.rs", "fn a() {\n    1\n}\n"), source("install/b.rs", "1")];
        let comment = [source("ebpf/a.rs", "// One.\nfn a() {\n1\n}\n"), source("install/b.rs", "2")];
        let changed = [source("ebpf/a.rs", "fn a() {\n    2\n}\n")];
        assert_eq!(digest_of(&before, "1"), digest_of(&comment, "1"));
        assert_ne!(digest_of(&before, "1"), digest_of(&changed, "1"));
        assert_ne!(digest_of(&before, "1"), digest_of(&before, "2"));
    }

    #[test]
    fn sections_other_than_dwarf_keep_their_content() {
        let program = fs::read(std::env::current_exe().unwrap()).unwrap();
        let small = without_dwarf(&program).unwrap();
        assert!(small.len() < program.len());
        let dir = std::env::temp_dir().join(format!("skep-embedded-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("small"), &small).unwrap();
        let sections = |file: &Path| {
            let mut show = crate::run::command("objdump");
            crate::run::text(show.args(["-s", "-j", ".rodata", "-j", ".dynstr"]).arg(file)).unwrap()
        };
        let content = |text: String| text.lines().skip(2).collect::<Vec<_>>().join("\n");
        let after = content(sections(&dir.join("small")));
        assert!(after.len() > 1000);
        assert_eq!(after, content(sections(&std::env::current_exe().unwrap())));
        fs::remove_dir_all(dir).unwrap();
    }
}

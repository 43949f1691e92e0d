//! Sets the data of Skep's own containerd aside if a power failure has damaged it. Nothing is deleted, because an image that somebody
//! imported may exist nowhere else.

use super::bolt::{self, Values};
use anyhow::{Context, Result};
use skep_local_node::entries;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The directory with the database of images and containers.
const METADATA: &str = "io.containerd.metadata.v1.bolt";
/// The directory with the unpacked layers and their database.
const LAYERS: &str = "io.containerd.snapshotter.v1.overlayfs";
const ASIDE: &str = "damaged-";

/// Moves damaged data into a new directory below `root`. Neither containerd nor a container may run.
pub(super) fn repair(root: &Path) -> Result<()> {
    let Some(damage) = find(root) else { return Ok(()) };
    let mut names = (1..u32::MAX).map(|number| root.join(format!("{ASIDE}{number}")));
    let aside = names.find(|dir| entries::names(dir).next().is_none()).context("no name is free")?;
    eprintln!("{damage}: moving the data of containerd to {}", aside.display());
    let mut parts: Vec<String> =
        entries::names(root).filter(|name| name.starts_with("io.containerd.")).collect();
    // The databases are the last, so that the next start still finds the damage after an interruption.
    parts.sort_by_key(|name| (name == METADATA, name == LAYERS));
    fs::create_dir_all(&aside)
        .and_then(|()| parts.iter().try_for_each(|name| fs::rename(root.join(name), aside.join(name))))
        .with_context(|| format!("cannot set damaged data aside: empty {} by hand", root.display()))
}

/// The directories that [`repair`] has filled.
pub(super) fn set_aside(root: &Path) -> impl Iterator<Item = PathBuf> {
    entries::names(root).filter(|name| name.starts_with(ASIDE)).map(move |name| root.join(name))
}

/// What is damaged. A file that cannot be read, or has an unknown format, proves nothing.
fn find(root: &Path) -> Option<&'static str> {
    let read = |dir: &str, name: &str| match fs::read(root.join(dir).join(name)) {
        Ok(file) => Some(file).filter(|file| !bolt::is_newer(file)),
        Err(error) => (error.kind() == ErrorKind::NotFound).then(Vec::new),
    };
    let files = (read(METADATA, "meta.db")?, read(LAYERS, "metadata.db")?);
    let (Some(metadata), Some(layers)) = (bolt::read(&files.0), bolt::read(&files.1)) else {
        return Some("a database of containerd is damaged");
    };
    if files.0.is_empty() && !layers.is_empty() {
        return Some("a database of containerd is lost");
    }
    let is_known = layers.keys().all(|path| matches!(path[..], [b"v1", ..]));
    // The layers of containers have other keys. containerd replaces those by itself.
    let is_lost = metadata.iter().any(|(path, name)| {
        matches!(path[..], [b"v1", _, b"snapshots", b"overlayfs", key, b"name"] if key.starts_with(b"sha256:"))
            && !has_layer(root, &layers, name)
    });
    (is_known && is_lost).then_some("a layer of an image is lost")
}

fn has_layer<'a>(root: &Path, layers: &Values<'a>, name: &'a [u8]) -> bool {
    let path: [&[u8]; 4] = [b"v1", b"snapshots", name, b"id"];
    layers.get(&path[..]).is_some_and(|varint| {
        let id = varint.iter().rev().fold(0, |id: u64, byte| (id << 7) | u64::from(byte & 0x7f));
        root.join(format!("{LAYERS}/snapshots/{id}/fs")).try_exists().unwrap_or(true)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Lets a real containerd write enough layers for trees of several pages, and kills it.
    const WRITE: &str = r#"
        printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]' >config
        containerd --config config --root "$PWD/intact" --state "$PWD/state" --address "$PWD/socket" &
        trap 'kill -KILL $!; wait' EXIT
        for _ in $(seq 1200); do [ -e socket ] || sleep 0.05; done
        layers() { ctr --address "$PWD/socket" snapshots "$@"; }
        for n in 1 2 3 4 5 6 7 8; do layers prepare new; layers commit "sha256:$(printf %0900d $n)" new; done"#;

    #[test]
    fn only_damaged_data_is_set_aside_and_nothing_is_deleted() {
        if skep_testing::skip::unless_root() {
            return;
        }
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let run = |script: &str| {
            let mut shell = Command::new("unshare");
            let output = shell.args(["--net", "sh", "-ec", script]).current_dir(&dir).output().unwrap();
            assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        };
        run(WRITE);
        let (root, mut repairs) = (dir.path().join("root"), 0);
        for (change, is_damage) in [
            ("true", false),
            ("zero $meta count=1", false),
            ("zero $meta count=1 seek=1", false),
            ("zero $meta count=99 seek=1; printf 3 | dd of=$meta bs=1 seek=20 conv=notrunc", false),
            ("rm $meta; mkdir $meta", false),
            ("zero $meta count=2", true),
            ("zero $meta count=99 seek=2", true),
            ("zero $layers count=99 seek=2", true),
            ("truncate --size 10000 $meta", true),
            ("truncate --size 0 $meta", true),
            ("rm $layers", true),
            ("rm -r *.overlayfs/snapshots/8", true),
            ("rm -r *.overlayfs", true),
        ] {
            run(&format!(
                "rm -rf root/io.*; cp -aT intact root; cd root; touch mine; meta={METADATA}/meta.db layers={LAYERS}/metadata.db
                 zero() {{ dd if=/dev/zero bs=$(getconf PAGESIZE) conv=notrunc of=\"$@\"; }}; {change}"
            ));
            repair(&root).and_then(|()| repair(&root)).unwrap();
            repairs += usize::from(is_damage);
            assert_eq!(root.join(METADATA).exists(), !is_damage, "{change}");
            assert_eq!(set_aside(&root).filter(|dir| dir.join(METADATA).exists()).count(), repairs);
            assert!(root.join("mine").exists());
        }
        let mut file = fs::read(dir.path().join("intact").join(LAYERS).join("metadata.db")).unwrap();
        for at in (0..file.len()).filter(|at| at % 4096 < 32) {
            file[at] ^= 0xff;
            // No header makes the reader panic or loop.
            let _ = bolt::read(&file);
            file[at] ^= 0xff;
        }
    }
}

//! The cache outside the checkout. It only saves time: without it, the same files are built and downloaded.
//!
//! | entry | content | use |
//! |---|---|---|
//! | `libraries-KEY` | the compiled libraries of other projects | copied into a new checkout |
//! | `tools-KEY` | `target/tools` | copied into a new checkout |
//! | `incremental/CRATE-ID` | rustc's intermediate results | used in place, by `xtask/incremental.sh` |
//!
//! Checkouts share no build directory. Cargo compares sources only by their times, so it could take the program of one checkout for
//! that of another. rustc compares their contents.

mod keys;
mod libraries;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;
use std::{env, io};

use crate::layout::Layout;

/// The variable that names the folder of the cache, or is [`OFF`].
pub const VARIABLE: &str = "SKEP_CACHE";
/// Turns the cache and incremental compilation off.
pub const OFF: &str = "off";
/// Above this size, the entries that were used least recently are removed.
const LIMIT_GIB: u64 = 20;

/// In the target directory, the link to [`INCREMENTAL`].
const LINK: &str = "incremental-cache";
/// In the target directory, the file that is written at the first start. It has the key of the tools at that time, unless the checkout
/// had tools before.
const STARTED: &str = "cache-started";
/// In the target directory, the file that says that it has copies from the cache.
const RESTORED: &str = "cache-restored";
/// In the cache, the folder of rustc.
const INCREMENTAL: &str = "incremental";
/// In an entry, the file with the checksum of its other files.
const CHECKSUM: &str = "checksum";
/// In either, the folder of a copy that is not complete yet.
const UNFINISHED: &str = "unfinished-copy";

/// Whether the user has turned the cache off.
#[must_use]
pub fn is_off() -> bool {
    env::var_os(VARIABLE).is_some_and(|value| value == OFF)
}

/// Removes all that a checkout has from the cache.
///
/// # Errors
/// When a file cannot be removed.
pub fn disconnect(layout: &Layout) -> io::Result<()> {
    let target = &layout.target;
    if target.join(RESTORED).exists() {
        eprintln!("... removing the libraries and tools that came from the cache");
        libraries::BUILDS.iter().try_for_each(|build| remove(&target.join(build)))?;
        remove(&layout.tools())?;
        remove(&target.join(RESTORED))?;
    }
    remove(&target.join(LINK))?;
    // A later command must not bring them back.
    fs::create_dir_all(target)?;
    fs::write(target.join(STARTED), "")
}

/// The cache of this user.
pub struct Cache {
    dir: PathBuf,
    limit_kib: u64,
}

impl Cache {
    /// Opens the folder in [`VARIABLE`], or else `~/.cache/skep`.
    ///
    /// # Errors
    /// When it cannot be created, or belongs to another user, who could not replace the files of this one.
    pub fn open() -> io::Result<Self> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let caches = variable("XDG_CACHE_HOME").or_else(|| Some(env::home_dir()?.join(".cache")));
        let dir = variable(VARIABLE).or_else(|| Some(caches?.join("skep"))).unwrap_or_default();
        let refuse = |why: &str| {
            io::Error::other(format!("{} {why}: set {VARIABLE} to another folder or to {OFF}", dir.display()))
        };
        if !dir.is_absolute() {
            return Err(refuse("is no absolute path"));
        }
        fs::create_dir_all(dir.join(INCREMENTAL)).map_err(|why| refuse(&format!("is unusable ({why})")))?;
        if fs::metadata(dir.join(INCREMENTAL))?.uid() != fs::metadata("/proc/self")?.uid() {
            return Err(refuse("belongs to another user"));
        }
        Ok(Self { dir, limit_kib: LIMIT_GIB << 20 })
    }

    /// Lets rustc keep its intermediate results here. At the first start in a checkout, also copies the libraries and tools into it.
    ///
    /// # Errors
    /// I/O errors. The checkout then has a whole copy or none.
    pub fn connect(&self, layout: &Layout) -> io::Result<()> {
        let target = &layout.target;
        fs::create_dir_all(target)?;
        let _checkout = lock(target)?;
        let (link, incremental) = (target.join(LINK), self.dir.join(INCREMENTAL));
        if fs::read_link(&link).ok().as_ref() != Some(&incremental) {
            remove(&link)?;
            symlink(incremental, link)?;
        }
        if target.join(STARTED).exists() {
            return Ok(());
        }
        let _cache = lock(&self.dir)?;
        let (had_tools, tools) = (layout.tools().exists(), keys::of_tools(&layout.root)?);
        let mut restored = Vec::new();
        if libraries::files(layout)?.is_empty() && self.restore(&keys::of_libraries(&layout.root)?, target)? {
            restored.push("libraries");
        }
        if !had_tools && self.restore(&tools, target)? {
            restored.push("tools");
        }
        match restored.is_empty() {
            true => eprintln!("cache: {} has no libraries or tools for this checkout", self.dir.display()),
            false => {
                eprintln!("cache: copied the {} from {}", restored.join(" and the "), self.dir.display())
            }
        }
        fs::write(target.join(STARTED), if had_tools { "" } else { &tools })?;
        self.shrink()
    }

    /// Replaces the folders of a target directory by those of an entry. Returns false if it is missing or damaged.
    fn restore(&self, entry: &str, target: &Path) -> io::Result<bool> {
        let (entry, unfinished) = (self.dir.join(entry), target.join(UNFINISHED));
        if !entry.is_dir() {
            return Ok(false);
        }
        File::open(&entry)?.set_modified(SystemTime::now())?;
        let mut folders = names(&entry);
        folders.remove(Path::new(CHECKSUM));
        copy(&entry, &folders, &unfinished)?;
        // Cargo would trust a library that is cut short.
        if fs::read(entry.join(CHECKSUM)).ok() != Some(checksum(&unfinished)?) {
            eprintln!("cache: removing {}, which is damaged", entry.display());
            return remove(&unfinished).and_then(|()| self.discard(&entry)).map(|()| false);
        }
        fs::write(target.join(RESTORED), "")?;
        for folder in folders {
            remove(&target.join(&folder))?;
            fs::rename(unfinished.join(&folder), target.join(folder))?;
        }
        remove(&unfinished).map(|()| true)
    }

    /// Keeps the libraries and tools of a checkout for the next one.
    ///
    /// # Errors
    /// I/O errors. The cache then has a whole entry or none.
    pub fn save(&self, layout: &Layout) -> io::Result<()> {
        let _builds = libraries::lock(layout)?;
        let _cache = lock(&self.dir)?;
        let libraries = libraries::files(layout)?;
        self.keep(&keys::of_libraries(&layout.root)?, layout, &libraries, &libraries)?;
        // A checkout does not download a tool again when the code that installs it changes.
        let tools = keys::of_tools(&layout.root)?;
        if fs::read_to_string(layout.target.join(STARTED)).is_ok_and(|started| started == tools) {
            let below = |folder: &Path| {
                let folder = folder.to_owned();
                names(&layout.target.join(&folder)).into_iter().map(move |name| folder.join(name))
            };
            let mut folders = BTreeSet::from_iter(below(Path::new("tools")));
            // The first has programs that contain their own paths, and the others are large. No stage of the gate needs them.
            folders.retain(|folder| {
                !["tools/ecosystem", "tools/machine-"]
                    .iter()
                    .any(|start| folder.to_string_lossy().starts_with(start))
            });
            let parts = folders.iter().flat_map(|folder| below(folder)).chain(folders.clone()).collect();
            self.keep(&tools, layout, &folders, &parts)?;
        }
        self.shrink()
    }

    /// Replaces an entry by these paths of the target directory, unless it has all `parts` already.
    fn keep(
        &self,
        entry: &str,
        layout: &Layout,
        paths: &BTreeSet<PathBuf>,
        parts: &BTreeSet<PathBuf>,
    ) -> io::Result<()> {
        let (entry, unfinished) = (self.dir.join(entry), self.dir.join(UNFINISHED));
        if parts.iter().all(|part| entry.join(part).symlink_metadata().is_ok()) {
            return Ok(());
        }
        eprintln!("... saving {}", entry.display());
        copy(&layout.target, paths, &unfinished)?;
        fs::write(unfinished.join(CHECKSUM), checksum(&unfinished)?)?;
        self.discard(&entry)?;
        fs::rename(unfinished, entry)
    }

    /// Removes an entry so that an interruption leaves no part of it under its name.
    fn discard(&self, entry: &Path) -> io::Result<()> {
        let discarded = self.dir.join("discarded");
        remove(&discarded)?;
        if entry.exists() {
            fs::rename(entry, &discarded)?;
        }
        remove(&discarded)
    }

    /// Removes the entries that exceed the limit. The folder may have other files of the user, which stay.
    fn shrink(&self) -> io::Result<()> {
        let copies = names(&self.dir).into_iter().filter(|name| keys::is_key(&name.to_string_lossy()));
        let crates = names(&self.dir.join(INCREMENTAL))
            .into_iter()
            .filter(|name| !name.to_string_lossy().starts_with('.'))
            .map(|name| Path::new(INCREMENTAL).join(name));
        let mut entries = Vec::new();
        for entry in copies.chain(crates).map(|name| self.dir.join(name)) {
            entries.push((fs::metadata(&entry)?.modified()?, entry));
        }
        entries.sort();
        let mut kib = 0;
        for (_, entry) in entries.into_iter().rev() {
            // rustc may remove files meanwhile, which `du` reports as a failure.
            let size = Command::new("du").arg("-sk").arg(&entry).output()?.stdout;
            let size = String::from_utf8_lossy(&size).split('\t').next().and_then(|kib| kib.parse().ok());
            kib += size.unwrap_or(0);
            if kib > self.limit_kib {
                self.discard(&entry)?;
            }
        }
        Ok(())
    }
}

/// Copies paths below `from` to the same paths in the new folder `to`, with their times. A failure leaves no such folder.
fn copy(from: &Path, paths: &BTreeSet<PathBuf>, to: &Path) -> io::Result<()> {
    remove(to)?;
    fs::create_dir_all(to)?;
    let mut cp = Command::new("cp");
    cp.current_dir(from).args(["--archive", "--reflink=auto", "--parents", "--target-directory"]).arg(to);
    output(cp.arg("--").args(paths)).map(drop).inspect_err(|_| drop(remove(to)))
}

/// A checksum of the names and contents of the files below a folder.
fn checksum(folder: &Path) -> io::Result<Vec<u8>> {
    let script = "find . -type f -print0 | LC_ALL=C sort -z | xargs -0 cksum | cksum";
    output(Command::new("sh").args(["-c", script]).current_dir(folder))
}

/// The standard output of a program. An error has the first line of its standard error.
fn output(command: &mut Command) -> io::Result<Vec<u8>> {
    let output = command.output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(io::Error::other(error.lines().next().unwrap_or("a program failed").to_owned())),
    }
}

/// The names in a folder; none if it is missing.
fn names(folder: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.file_name().into()).collect()
}

/// Removes a file, a link or a folder, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Waits for the lock of a file or folder, which is released with the result.
fn lock(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    file.lock().map(|()| file)
}

//! Downloads packages of any Debian suite and unpacks them, without installing them. They have separate sources and package
//! lists, so the suite of this machine does not matter.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::architecture::Architecture;
use crate::file;
use crate::layout::Layout;
use crate::run::{captured, command, text, which};
use crate::ui::Step;

/// Keys that sign Debian's archive, from the package `debian-archive-keyring`.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// How long package lists are used. Mirrors keep a replaced package for longer.
const FRESH: Duration = Duration::from_secs(3600);

/// A suite with its package lists. All downloads of a checkout share the lists, because apt needs several seconds to index them.
pub struct Suite {
    downloads: PathBuf,
    options: Vec<String>,
}

impl Suite {
    /// Opens a suite. Its packages are downloaded into `dir`, which must be used for nothing else.
    ///
    /// # Errors
    /// Without apt-get or a mirror, and when apt-get fails.
    pub fn open(dir: &Path, suite: &str) -> Result<Self> {
        Self::of(dir, suite, Architecture::HOST)
    }

    /// The same with the packages of an architecture.
    ///
    /// # Errors
    /// As [`Suite::open`].
    pub fn of(dir: &Path, suite: &str, architecture: Architecture) -> Result<Self> {
        Self::new(dir, Some(suite), architecture)
    }

    /// The same for the suites of this machine's sources, with packages of another architecture.
    ///
    /// # Errors
    /// As [`Suite::open`].
    pub fn of_machine(dir: &Path, architecture: Architecture) -> Result<Self> {
        Self::new(dir, None, architecture)
    }

    fn new(downloads: &Path, suite: Option<&str>, architecture: Architecture) -> Result<Self> {
        if which("apt-get").is_none() {
            bail!("this is not Debian or Ubuntu (no apt-get)");
        }
        fs::create_dir_all(downloads)?;
        let name = format!("{}-{}", suite.unwrap_or("machine"), architecture.debian);
        let dir = Layout::find().tools().join("package-lists").join(name);
        for part in ["lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(dir.join(part))?;
        }
        file::update(&dir.join("status"), b"", 0o644)?;
        let mut options = Vec::new();
        if let Some(suite) = suite {
            let list = dir.join("sources.list");
            file::update(&list, (source(suite)? + "\n").as_bytes(), 0o644)?;
            options.push(format!("Dir::Etc::SourceList={}", list.display()));
            options.push("Dir::Etc::SourceParts=-".to_owned());
        }
        options.extend(
            ["Architecture", "Architectures"].map(|key| format!("APT::{key}={}", architecture.debian)),
        );
        options.extend([
            // A vendor's package of the same name must not be preferred.
            "Dir::Etc::PreferencesParts=-".to_owned(),
            format!("Dir::State::Lists={}", dir.join("lists").display()),
            // Installed packages do not matter here.
            format!("Dir::State::Status={}", dir.join("status").display()),
            format!("Dir::Cache={}", dir.join("cache").display()),
            // Container images disable this cache, so that each call of apt would parse all lists again.
            "Dir::Cache::pkgcache=pkgcache.bin".to_owned(),
            // They also compress the lists, so that each description would be read from the start of its list.
            "Acquire::GzipIndexes=false".to_owned(),
            "APT::Sandbox::User=root".to_owned(),
        ]);
        let suite = Self { downloads: downloads.to_owned(), options };
        suite.update(&dir)?;
        Ok(suite)
    }

    /// Downloads the lists into their folder, unless they are fresh.
    fn update(&self, dir: &Path) -> Result<()> {
        let (_lock, mark) = (file::lock(dir)?, dir.join("updated"));
        let updated = fs::metadata(&mark).and_then(|mark| mark.modified());
        if !updated.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < FRESH)) {
            // Otherwise, an unreachable mirror is only a warning.
            captured(self.apt("apt-get").args(["update", "-o", "APT::Update::Error-Mode=any"]))?;
            fs::write(mark, "\n")?;
        }
        Ok(())
    }

    fn apt(&self, program: &str) -> Command {
        let mut apt = command(program);
        apt.arg("-qq")
            .args(self.options.iter().flat_map(|option| ["-o", option]))
            .current_dir(&self.downloads);
        apt
    }

    /// A package with its direct and indirect dependencies whose names have one of these prefixes.
    ///
    /// # Errors
    /// When the suite has no such package.
    pub fn closure(&self, package: &str, prefixes: &[&str]) -> Result<Vec<String>> {
        let mut found = vec![package.to_owned()];
        let mut next = 0;
        while let Some(name) = found.get(next).cloned() {
            next += 1;
            let description = text(self.apt("apt-cache").args(["show", &name]))?;
            for dependency in dependencies(&description) {
                let matches = prefixes.iter().any(|prefix| dependency.starts_with(prefix));
                if matches && !found.contains(&dependency) {
                    found.push(dependency);
                }
            }
        }
        Ok(found)
    }

    /// Downloads a package and unpacks it into `to`.
    ///
    /// # Errors
    /// When the suite has no such package, and when apt-get or dpkg fails.
    pub fn unpack(&self, package: &str, to: &Path) -> Result<()> {
        self.unpack_several([package], to)
    }

    /// The same for several packages.
    ///
    /// # Errors
    /// As [`Suite::unpack`].
    pub fn unpack_several(&self, packages: impl IntoIterator<Item: AsRef<OsStr>>, to: &Path) -> Result<()> {
        captured(self.apt("apt-get").arg("download").args(packages))?;
        unpack_all(&self.downloads, to)
    }
}

/// Unpacks a package with its libraries into the folder `root`, unless that exists. Its programs run with the machine's C library.
///
/// # Errors
/// When the packages cannot be downloaded.
pub fn unpack_with_libraries(package: &str, root: &Path) -> Result<()> {
    // Its programs run with the C library of this and all later releases.
    unpack_once(root, "bookworm", &[package], |suite, package| suite.closure(package, &["lib"]))
}

/// Unpacks packages of a suite into the folder `root`, unless that exists. `needs` lists what to unpack for each; the C library is left out.
///
/// # Errors
/// When the packages cannot be downloaded.
pub fn unpack_once(
    root: &Path,
    suite: &str,
    packages: &[&str],
    needs: impl Fn(&Suite, &str) -> Result<Vec<String>>,
) -> Result<()> {
    if root.is_dir() {
        return Ok(());
    }
    let step = Step::begin(format!("downloading {} from Debian's {suite} suite", packages.join(", ")));
    let work = root.with_added_extension(std::process::id().to_string());
    let suite = Suite::open(&work.join("apt"), suite)?;
    let needed = packages.iter().map(|package| needs(&suite, package)).collect::<Result<Vec<_>>>()?;
    let needed = BTreeSet::from_iter(needed.concat());
    suite.unpack_several(needed.iter().filter(|package| *package != "libc6"), &work.join("tree"))?;
    // Last, so that an interrupted download is repeated. Another process may have been faster.
    fs::rename(work.join("tree"), root).or_else(|error| if root.is_dir() { Ok(()) } else { Err(error) })?;
    fs::remove_dir_all(work)?;
    step.done("");
    Ok(())
}

/// Unpacks every package in a folder, then deletes the package.
///
/// # Errors
/// When dpkg fails.
pub fn unpack_all(from: &Path, to: &Path) -> Result<()> {
    let files = fs::read_dir(from)?.flatten().map(|entry| entry.path());
    for archive in BTreeSet::from_iter(files.filter(|path| path.extension().is_some_and(|ext| ext == "deb")))
    {
        captured(command("dpkg-deb").arg("-x").arg(&archive).arg(to))?;
        fs::remove_file(archive)?;
    }
    Ok(())
}

/// Names of a package's dependencies, read from its description; of alternatives, the first.
fn dependencies(description: &str) -> Vec<String> {
    let lines = description.lines().filter_map(|line| line.strip_prefix("Depends: "));
    lines
        .flat_map(|line| line.split(", "))
        .filter_map(|one| one.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

/// The line of `sources.list` for a suite, with the mirror that this machine uses.
///
/// # Errors
/// When this machine has no Debian mirror.
pub fn source(suite: &str) -> Result<String> {
    let mirror = debian_mirror().context("no Debian mirror in /etc/apt")?;
    Ok(format!("deb [signed-by={KEYRING}] {mirror} {suite} main"))
}

/// The mirror this machine uses for its own suite.
fn debian_mirror() -> Option<String> {
    let mut files = vec![PathBuf::from("/etc/apt/sources.list")];
    files.extend(fs::read_dir("/etc/apt/sources.list.d").ok()?.flatten().map(|entry| entry.path()));
    let known =
        files.iter().filter(|file| file.extension().is_some_and(|ext| ext == "list" || ext == "sources"));
    known.filter_map(|file| fs::read_to_string(file).ok()).find_map(|text| mirror_in(&text))
}

/// The first URL of a Debian archive, in either format of apt's sources.
fn mirror_in(text: &str) -> Option<String> {
    let lines = text.lines().filter(|line| line.starts_with("deb ") || line.starts_with("URIs:"));
    let mut words = lines.flat_map(str::split_whitespace);
    words
        .find(|word| word.contains("://") && word.trim_end_matches('/').ends_with("/debian"))
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_is_found_in_both_formats_of_sources() {
        let one = "deb [arch=amd64] http://mirror.test/debian bookworm main\n";
        assert_eq!(mirror_in(one).as_deref(), Some("http://mirror.test/debian"));
        let other = "Types: deb\nURIs: http://mirror.test/debian-security\n\nTypes: deb\nURIs: http://mirror.test/debian\n";
        assert_eq!(mirror_in(other).as_deref(), Some("http://mirror.test/debian"));
        assert_eq!(mirror_in("# deb http://mirror.test/debian x\n"), None);
    }

    #[test]
    fn dependencies_have_no_versions() {
        let description =
            "Package: a\nDepends: b (= 1), c | d, linux-image-6.1.0-50-cloud-amd64 (= 6.1.176-1)\nSize: 3\n";
        assert_eq!(dependencies(description), ["b", "c", "linux-image-6.1.0-50-cloud-amd64"]);
    }
}

//! The files of the folder. All functions block on the disk.

use crate::documents::{self, Document};
use ring::digest::{Context, SHA256};
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const MAX_ENTRIES: usize = 10_000;
const MAX_OBJECTS: usize = 5_000;
const MAX_BYTES: u64 = 64 << 20;

/// A file, with what shows a change of it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct File {
    path: PathBuf,
    size: u64,
    /// Inode, and time of its last change.
    version: (u64, i64, i64),
}

/// The manifests in a folder and its subfolders, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    dir: PathBuf,
    files: Vec<File>,
    subfolders: BTreeSet<PathBuf>,
    skipped: BTreeSet<String>,
    problems: Vec<String>,
}

/// What the files hold.
#[derive(Debug, Default)]
pub(crate) struct Content {
    /// In the order in which they are applied.
    pub(crate) documents: Vec<Document>,
    pub(crate) problems: Vec<String>,
    pub(crate) digest: String,
    /// The paths within the folder for which there is a `.skip` file.
    pub(crate) skipped: BTreeSet<String>,
    /// A file without any object, as a command leaves it that has failed.
    pub(crate) blank: Option<String>,
    /// The paths within the folder of subfolders without any manifest, such as the mount point of an absent disk.
    pub(crate) empty_subfolders: BTreeSet<PathBuf>,
}

/// Editors and package managers give their copies other extensions, or hide them.
fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known))
}

fn within(dir: &Path, path: &Path) -> String {
    path.strip_prefix(dir).unwrap_or(path).display().to_string()
}

impl Listing {
    /// Lists a folder, which need not exist.
    pub(crate) fn of(dir: &Path) -> Listing {
        let mut listing = Listing { dir: dir.to_owned(), ..Listing::default() };
        let (mut folders, mut entries) = (vec![dir.to_owned()], 0);
        let mut known = Vec::from_iter(fs::metadata(dir).map(|found| (found.dev(), found.ino())));
        while let Some(folder) = folders.pop() {
            let found = fs::read_dir(&folder)
                .and_then(|all| all.take(MAX_ENTRIES + 1).collect::<Result<Vec<_>, _>>());
            let found = found.unwrap_or_else(|error| {
                let is_absent = error.kind() == ErrorKind::NotFound && folder == dir;
                listing
                    .problems
                    .extend((!is_absent).then(|| format!("cannot read {}: {error}", folder.display())));
                Vec::new()
            });
            entries += found.len();
            for entry in found.iter().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
            {
                let path = entry.path();
                match fs::metadata(&path) {
                    // Links may lead in a circle.
                    Ok(found) if found.is_dir() && !known.contains(&(found.dev(), found.ino())) => {
                        known.push((found.dev(), found.ino()));
                        listing.subfolders.insert(within(dir, &path).into());
                        folders.push(path);
                    }
                    // As for k3s.
                    Ok(_) if path.extension().is_some_and(|extension| extension == "skip") => {
                        listing.skipped.insert(within(dir, &path.with_extension("")));
                    }
                    Ok(_) if path.with_added_extension("skip").exists() => {}
                    Ok(found) if found.is_file() && is_manifest(&path) => {
                        let version = (found.ino(), found.ctime(), found.ctime_nsec());
                        listing.files.push(File { path, size: found.len(), version });
                    }
                    Ok(_) => {}
                    // A link that leads nowhere may stand for a whole folder.
                    Err(error) => listing.problems.push(format!("cannot read {}: {error}", path.display())),
                }
            }
            if entries > MAX_ENTRIES || listing.files.iter().map(|file| file.size).sum::<u64>() > MAX_BYTES {
                let limits = format!("{MAX_ENTRIES} files, or {} MiB of manifests", MAX_BYTES >> 20);
                listing.problems = vec![format!("{} has more than {limits}: remove some", dir.display())];
                listing.files.clear();
                break;
            }
        }
        listing.files.sort_by(|one, other| one.path.cmp(&other.path));
        listing.problems.sort();
        listing
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.problems.is_empty()
    }

    /// Passes the bytes of each file to `take`. Returns a digest of all names and contents, which is empty without any file.
    pub(crate) fn digest(&self, mut take: impl FnMut(&Path, std::io::Result<Vec<u8>>)) -> String {
        let mut digest = Context::new(&SHA256);
        for File { path, .. } in &self.files {
            let bytes = skep_base::text::read_bytes(path);
            let name = path.strip_prefix(&self.dir).unwrap_or(path).as_os_str().as_encoded_bytes();
            for part in [name, bytes.as_deref().unwrap_or_default()] {
                digest.update(&(part.len() as u64).to_le_bytes());
                digest.update(part);
            }
            take(path, bytes);
        }
        let digest = digest.finish();
        digest
            .as_ref()
            .iter()
            .take(if self.files.is_empty() { 0 } else { 16 })
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    pub(crate) fn read(&self) -> Content {
        let (mut all, mut problems, mut blank) = (Vec::new(), self.problems.clone(), None);
        let digest = self.digest(|path, bytes| {
            let name = path.display().to_string();
            match bytes.map_err(|error| error.to_string()).and_then(|bytes| skep_client::text::decode(&bytes))
            {
                Ok(text) => {
                    let mut found = documents::read(&name, &text, MAX_OBJECTS.saturating_sub(all.len()));
                    found.iter_mut().flatten().for_each(|one| one.file = within(&self.dir, path));
                    if found.is_empty() {
                        blank = Some(name);
                    }
                    all.extend(found);
                }
                Err(error) => problems.push(format!("cannot read {name}: {error}")),
            }
        });
        if all.len() > MAX_OBJECTS {
            all =
                vec![Err(format!("{} has more than {MAX_OBJECTS} objects: remove some", self.dir.display()))];
        }
        let mut documents: Vec<Document> =
            all.into_iter().filter_map(|read| read.map_err(|error| problems.push(error)).ok()).collect();
        documents.sort_by_key(|document| !document.contains_others());
        let mut empty_subfolders = self.subfolders.clone();
        for file in self.files.iter().map(|file| within(&self.dir, &file.path)).chain(self.skipped.clone()) {
            for folder in Path::new(&file).ancestors().skip(1) {
                empty_subfolders.remove(folder);
            }
        }
        Content { documents, problems, digest, skipped: self.skipped.clone(), blank, empty_subfolders }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(kind: &str, name: &str) -> String {
        format!("apiVersion: v1\nkind: {kind}\nmetadata: {{name: {name}}}\n")
    }

    #[test]
    fn copies_of_editors_are_left_out_and_namespaces_come_first() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
        assert!(Listing::of(&dir.path().join("absent")).is_empty());
        for folder in ["sub", ".git"] {
            fs::create_dir(dir.path().join(folder)).unwrap();
        }
        for copy in [
            "a.yaml~",
            ".a.yaml.swp",
            "#a.yaml#",
            "._a.yaml",
            "a.yaml.bak",
            "a.yaml.dpkg-old",
            ".git/a.json",
            "README",
            "off.yaml",
            "off.yaml.skip",
        ] {
            write(copy, b"\xff[");
        }
        std::os::unix::fs::symlink("user@host.1", dir.path().join(".#a.yaml")).unwrap();
        std::os::unix::fs::symlink("..", dir.path().join("sub/circle")).unwrap();
        write("a.yaml", format!("\u{feff}{}", object("ConfigMap", "a")).as_bytes());
        let wide: Vec<u8> =
            format!("\u{feff}{}", object("Secret", "b")).encode_utf16().flat_map(u16::to_le_bytes).collect();
        write("b.YML", &wide);
        write("sub/z.yaml", object("Namespace", "z").as_bytes());
        let content = Listing::of(dir.path()).read();
        assert_eq!(content.documents.iter().map(|one| &one.name).collect::<Vec<_>>(), ["z", "a", "b"]);
        assert!(content.problems.is_empty(), "{:?}", content.problems);

        assert!(content.skipped.contains("off.yaml") && content.documents[0].file == "sub/z.yaml");
        assert_eq!(content.blank, None);
        assert!(content.empty_subfolders.is_empty());
        for blank in ["", "\n", "\u{feff}", " \r\n", "---\n# generated\n", "null", "{kind: List, items: []}"]
        {
            write("blank.yaml", blank.as_bytes());
            assert!(Listing::of(dir.path()).read().blank.is_some(), "{blank:?}");
        }

        write("latin.yaml", b"# gr\xfcn");
        std::os::unix::fs::symlink("unmounted", dir.path().join("linked")).unwrap();
        let changed = Listing::of(dir.path()).read();
        assert!(
            changed.problems.len() == 2 && changed.documents.len() == 3 && changed.digest != content.digest
        );
    }

    #[test]
    fn a_folder_past_the_limits_is_refused_as_a_whole() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = || {
            let content = Listing::of(dir.path()).read();
            assert!(content.documents.is_empty());
            content.problems.concat()
        };
        fs::write(dir.path().join("a.yaml"), (object("ConfigMap", "a") + "---\n").repeat(10 * MAX_OBJECTS))
            .unwrap();
        assert!(refusal().contains("more than 5000 objects"));
        fs::File::create(dir.path().join("b.yaml")).unwrap().set_len(10 * MAX_BYTES).unwrap();
        assert!(refusal().contains("64 MiB"));
    }
}

//! Reads the flags of a server with the contents of their files, and writes copies of another server's.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_base::file::{self, Durability};
use skep_base::text;
use skep_object::decode::{Format, decode};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

/// The fields by which configurations of admission and authorization, and the kubeconfigs of webhooks, name further files.
const REFERENCES: [&str; 6] =
    ["certificate-authority", "client-certificate", "client-key", "kubeConfigFile", "path", "tokenFile"];

/// Flags with their values.
pub(super) type Flags = BTreeMap<String, Vec<OsString>>;
/// Flags in a form that does not depend on the machine.
pub(super) type Group = BTreeMap<String, Vec<Item>>;

/// One value of a flag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Item {
    Text(String),
    File(File),
}

/// The content of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct File {
    text: String,
    /// The files that it names, by the JSON pointers of their names.
    parts: BTreeMap<String, File>,
}

impl File {
    /// Reads a file, and the files that it names down to this depth.
    fn read(path: &Path, depth: u8) -> std::io::Result<File> {
        let bytes = text::read_bytes(path)?;
        // Text around blocks of PEM may be in any encoding.
        let text = text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
        let mut names = Vec::new();
        if depth > 0
            && let Ok(document) = decode(text.as_bytes(), Format::Yaml)
        {
            references("", &document.value, &mut names);
        }
        // The server does not start without a file that it uses.
        let part = |(at, name): (String, String)| {
            Some((at, File::read(&path.parent()?.join(name), depth - 1).ok()?))
        };
        Ok(File { text, parts: names.into_iter().filter_map(part).collect() })
    }

    /// Writes a copy, whose parts are beside it.
    fn write(&self, path: &Path) -> Result<()> {
        let mut text = self.text.clone();
        if !self.parts.is_empty() {
            let mut document = decode(text.as_bytes(), Format::Yaml).ok().context("it is damaged")?.value;
            for (index, (at, part)) in self.parts.iter().enumerate() {
                let copy = path.with_added_extension(index.to_string());
                part.write(&copy)?;
                *document.pointer_mut(at).context("it is damaged")? = copy.to_string_lossy().into();
            }
            text = document.to_string();
        }
        // A server must be able to start with a full disk.
        if fs::read(path).ok().as_deref() != Some(text.as_bytes()) {
            create_parent(path)?;
            file::replace(path, text.as_bytes(), 0o600, Durability::OldOrNew)?;
        }
        Ok(())
    }
}

fn references(at: &str, value: &Value, found: &mut Vec<(String, String)>) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        references(&format!("{at}/{index}"), item, found);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        let at = format!("{at}/{}", name.replace('~', "~0").replace('/', "~1"));
        match field.as_str() {
            Some(file) if REFERENCES.contains(&name.as_str()) => found.push((at, file.to_owned())),
            _ => references(&at, field, found),
        }
    }
}

fn create_parent(path: &Path) -> std::io::Result<()> {
    path.parent().map_or(Ok(()), |dir| DirBuilder::new().recursive(true).mode(0o700).create(dir))
}

/// Reads the files of flags.
pub(super) fn read(flags: &Flags) -> Result<Group> {
    let item = |flag: &str, value: &OsString| {
        let depth = match flag {
            "authorization-config" => 2,
            _ if flag.ends_with("-config-file") => 1,
            _ if flag.ends_with("-file") || flag.ends_with("-config") => 0,
            _ => return Ok(Item::Text(value.to_string_lossy().into_owned())),
        };
        let file = File::read(Path::new(value), depth);
        file.map(Item::File).with_context(|| format!("--{flag}: cannot read {}", value.display()))
    };
    let items = |flag: &str, values: &[OsString]| {
        values.iter().map(|value| item(flag, value)).collect::<Result<Vec<_>>>()
    };
    flags.iter().map(|(flag, values)| Ok((flag.clone(), items(flag, values)?))).collect()
}

/// Writes copies of the files into a folder, and returns the flags that name them.
pub(super) fn write(group: &Group, dir: &Path) -> Result<Flags> {
    let value = |flag: &str, (index, item): (usize, &Item)| match item {
        Item::Text(text) => Ok(OsString::from(text)),
        Item::File(file) => {
            let path = dir.join(format!("{flag}.{index}"));
            let written = file
                .write(&path)
                .with_context(|| format!("cannot write the cluster's {flag} to {}", path.display()));
            written.map(|()| path.into_os_string())
        }
    };
    let values = |flag: &str, items: &[Item]| {
        items.iter().enumerate().map(|item| value(flag, item)).collect::<Result<Vec<_>>>()
    };
    group.iter().map(|(flag, items)| Ok((flag.clone(), values(flag, items)?))).collect()
}

/// Makes a link lead to a file, atomically.
pub(super) fn link(link: &Path, target: &Path) -> Result<()> {
    let (target, new) = (std::path::absolute(target)?, file::unfinished(link));
    if fs::read_link(link).is_ok_and(|former| former == target) {
        return Ok(());
    }
    let _ = fs::remove_file(&new);
    let linked =
        create_parent(link).and_then(|()| symlink(&target, &new)).and_then(|()| fs::rename(&new, link));
    linked.with_context(|| format!("cannot write {}", link.display()))
}

/// Removes the files of all other flags, which may have former keys.
pub(super) fn keep_only(dir: &Path, flags: &Flags) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if !entry.file_name().to_string_lossy().split('.').next().is_some_and(|flag| flags.contains_key(flag))
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_needs_no_file_of_the_first_machine() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let at = |name: &str| first.path().join(name);
        let authorizers = format!(
            "authorizers: [{{webhook: {{connectionInfo: {{kubeConfigFile: {}}}}}}}]",
            at("hook").display()
        );
        for (name, text) in [
            ("all", &*authorizers),
            ("hook", "users: [{user: {client-key: key, tokenFile: unused}}]"),
            ("key", "secret"),
        ] {
            fs::write(at(name), text).unwrap();
        }
        let group = read(&[("authorization-config".to_owned(), vec![at("all").into()])].into()).unwrap();
        first.close().unwrap();
        let named = |file: &Path, at: &str| {
            let document: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
            std::path::PathBuf::from(document.pointer(at).unwrap().as_str().unwrap())
        };
        let flags = write(&group, second.path()).unwrap();
        keep_only(second.path(), &flags);
        let hook = named(
            Path::new(&flags["authorization-config"][0]),
            "/authorizers/0/webhook/connectionInfo/kubeConfigFile",
        );
        assert_eq!(fs::read_to_string(named(&hook, "/users/0/user/client-key")).unwrap(), "secret");
        keep_only(second.path(), &Flags::new());
        assert_eq!(fs::read_dir(second.path()).unwrap().count(), 0);
    }
}

//! The files on which a step depends, and their digest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use ring::digest;

use crate::commit::{self, is_below};

/// Some files of the repository.
#[derive(Debug, Clone, Copy)]
pub(super) enum Input {
    /// All files except the records of results.
    Everything,
    /// See [`commit::PRODUCT`].
    Product,
    /// Files and folders.
    Paths(&'static [&'static str]),
    /// Files and folders in `xtask/src`.
    Xtask(&'static [&'static str]),
    /// A crate and the crates that it depends on, without their files of tests.
    Crate(&'static str),
    /// As `Crate`, and also the tests of that crate and the crates that they depend on.
    Tests(&'static str),
    /// Several inputs.
    Each(&'static [Input]),
}

#[derive(Clone)]
struct File {
    /// The mode and the ID of git's object.
    id: String,
    /// The name of the innermost crate that contains the file.
    owner: Option<String>,
    is_product: bool,
    is_source: bool,
}

/// The files of a commit, without the records of results.
#[derive(Clone)]
pub(super) struct Tree {
    files: BTreeMap<String, File>,
    /// The manifests, by the names of their crates.
    crates: BTreeMap<String, toml::Table>,
}

/// The files of some inputs.
#[derive(Default)]
struct Selection<'a> {
    has_product: bool,
    paths: Vec<String>,
    crates: BTreeSet<&'a str>,
    tested: BTreeSet<&'a str>,
}

impl Tree {
    /// The files of the last commit.
    pub(super) fn read(root: &Path) -> Result<Self> {
        Self::new(root, commit::objects(root)?)
    }

    /// `objects` has the ID of each path. The manifests are read from `root`.
    pub(super) fn new(root: &Path, objects: BTreeMap<String, String>) -> Result<Self> {
        let (mut crates, mut folders) = (BTreeMap::new(), BTreeMap::new());
        for folder in objects.keys().filter_map(|path| path.strip_suffix("/Cargo.toml")) {
            let path = || format!("{folder}/Cargo.toml");
            let text = fs::read_to_string(root.join(path())).with_context(path)?;
            let manifest: toml::Table = toml::from_str(&text).with_context(path)?;
            if let Some(name) = manifest.get("package").and_then(|package| package.get("name")?.as_str()) {
                folders.insert(folder.to_owned(), name.to_owned());
                crates.insert(name.to_owned(), manifest.clone());
            }
        }
        let files = objects.into_iter().filter(|(path, _)| commit::ALL.contains(path)).map(|(path, id)| {
            let owner = path.rmatch_indices('/').find_map(|(end, _)| folders.get(&path[..end])).cloned();
            let (is_product, is_source) = (commit::PRODUCT.contains(&path), commit::SOURCES.contains(&path));
            (path, File { id, owner, is_product, is_source })
        });
        Ok(Tree { files: files.collect(), crates })
    }

    /// Adds the crates of this repository that these sections of a crate's manifest name, with their dependencies.
    fn add_dependencies<'a>(&'a self, name: &str, sections: &[&str], to: &mut BTreeSet<&'a str>) {
        let Some(manifest) = self.crates.get(name) else { return };
        let targets = manifest.get("target").and_then(toml::Value::as_table).into_iter().flatten();
        for table in targets.filter_map(|(_, target)| target.as_table()).chain([manifest]) {
            for (key, value) in
                sections.iter().filter_map(|section| table.get(*section)?.as_table()).flatten()
            {
                self.add_crate(value.get("package").and_then(toml::Value::as_str).unwrap_or(key), to);
            }
        }
    }

    fn add_crate<'a>(&'a self, name: &'a str, to: &mut BTreeSet<&'a str>) {
        if self.crates.contains_key(name) && to.insert(name) {
            self.add_dependencies(name, &["dependencies", "build-dependencies"], to);
        }
    }

    fn select<'a>(&'a self, inputs: &[Input], to: &mut Selection<'a>) {
        for input in inputs {
            match *input {
                Input::Everything => to.paths.push(".".to_owned()),
                Input::Product => to.has_product = true,
                Input::Paths(paths) => to.paths.extend(paths.iter().map(|path| (*path).to_owned())),
                Input::Xtask(paths) => to.paths.extend(paths.iter().map(|path| format!("xtask/src/{path}"))),
                Input::Crate(name) => self.add_crate(name, &mut to.crates),
                Input::Tests(name) => {
                    to.tested.insert(name);
                    self.add_crate(name, &mut to.crates);
                    self.add_dependencies(name, &["dev-dependencies"], &mut to.crates);
                }
                Input::Each(inputs) => self.select(inputs, to),
            }
        }
    }

    /// The path and the ID of each file of these inputs, sorted.
    pub(super) fn files(&self, inputs: &[Input]) -> Vec<(&str, &str)> {
        let mut selection = Selection::default();
        self.select(inputs, &mut selection);
        let Selection { has_product, paths, crates, tested } = selection;
        let selected = self.files.iter().filter(|(path, file)| {
            let is_selected =
                |owner: &str| tested.contains(owner) || file.is_source && crates.contains(owner);
            has_product && file.is_product
                || file.owner.as_deref().is_some_and(is_selected)
                || paths.iter().any(|named| is_below(path, named))
        });
        selected.map(|(path, file)| (path.as_str(), file.id.as_str())).collect()
    }

    /// A digest of a script and of the files of these inputs.
    pub(super) fn digest(&self, script: &str, inputs: &[Input]) -> String {
        let mut digest = digest::Context::new(&digest::SHA256);
        digest.update(script.as_bytes());
        for (path, id) in self.files(inputs) {
            digest.update(format!("\0{path}\0{id}").as_bytes());
        }
        digest.finish().as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
    }

    /// The tree after an edit of one of its files.
    #[cfg(test)]
    pub(super) fn edited(&self, path: &str) -> Self {
        let mut tree = self.clone();
        tree.files.get_mut(path).expect(path).id.push('+');
        tree
    }
}

//! Where releases are published.

pub(crate) mod pages;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// The setting, relative to the repository.
pub(crate) const FILE: &str = "xtask/publish.toml";
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// How documents write the addresses, in the order of the fields.
const EXAMPLES: [&str; 3] =
    ["https://downloads.example.com/skep", "images.example.com/skep", "https://git.example.com/skep"];

/// The content of [`FILE`].
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Addresses {
    downloads: String,
    pub(crate) images: String,
    pub(crate) source: String,
}

impl Addresses {
    pub(crate) fn read(root: &Path) -> Result<Self> {
        Self::parse(&fs::read_to_string(root.join(FILE)).context(FILE)?).context(FILE)
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let addresses: Self = toml::from_str(text)?;
        for (address, example) in addresses.with_examples() {
            // They become a part of a shell script, of YAML and of links.
            let is_plain = address.chars().all(|c| c.is_ascii_alphanumeric() || "-._~:/".contains(c));
            let has_scheme = |text: &str| text.starts_with("https://") || text.starts_with("http://");
            ensure!(
                is_plain
                    && address.ends_with(|c: char| c.is_ascii_alphanumeric())
                    && has_scheme(address) == has_scheme(example),
                "{address:?} is not valid: write it like {example}"
            );
        }
        Ok(addresses)
    }

    fn with_examples(&self) -> impl Iterator<Item = (&str, &'static str)> {
        [&*self.downloads, &self.images, &self.source].into_iter().zip(EXAMPLES)
    }

    /// Whether an address is still the example.
    pub(crate) fn has_example(&self) -> bool {
        self.with_examples().any(|(address, example)| address == example)
    }

    /// A document with these addresses instead of the examples.
    pub(crate) fn fill_in(&self, text: &str) -> String {
        self.with_examples().fold(text.to_owned(), |text, (address, example)| text.replace(example, address))
    }

    /// The URL of the folder with the files of this version.
    pub(crate) fn folder(&self) -> String {
        format!("{}/v{VERSION}", self.downloads)
    }

    /// The URL of a file of the repository in this version.
    pub(crate) fn source_file(&self, path: &str) -> String {
        format!("{}/blob/v{VERSION}/{path}", self.source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_would_break_a_script_or_a_link_are_refused() {
        Addresses::read(&crate::layout::Layout::find().root).unwrap();
        let parse = |downloads: &str, images: &str| {
            Addresses::parse(&format!(
                "downloads = {downloads:?}\nimages = {images:?}\nsource = 'https://c.test'"
            ))
        };
        let addresses = parse("https://a.test/x", "b.test:5000/y").unwrap();
        assert!(!addresses.has_example());
        assert_eq!(addresses.fill_in(&EXAMPLES.join(" ")), "https://a.test/x b.test:5000/y https://c.test");
        for (downloads, images) in [
            ("https://a.test/", "b.test"),
            ("a.test", "b.test"),
            ("https://a.test/it's", "b.test"),
            ("https://a.test", "https://b.test"),
            ("https://a.test", ""),
        ] {
            assert!(parse(downloads, images).is_err(), "{downloads} {images}");
        }
    }
}

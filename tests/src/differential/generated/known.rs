//! What is not compared, and why: the rows of `known.txt`.

use super::fixture;
use anyhow::{Context, Result, bail};
use regex::Regex;
use std::borrow::Cow;

/// The rows that apply to one version of kube-apiserver.
pub struct Known {
    skipped: Regex,
    masked: Regex,
    differences: Regex,
}

impl Known {
    /// The rows for a version such as `v1.34.3`.
    ///
    /// # Errors
    /// When the version or a row is malformed.
    pub fn of(version: &str) -> Result<Self> {
        let minor = |text: &str| text.split('.').nth(1)?.parse::<u32>().ok();
        let own = minor(version).with_context(|| format!("{version:?} is no version of Kubernetes"))?;
        let mut patterns = [("skip", Vec::new()), ("mask", Vec::new()), ("differs", Vec::new())];
        for line in fixture("known.txt")?.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let [what, before, pattern, _reason] = line.split('\t').collect::<Vec<_>>()[..] else {
                bail!("known.txt: a row has four fields: {line}");
            };
            let (_, list) =
                patterns.iter_mut().find(|(name, _)| *name == what).with_context(|| line.to_owned())?;
            if before == "always" || own < minor(before).with_context(|| line.to_owned())? {
                list.push(format!("(?:{pattern})"));
            }
        }
        let [skipped, masked, differences] = patterns.map(|(_, list)| Regex::new(&list.join("|")));
        Ok(Known { skipped: skipped?, masked: masked?, differences: differences? })
    }

    /// Whether a field such as `PodSpec.hostUsers` is left as it is.
    pub(super) fn skips(&self, field: &str) -> bool {
        self.skipped.is_match(field)
    }

    /// A value such as `/spec/clusterIP="10.96.0.7"` without what each server chooses; empty if nothing of it is compared.
    pub(super) fn mask<'a>(&self, leaf: &'a str) -> Cow<'a, str> {
        self.masked.replace_all(leaf, "")
    }

    /// Whether a difference is no fault of Skep.
    pub(super) fn explains(&self, difference: &str) -> bool {
        self.differences.is_match(difference)
    }
}

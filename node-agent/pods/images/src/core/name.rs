//! Names of images. Source: distribution `reference`, Kubernetes `ParseImageName`.

use std::str::FromStr;

/// A valid name of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    /// The name as it was written, with the tag `latest` if it has neither tag nor digest.
    pub reference: String,
    /// Registry and path without tag and digest, such as `docker.io/library/busybox`.
    pub repository: String,
    /// `:TAG` or `@DIGEST`.
    suffix: String,
}

impl ImageName {
    /// The name under which the container runtime lists the image.
    pub fn listed(&self) -> String {
        format!("{}{}", self.repository, self.suffix)
    }
}

/// Maximum length of a repository.
const REPOSITORY_MAX: usize = 255;

impl FromStr for ImageName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |why: &str| format!("couldn't parse image name {text:?}: {why}");
        let (tagged, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        // A colon before a slash separates a port.
        let (name, tag) = match tagged.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (tagged, None),
        };
        if digest.is_some_and(|digest| !is_digest(digest)) || tag.is_some_and(|tag| !is_tag(tag)) {
            return Err(invalid("invalid reference format"));
        }
        let is_registry =
            |part: &str| part.contains(['.', ':']) || part == "localhost" || part.to_lowercase() != part;
        let (registry, path) = match name.split_once('/') {
            Some((registry, path)) if is_registry(registry) => (registry, path),
            _ => ("docker.io", name),
        };
        let registry = if registry == "index.docker.io" { "docker.io" } else { registry };
        let official = if registry == "docker.io" && !path.contains('/') { "library/" } else { "" };
        let repository = format!("{registry}/{official}{path}");
        if path.to_lowercase() != path {
            return Err(invalid(&format!(
                "invalid reference format: repository name ({official}{path}) must be lowercase"
            )));
        }
        let host = |c: char| c.is_ascii_alphanumeric() || "-.:[]".contains(c);
        let is_id = name.len() == 64 && name.bytes().all(|b| b.is_ascii_hexdigit());
        if !registry.chars().all(host) || !path.split('/').all(is_component) || is_id {
            return Err(invalid("invalid reference format"));
        }
        if repository.len() > REPOSITORY_MAX {
            return Err(invalid("repository name must not be more than 255 characters"));
        }
        let (reference, suffix) = match (tag, digest) {
            (None, None) => (format!("{text}:latest"), ":latest".to_owned()),
            (_, Some(digest)) => (text.to_owned(), format!("@{digest}")),
            (Some(tag), None) => (text.to_owned(), format!(":{tag}")),
        };
        Ok(Self { reference, repository, suffix })
    }
}

fn is_tag(text: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.starts_with(is_word) && text.len() <= 128 && text.chars().all(|c| is_word(c) || ".-".contains(c))
}

fn is_digest(text: &str) -> bool {
    text.split_once(':').is_some_and(|(algorithm, value)| {
        algorithm.starts_with(|c: char| c.is_ascii_alphabetic())
            && algorithm.chars().all(|c| c.is_ascii_alphanumeric() || "+._-".contains(c))
            && value.len() >= 32
            && value.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

/// Whether a part of a path has only lowercase letters and digits, joined by `.`, `_`, `__` or hyphens.
fn is_component(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let joins = |part: &str| matches!(part, "." | "_" | "__") || part.bytes().all(|b| b == b'-');
    text.starts_with(is_plain) && text.ends_with(is_plain) && text.split(is_plain).all(joins)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_the_default_registry_and_tag() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (text, reference, listed) in [
            ("busybox", "busybox:latest", "docker.io/library/busybox:latest"),
            ("busybox:1.36", "busybox:1.36", "docker.io/library/busybox:1.36"),
            ("index.docker.io/a/b", "index.docker.io/a/b:latest", "docker.io/a/b:latest"),
            ("localhost/a", "localhost/a:latest", "localhost/a:latest"),
            ("r.example:5000/a/b__c-d", "r.example:5000/a/b__c-d:latest", "r.example:5000/a/b__c-d:latest"),
        ] {
            let name: ImageName = text.parse().unwrap();
            assert_eq!((name.reference.as_str(), name.listed().as_str()), (reference, listed), "{text}");
        }
        let pinned: ImageName = format!("r.example/a:1@{digest}").parse().unwrap();
        assert_eq!(pinned.reference, format!("r.example/a:1@{digest}"));
        assert_eq!(pinned.listed(), format!("r.example/a@{digest}"));
        assert_eq!(pinned.repository, "r.example/a");
    }

    #[test]
    fn invalid_names_are_refused() {
        let id = "a".repeat(64);
        for text in ["", "Busybox", "a b", "a:", "a//b", "a/b.", "a@sha256:1", "-a", "r.example/", &id] {
            assert!(text.parse::<ImageName>().is_err(), "{text}");
        }
        assert!("a/B".parse::<ImageName>().unwrap_err().ends_with("name (a/B) must be lowercase"));
    }
}

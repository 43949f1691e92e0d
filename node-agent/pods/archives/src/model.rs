//! Formats of image archives. Sources: the OCI image specification (`image-layout.md`, `image-index.md`,
//! `manifest.md`), `docker save`, containerd's `core/images/archive/importer.go`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";

/// Descriptor of a blob.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Descriptor {
    pub(crate) media_type: String,
    pub(crate) digest: String,
    pub(crate) size: i64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) annotations: BTreeMap<String, String>,
}

/// An image index (with manifests) or image manifest (with configuration and layers).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Manifest {
    pub(crate) schema_version: u32,
    pub(crate) media_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) config: Option<Descriptor>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) layers: Vec<Descriptor>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) manifests: Vec<Descriptor>,
}

impl Manifest {
    /// As JSON.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Referenced blobs, with the labels for containerd's garbage collection.
    pub(crate) fn children(&self) -> Vec<(String, &Descriptor)> {
        let label = |what: String| format!("containerd.io/gc.ref.content.{what}");
        let config = self.config.iter().map(|c| (label("config".into()), c));
        let layers = self.layers.iter().enumerate().map(|(n, l)| (label(format!("l.{n}")), l));
        let manifests = self.manifests.iter().enumerate().map(|(n, m)| (label(format!("m.{n}")), m));
        config.chain(layers).chain(manifests).collect()
    }
}

/// An image in the `manifest.json` of `docker save`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct DockerImage {
    pub(crate) config: String,
    pub(crate) repo_tags: Option<Vec<String>>,
    pub(crate) layers: Vec<String>,
}

/// A file of the archive that is stored as a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blob {
    pub(crate) digest: String,
    pub(crate) size: u64,
    /// Whether it is compressed with gzip.
    pub(crate) zipped: bool,
}

/// Builds the manifest of an image saved by `docker save`; fails with the path of a missing file.
pub(crate) fn manifest(saved: &DockerImage, files: &BTreeMap<String, Blob>) -> Result<Manifest, String> {
    let blob = |path: &String| files.get(path).ok_or_else(|| path.clone());
    let descriptor = |blob: &Blob, media_type: String| Descriptor {
        media_type,
        digest: blob.digest.clone(),
        size: i64::try_from(blob.size).unwrap_or(i64::MAX),
        annotations: BTreeMap::new(),
    };
    let layer = |path: &String| {
        let blob = blob(path)?;
        let kind = if blob.zipped { format!("{DOCKER_LAYER}.gzip") } else { DOCKER_LAYER.to_owned() };
        Ok::<_, String>(descriptor(blob, kind))
    };
    Ok(Manifest {
        schema_version: 2,
        media_type: DOCKER_MANIFEST.into(),
        config: Some(descriptor(blob(&saved.config)?, DOCKER_CONFIG.into())),
        layers: saved.layers.iter().map(layer).collect::<Result<_, _>>()?,
        manifests: Vec::new(),
    })
}

/// Name of an image in an index: containerd's annotation has the full name; the OCI one may contain only a tag,
/// which is ignored.
pub(crate) fn name(annotations: &BTreeMap<String, String>) -> Option<String> {
    let containerd_name = annotations.get("io.containerd.image.name");
    let oci_name =
        || annotations.get("org.opencontainers.image.ref.name").filter(|name| name.contains([':', '/']));
    containerd_name.or_else(oci_name).map(|name| normalize_name(name))
}

/// Normalizes a name as the CRI does: `busybox` becomes `docker.io/library/busybox:latest`.
pub(crate) fn normalize_name(name: &str) -> String {
    let (first, rest) = name.split_once('/').unwrap_or(("", name));
    let registry = first.contains(['.', ':']) || first == "localhost";
    let mut out = match (registry, first) {
        (true, "index.docker.io") => format!("docker.io/{rest}"),
        (true, _) => name.to_owned(),
        (false, "") => format!("docker.io/library/{rest}"),
        (false, _) => format!("docker.io/{name}"),
    };
    if let Some(rest) = out.strip_prefix("docker.io/").filter(|rest| !rest.contains('/')) {
        out = format!("docker.io/library/{rest}");
    }
    let last = out.rsplit('/').next().unwrap_or_default();
    if !last.contains([':', '@']) {
        out.push_str(":latest");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_names_like_the_cri() {
        for (name, expected) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("busybox:1.36", "docker.io/library/busybox:1.36"),
            ("docker.io/busybox:1", "docker.io/library/busybox:1"),
            ("index.docker.io/library/busybox:1", "docker.io/library/busybox:1"),
            ("team/app", "docker.io/team/app:latest"),
            ("localhost/app:1", "localhost/app:1"),
            ("localhost:5000/app", "localhost:5000/app:latest"),
            ("ghcr.io/team/app@sha256:12", "ghcr.io/team/app@sha256:12"),
        ] {
            assert_eq!(normalize_name(name), expected);
        }
    }

    #[test]
    fn ignores_names_that_are_only_a_tag() {
        let name = |pairs: &[(&str, &str)]| {
            name(&pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect())
        };
        let oci_name = "org.opencontainers.image.ref.name";
        assert_eq!(name(&[(oci_name, "latest")]), None);
        assert_eq!(name(&[(oci_name, "app:1")]).as_deref(), Some("docker.io/library/app:1"));
        let both = [(oci_name, "1"), ("io.containerd.image.name", "quay.io/a/b:1")];
        assert_eq!(name(&both).as_deref(), Some("quay.io/a/b:1"));
    }

    #[test]
    fn builds_the_manifest_of_a_docker_image() {
        let blob = |digest: &str, zipped| Blob { digest: digest.into(), size: 3, zipped };
        let files = BTreeMap::from([
            ("c.json".to_owned(), blob("sha256:c", false)),
            ("a/layer.tar".to_owned(), blob("sha256:a", false)),
            ("b/layer.tar".to_owned(), blob("sha256:b", true)),
        ]);
        let saved: Vec<DockerImage> = serde_json::from_str(
            r#"[{"Config": "c.json", "RepoTags": null, "Layers": ["a/layer.tar", "b/layer.tar"]}]"#,
        )
        .unwrap();
        let built = manifest(&saved[0], &files).unwrap();
        let kinds: Vec<(String, &str, &str)> = built
            .children()
            .into_iter()
            .map(|(l, d)| (l, d.digest.as_str(), d.media_type.as_str()))
            .collect();
        assert_eq!(kinds[0].0, "containerd.io/gc.ref.content.config");
        assert_eq!((kinds[1].1, kinds[1].2), ("sha256:a", DOCKER_LAYER));
        assert_eq!(kinds[2].2, "application/vnd.docker.image.rootfs.diff.tar.gzip");
        assert_eq!(kinds[2].0, "containerd.io/gc.ref.content.l.1");
        let incomplete = DockerImage { layers: vec!["no/layer.tar".into()], ..saved[0].clone() };
        assert_eq!(manifest(&incomplete, &files), Err("no/layer.tar".to_owned()));
    }
}

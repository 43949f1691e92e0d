//! Image volumes. Source: KEP-4639, kubelet `getImageVolumes`, `makeMounts`.

use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, PodSpec, VolumeMount};
use std::collections::BTreeMap;
use std::path::{Component, Path};

/// Images by volume name, as the container runtime identifies them.
pub type Images = BTreeMap<String, cri::ImageSpec>;

/// Names and sources of a pod's image volumes.
pub fn of_pod(spec: &PodSpec) -> impl Iterator<Item = (&str, &ImageVolumeSource)> {
    spec.volumes.iter().flatten().filter_map(|v| Some((v.name.as_str(), v.image.as_ref()?)))
}

/// The image volumes that a container mounts, each as a container with that image, so that it is pulled like
/// any other.
pub fn image_pulls(spec: &PodSpec, c: &Container) -> Vec<(String, Container)> {
    let mounted = |name: &str| c.volume_mounts.iter().flatten().any(|m| m.name == name);
    of_pod(spec)
        .filter(|(name, _)| mounted(name))
        .map(|(name, image)| {
            let pull = Container {
                name: c.name.clone(),
                image: image.reference.clone(),
                image_pull_policy: image.pull_policy.clone(),
                ..Container::default()
            };
            (name.to_owned(), pull)
        })
        .collect()
}

/// Whether a container mounts only a part of an image volume.
pub fn has_sub_path(spec: &PodSpec, c: &Container) -> bool {
    let mut mounts =
        c.volume_mounts.iter().flatten().filter(|m| of_pod(spec).any(|(name, _)| name == m.name));
    mounts.any(|m| m.sub_path.iter().chain(&m.sub_path_expr).any(|path| !path.is_empty()))
}

/// The version that a container runtime needs for image volumes, if it is older. A runtime that does not know `subPath` would mount the
/// whole image.
pub fn needed_version(runtime: &str, version: &str, has_sub_path: bool) -> Option<(u32, u32)> {
    let [major, minor, _] = super::ignored::numbers(version);
    let needed = match (runtime, has_sub_path) {
        ("containerd", false) => (2, 1),
        ("containerd", true) => (2, 2),
        ("cri-o", true) => (1, 33),
        _ => return None,
    };
    ((major, minor) < needed).then_some(needed)
}

/// Mount of an image volume; `sub` is the requested `subPath`. The structure has no field for it, so it is in `host_path` until the
/// request is encoded.
pub fn mount(
    m: &VolumeMount,
    sub: Option<&str>,
    image: Option<&cri::ImageSpec>,
) -> Result<cri::Mount, String> {
    let sub = sub.unwrap_or_default();
    if !Path::new(sub).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(format!("subPath {sub:?} of volumeMount {:?} leads outside of the volume", m.name));
    }
    let image = image.ok_or_else(|| format!("image of volume {:?} is not present on this node", m.name))?;
    Ok(cri::Mount {
        container_path: super::volume_mount::container_path(m),
        host_path: sub.to_owned(),
        readonly: true,
        image: Some(image.clone()),
        ..cri::Mount::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn supported_since_containerd_2_1() {
        for (name, version, has) in [
            ("containerd", "1.6.20~ds1", false),
            ("containerd", "v1.7.24", false),
            ("containerd", "2.0.5", false),
            ("containerd", "2.1.9+ds1", true),
            ("containerd", "v2.1.0-rc.1", true),
            ("containerd", "3.0.0", true),
            ("containerd", "", false),
            ("cri-o", "1.35.0", true),
        ] {
            assert_eq!(needed_version(name, version, false).is_none(), has, "{name} {version}");
        }
        for (name, old, new) in [("containerd", "2.1.9", "v2.2.0"), ("cri-o", "1.32.4", "1.33.0")] {
            assert!(needed_version(name, old, true).is_some() && needed_version(name, new, true).is_none());
        }
    }

    #[test]
    fn only_mounted_images_are_pulled() {
        let spec: PodSpec = serde_json::from_value(json!({
            "volumes": [{"name": "a", "image": {"reference": "r/a:1", "pullPolicy": "Always"}},
                {"name": "b", "image": {"reference": "r/b:1"}}, {"name": "c", "emptyDir": {}}],
            "containers": [{"name": "x", "image": "i", "volumeMounts": [
                {"name": "a", "mountPath": "/a"}, {"name": "c", "mountPath": "/c", "subPath": "s"}]}],
        }))
        .unwrap();
        assert_eq!(of_pod(&spec).map(|v| v.0).collect::<Vec<_>>(), ["a", "b"]);
        let x = &spec.containers[0];
        let list = image_pulls(&spec, x);
        assert_eq!(list.len(), 1);
        let (name, pull) = &list[0];
        assert_eq!((name.as_str(), pull.name.as_str(), pull.image.as_deref()), ("a", "x", Some("r/a:1")));
        assert_eq!(pull.image_pull_policy.as_deref(), Some("Always"));
        let m = &x.volume_mounts.as_ref().unwrap()[0];
        let image = cri::ImageSpec { image: "sha256:1".into(), ..cri::ImageSpec::default() };
        let got = mount(m, None, Some(&image)).unwrap();
        assert_eq!((got.container_path.as_str(), got.host_path.as_str(), got.readonly), ("/a", "", true));
        assert_eq!(got.image, Some(image.clone()));
        assert!(mount(m, None, None).unwrap_err().contains("\"a\" is not present on this node"));
        assert_eq!(mount(m, Some("etc"), Some(&image)).unwrap().host_path, "etc");
        for outside in ["/etc", "a/../.."] {
            assert!(mount(m, Some(outside), Some(&image)).unwrap_err().contains("leads outside"));
        }
        let part = VolumeMount { sub_path_expr: Some("$(A)".into()), ..m.clone() };
        assert!(!has_sub_path(&spec, x));
        assert!(has_sub_path(&spec, &Container { volume_mounts: Some(vec![part]), ..x.clone() }));
    }
}

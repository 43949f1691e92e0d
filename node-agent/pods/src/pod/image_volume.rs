//! Image volumes. Source: KEP-4639, kubelet `getImageVolumes`, `makeMounts`.

use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, PodSpec, VolumeMount};
use std::collections::BTreeMap;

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

/// Whether a container runtime supports image volumes; containerd does since 2.1.
pub fn supported(runtime: &str, version: &str) -> bool {
    let mut parts =
        version.trim_start_matches('v').split(['.', '~', '-', '+']).map(|p| p.parse::<u32>().unwrap_or(0));
    let version = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    runtime != "containerd" || version >= (2, 1)
}

/// Mount of an image volume; `sub` is the requested `subPath`.
pub fn mount(
    m: &VolumeMount,
    sub: Option<&str>,
    image: Option<&cri::ImageSpec>,
) -> Result<cri::Mount, String> {
    if sub.is_some() {
        return Err(format!(
            "subPath of volumeMount {:?} is not supported for image volumes on this node",
            m.name
        ));
    }
    let image = image.ok_or_else(|| format!("image of volume {:?} is not present on this node", m.name))?;
    Ok(cri::Mount {
        container_path: m.mount_path.clone(),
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
            assert_eq!(supported(name, version), has, "{name} {version}");
        }
    }

    #[test]
    fn only_mounted_images_are_pulled() {
        let spec: PodSpec = serde_json::from_value(json!({
            "volumes": [{"name": "a", "image": {"reference": "r/a:1", "pullPolicy": "Always"}},
                {"name": "b", "image": {"reference": "r/b:1"}}, {"name": "c", "emptyDir": {}}],
            "containers": [{"name": "x", "image": "i", "volumeMounts": [
                {"name": "a", "mountPath": "/a"}, {"name": "c", "mountPath": "/c"}]}],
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
        assert!(mount(m, Some("etc"), Some(&image)).unwrap_err().starts_with("subPath of volumeMount \"a\""));
    }
}

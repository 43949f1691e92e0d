//! Mounts and block devices of containers.

use super::directory::has_labels;
use super::{VolumeError, Volumes, refreshed, sub_path};
use k8s_cri::v1 as cri;
use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice};
use skep_pods_lifecycle::pod::sandbox::id;
use skep_pods_lifecycle::pod::volume_mount::{self, recursive_read_only};
use skep_pods_lifecycle::pod::{env, image_volume};
use std::collections::BTreeMap;

impl Volumes {
    /// Mounts of a container. `vars` is for `subPathExpr`; `recursive` says whether the runtime can make mounts read-only with
    /// everything below them.
    pub fn mounts(
        &self,
        pod: &Pod,
        c: &Container,
        vars: &BTreeMap<String, String>,
        images: &image_volume::Images,
        recursive: bool,
    ) -> Result<Vec<cri::Mount>, VolumeError> {
        let uid = id(pod).uid;
        let empty = Vec::new();
        let volumes = pod.spec.as_ref().and_then(|s| s.volumes.as_ref()).unwrap_or(&empty);
        let mut out = Vec::new();
        let mut hosts = true;
        let mut budget = env::Budget::of("the subPathExpr of the volumeMounts");
        for (index, m) in c.volume_mounts.iter().flatten().enumerate() {
            let v = volumes
                .iter()
                .find(|v| v.name == m.name)
                .ok_or_else(|| VolumeError::Mount(format!("no volume with the name {:?}", m.name)))?;
            let sub = volume_mount::sub_path(m, vars, &mut budget)
                .map_err(|e| VolumeError::Mount(e.to_string()))?;
            hosts &= m.mount_path != "/etc/hosts";
            let recursive_read_only = recursive_read_only(m, recursive).map_err(VolumeError::Mount)?;
            if v.image.is_some() {
                let mount = image_volume::mount(m, sub.as_deref(), images.get(&v.name));
                out.push(cri::Mount { recursive_read_only, ..mount.map_err(VolumeError::Mount)? });
                continue;
            }
            let claimed = self.claims.get(uid, &v.name).filter(|claimed| claimed.is_ready);
            let by_claim = claimed.as_ref().is_some_and(|claimed| claimed.read_only);
            // Other volumes keep the SELinux labels that the administrator or the file server gave them.
            let selinux_relabel = match &claimed {
                Some(claimed) if claimed.read_only => false,
                Some(claimed) => claimed.is_local() || (claimed.csi.is_some() && has_labels(&claimed.path)),
                None => v.host_path.is_none() && v.nfs.is_none(),
            };
            let mut path = claimed
                .map(|claimed| claimed.path)
                .or_else(|| self.dir(uid, v))
                .ok_or_else(|| VolumeError::Mount(format!("volume {:?} is not set up", m.name)))?;
            if let Some(sub) = sub {
                let volume = (v.name.as_str(), path.as_path());
                let bound = sub_path::prepare(&self.node.pod_dir(uid), volume, &c.name, index, &sub);
                path = bound.map_err(|e| {
                    VolumeError::Mount(format!(
                        "failed to prepare subPath for volumeMount {:?} of container {:?}: {e}",
                        m.name, c.name
                    ))
                })?;
            }
            let propagation = match m.mount_propagation.as_deref() {
                Some("HostToContainer") => cri::MountPropagation::PropagationHostToContainer,
                Some("Bidirectional") => cri::MountPropagation::PropagationBidirectional,
                _ => cri::MountPropagation::PropagationPrivate,
            };
            let read_only = m.read_only == Some(true) || by_claim || refreshed(v);
            out.push(cri::Mount {
                container_path: volume_mount::container_path(m),
                host_path: path.to_string_lossy().into_owned(),
                readonly: read_only,
                propagation: i32::from(propagation),
                selinux_relabel,
                recursive_read_only,
                ..cri::Mount::default()
            });
        }
        if hosts {
            out.push(cri::Mount {
                container_path: "/etc/hosts".into(),
                host_path: self.node.pod_dir(uid).join("etc-hosts").to_string_lossy().into_owned(),
                selinux_relabel: true,
                ..cri::Mount::default()
            });
        }
        Ok(out)
    }

    /// Block devices of a container.
    pub fn devices(&self, pod: &Pod, c: &Container) -> Result<Vec<cri::Device>, VolumeError> {
        let uid = id(pod).uid;
        let device = |d: &VolumeDevice| {
            let claimed =
                self.claims.get(uid, &d.name).filter(|claimed| claimed.is_ready && claimed.is_block);
            let claimed = claimed
                .ok_or_else(|| VolumeError::Mount(format!("block device {:?} is not set up", d.name)))?;
            Ok(cri::Device {
                container_path: d.device_path.clone(),
                host_path: claimed.path.to_string_lossy().into_owned(),
                permissions: if claimed.read_only { "r" } else { "mrw" }.into(),
            })
        };
        c.volume_devices.iter().flatten().map(device).collect()
    }
}

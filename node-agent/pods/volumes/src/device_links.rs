//! Links to the block devices of a pod, beside its volumes. Backup programs and others look there, as with a kubelet.
//! Source: `MapDevice` in `pkg/volume/util/volumepathhandler`.

use crate::core::persistent::{PersistentVolume, Source};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::Path;

/// Directory of a pod with these links.
pub(super) const DIRECTORY: &str = "volumeDevices";

/// Links to the device of a volume. A link of an earlier attempt is replaced, since the device may have another path now.
pub(super) fn create(pod_dir: &Path, volume: &PersistentVolume, device: &Path) -> io::Result<()> {
    let point = volume.mount_point(&pod_dir.join(DIRECTORY));
    let link = match volume.source {
        // CSI volumes are mounted in a directory of their own, which has the name.
        Source::Csi(_) => point.parent().unwrap_or(&point),
        _ => point.as_path(),
    };
    if let Some(parent) = link.parent() {
        DirBuilder::new().recursive(true).mode(0o750).create(parent)?;
    }
    match fs::remove_file(link) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    symlink(device, link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_has_the_name_of_its_volume_and_leads_to_the_present_device() {
        let dir = tempfile::tempdir().unwrap();
        let local = Source::Local { path: "/dev/sdb".into(), fs_type: None };
        for (source, kind) in [(local, "local-volume"), (Source::Csi(Box::default()), "csi")] {
            let volume = PersistentVolume {
                name: "pv".into(),
                source,
                mount_options: Vec::new(),
                is_block: true,
                is_exclusive: false,
                has_variable_size: false,
                group: None,
            };
            let link = dir.path().join(format!("volumeDevices/kubernetes.io~{kind}/pv"));
            for device in ["/dev/sdb", "/dev/sdc"] {
                create(dir.path(), &volume, Path::new(device)).unwrap();
                assert_eq!(fs::read_link(&link).unwrap(), Path::new(device));
            }
        }
    }
}

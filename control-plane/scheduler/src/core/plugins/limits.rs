//! The CSI drivers of a node, and the number of volumes that they can attach (`NodeVolumeLimits`).

use super::filter::Rejection;
use crate::core::model::Pod;
use crate::core::state::NodeInfo;
use std::collections::{BTreeMap, BTreeSet};

/// A volume of a CSI driver.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CsiVolume {
    /// The driver.
    pub driver: String,
    /// The driver's name of the volume.
    pub handle: String,
}

/// The CSI volumes of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsiState {
    /// The drivers that have registered with the node.
    pub drivers: BTreeSet<String>,
    /// The maximum number of volumes of each driver; drivers without a limit are missing.
    pub limits: BTreeMap<String, usize>,
    /// The volumes that have a VolumeAttachment to the node.
    pub attached: BTreeSet<CsiVolume>,
}

/// Why a node cannot take the volumes of a pod; `None` if it can. As upstream, a volume that is still attached for a former pod counts
/// beside the same volume of the new one.
pub fn rejection(pod: &Pod, info: &NodeInfo) -> Option<Rejection> {
    if let Some(driver) = pod.needed_drivers.iter().find(|driver| !info.csi.drivers.contains(*driver)) {
        return Some(Rejection::unresolvable(format!("{driver} CSI driver is not installed on the node")));
    }
    if pod.volumes.is_empty() || info.csi.limits.is_empty() {
        return None;
    }
    let used: BTreeSet<&CsiVolume> = info.pods.values().flat_map(|other| &other.volumes).collect();
    let new: BTreeSet<&CsiVolume> = pod.volumes.iter().filter(|volume| !used.contains(volume)).collect();
    let unused = info.csi.attached.iter().filter(|volume| !used.contains(volume));
    let present: Vec<&CsiVolume> = unused.chain(used.iter().copied()).collect();
    let exceeds = info.csi.limits.iter().any(|(driver, limit)| {
        let added = new.iter().filter(|volume| volume.driver == *driver).count();
        added > 0 && added + present.iter().filter(|volume| volume.driver == *driver).count() > *limit
    });
    exceeds.then(|| Rejection::resolvable("node(s) exceed max volume count"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn volume(handle: &str) -> CsiVolume {
        CsiVolume { driver: "d.example.com".into(), handle: handle.into() }
    }

    fn pod(name: &str, volumes: &[&str]) -> Pod {
        let mut pod =
            Pod { volumes: volumes.iter().map(|handle| volume(handle)).collect(), ..Pod::default() };
        pod.meta.uid = name.into();
        pod
    }

    #[test]
    fn a_node_takes_only_as_many_volumes_as_its_driver_attaches() {
        let mut info = NodeInfo::default();
        let two = pod("new", &["a", "b"]);
        assert_eq!(rejection(&two, &info), None, "without a limit");
        let csi = CsiState { limits: [("d.example.com".into(), 2)].into(), ..CsiState::default() };
        info.csi = Arc::new(csi.clone());
        assert_eq!(rejection(&two, &info), None);
        info.add(Arc::new(pod("old", &["a"])));
        assert_eq!(rejection(&two, &info), None, "a shared volume counts once");
        assert!(rejection(&pod("new", &["b", "c"]), &info).is_some_and(|why| !why.unresolvable));
        info.csi = Arc::new(CsiState { attached: [volume("a"), volume("left")].into(), ..csi });
        assert!(rejection(&pod("new", &["b"]), &info).is_some(), "a volume that is still attached counts");
        assert_eq!(rejection(&pod("new", &["a"]), &info), None);
        assert_eq!(rejection(&pod("new", &[]), &info), None);
    }

    #[test]
    fn a_driver_can_demand_a_node_on_which_it_runs() {
        let mut info = NodeInfo::default();
        let pod = Pod { needed_drivers: vec!["d.example.com".into()], ..pod("new", &["a"]) };
        for (installed, fits) in [("other.example.com", false), ("d.example.com", true)] {
            info.csi = Arc::new(CsiState { drivers: [installed.into()].into(), ..CsiState::default() });
            assert_eq!(rejection(&pod, &info).is_none(), fits, "{installed}");
        }
    }
}

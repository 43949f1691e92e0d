//! PersistentVolumeClaims of pods: which claim a volume uses, whether its PersistentVolume can be used here, and what has to be
//! mounted. Source: kubelet `desired_state_of_world_populator.go`, `CheckNodeAffinity`.

use super::csi::{CsiRecord, CsiSource, layout};
use super::views::Claim;
use k8s_openapi::api::core::v1::{NFSVolumeSource, Pod, PodSpec, Volume};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_object::local_volumes;
use skep_object::volume::matching::{NodeRef, is_accessible, node_affinity};
use skep_object::well_known::{PROVISIONED_BY, PVC_PROTECTION};
use skep_pods_lifecycle::pod::admit::NodeView;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use skep_views::volume_details::Spec;
use skep_views::{FromTree, VolumeDetails, VolumePhase};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The claim that a volume of a pod refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimReference {
    /// Name of the claim.
    pub name: String,
    /// Whether the pod may only read it.
    pub read_only: bool,
    /// Whether the claim was created for this volume, and belongs to the pod.
    pub is_ephemeral: bool,
}

impl ClaimReference {
    /// The claim of a volume; `None` for other types of volumes.
    pub fn of(pod: &Pod, v: &Volume) -> Option<Self> {
        if let Some(claim) = &v.persistent_volume_claim {
            let read_only = claim.read_only == Some(true);
            return Some(Self { name: claim.claim_name.clone(), read_only, is_ephemeral: false });
        }
        v.ephemeral.as_ref()?;
        let name = format!("{}-{}", id(pod).name, v.name);
        Some(Self { name, read_only: false, is_ephemeral: true })
    }

    /// Returns the name of the claim's PersistentVolume, or why the pod cannot use the claim.
    pub fn check<'a>(&self, pod: &Pod, claim: &'a Claim) -> Result<&'a str, String> {
        let is_protected = claim.metadata.finalizers.iter().any(|one| one == PVC_PROTECTION);
        if claim.metadata.deletion_timestamp.is_some() && !is_protected {
            return Err("PVC is being deleted".into());
        }
        if claim.status.phase != VolumePhase::Bound {
            return Err("PVC is not bound".into());
        }
        let PodId { namespace, name, uid } = id(pod);
        let is_owner =
            claim.metadata.owner_references.iter().any(|owner| owner.controller && owner.uid == uid);
        if self.is_ephemeral && !is_owner {
            return Err(format!("PVC was not created for pod {namespace}/{name} (pod is not owner)"));
        }
        match claim.spec.volume_name.as_str() {
            "" => Err("PVC has empty pvc.Spec.VolumeName".into()),
            volume => Ok(volume),
        }
    }
}

/// What a PersistentVolume is made of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A directory or a block device of the node.
    Local {
        /// Its path.
        path: PathBuf,
        /// The file system of a block device.
        fs_type: Option<String>,
    },
    /// A path of the node, which is not mounted.
    HostPath {
        /// The path.
        path: PathBuf,
        /// What has to be there, as in a pod's `hostPath`.
        kind: String,
    },
    /// A directory of an NFS server.
    Nfs(Export),
    /// A volume that a CSI driver mounts.
    Csi(Box<CsiSource>),
}

/// A directory of an NFS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// `SERVER:PATH`.
    pub device: String,
    /// Whether it is mounted read-only.
    pub read_only: bool,
}

impl From<&NFSVolumeSource> for Export {
    fn from(source: &NFSVolumeSource) -> Self {
        Self::new(&source.server, &source.path, source.read_only == Some(true))
    }
}

impl Export {
    fn new(server: &str, path: &str, read_only: bool) -> Self {
        // The address of an IPv6 server needs brackets, since a colon separates it from the path.
        let server = if server.contains(':') && !server.starts_with('[') {
            format!("[{server}]")
        } else {
            server.to_owned()
        };
        Self { device: format!("{server}:{path}"), read_only }
    }
}

/// The parts of a PersistentVolume that matter for mounting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PersistentVolume {
    /// Its name.
    pub name: String,
    /// What it is made of.
    pub source: Source,
    /// Options for `mount`.
    pub mount_options: Vec<String>,
    /// Whether containers get it as a block device (`volumeMode: Block`).
    pub is_block: bool,
    /// Whether only one pod may use it at a time (`ReadWriteOncePod`).
    pub is_exclusive: bool,
    /// Whether the agent enlarges it itself: a volume of type `local` that an administrator made.
    pub has_variable_size: bool,
    /// A group that the containers of its pods are members of.
    pub group: Option<u32>,
}

/// Fields of a PersistentVolume's spec that are not a source.
const COMMON: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

/// The error for a type of volume, which is the name of its field.
pub fn unsupported(kind: &str) -> String {
    format!("volume type {kind} is not supported on this node")
}

/// The type of a pod's volume: the name of its field.
pub fn type_of(v: &Volume) -> String {
    let fields = serde_json::to_value(v).unwrap_or_default();
    let mut names = fields.as_object().into_iter().flat_map(|fields| fields.keys());
    names.find(|name| *name != "name").cloned().unwrap_or_default()
}

/// Annotation of a volume with the group that may use its files.
const GROUP: &str = "pv.beta.kubernetes.io/gid";

/// Directory of a pod's local volumes.
const LOCAL: &str = "kubernetes.io~local-volume";

impl PersistentVolume {
    /// Reads a PersistentVolume. Fails if it is not bound to the claim, cannot be used on the node, or has an unsupported type.
    pub fn read(tree: &Value, claim: &Claim, node: &NodeView) -> Result<Self, String> {
        let VolumeDetails { metadata, spec, .. } = VolumeDetails::from_tree(tree);
        let name = metadata.name.as_str();
        let Some(reference) = &spec.claim else {
            return Err(format!("PV {name} has no claimRef: it is not yet bound to the claim"));
        };
        let (bound, own) = (&reference.uid, &claim.metadata.uid);
        if bound != own {
            return Err(format!(
                "PV {name} is bound to another claim: its claimRef has uid {bound}, not {own}"
            ));
        }
        let node_ref = NodeRef { name: &node.name, labels: &node.labels };
        if !is_accessible(node_affinity(tree).as_deref(), node_ref) {
            return Err(format!("node affinity of PV {name} does not match node {}", node.name));
        }
        let read = Self {
            name: name.to_owned(),
            source: source(&spec).ok_or_else(|| unknown_source(tree))?,
            mount_options: spec.mount_options.to_vec(),
            is_block: spec.volume_mode == "Block",
            // With several access modes, it is unknown which one the pod wants.
            is_exclusive: *spec.access_modes == ["ReadWriteOncePod"],
            has_variable_size: spec.local.is_some()
                && metadata.annotations.get(PROVISIONED_BY) != Some(local_volumes::PROVISIONER),
            group: metadata.annotations.get(GROUP).and_then(|id| id.parse().ok()),
        };
        if read.is_block && !matches!(read.source, Source::Local { .. } | Source::Csi(_)) {
            return Err(format!(
                "PV {name} has volumeMode Block, which only local and CSI volumes support on this node"
            ));
        }
        Ok(read)
    }

    /// Directory below the pod's volumes where it is mounted, as in the kubelet.
    pub fn mount_point(&self, volumes: &Path) -> PathBuf {
        let kind = match self.source {
            Source::Local { .. } => LOCAL,
            Source::HostPath { .. } => "kubernetes.io~host-path",
            Source::Nfs(_) => "kubernetes.io~nfs",
            Source::Csi(_) => return layout::mount_path(volumes, &self.name),
        };
        volumes.join(kind).join(&self.name)
    }
}

fn source(spec: &Spec) -> Option<Source> {
    if let Some(local) = &spec.local {
        let fs_type = local.fs_type.clone().filter(|name| !name.is_empty());
        Some(Source::Local { path: PathBuf::from(&local.path), fs_type })
    } else if let Some(host) = &spec.host_path {
        Some(Source::HostPath { path: PathBuf::from(&host.path), kind: host.kind.clone() })
    } else if let Some(nfs) = &spec.nfs {
        Some(Source::Nfs(Export::new(&nfs.server, &nfs.path, nfs.read_only)))
    } else {
        CsiSource::of_volume(spec).map(|source| Source::Csi(Box::new(source)))
    }
}

/// The error for a PersistentVolume that has none of the supported sources.
fn unknown_source(volume: &Value) -> String {
    let mut fields = volume["spec"].as_object().into_iter().flatten();
    let source = fields.find(|(name, value)| !COMMON.contains(&name.as_str()) && !value.is_null());
    source.map_or_else(|| "PV has no source".into(), |(kind, _)| unsupported(kind))
}

/// Checks that containers use a volume as its mode says: in `volumeMounts`, or in `volumeDevices`.
pub fn check_mode(spec: &PodSpec, volume: &str, is_block: bool) -> Result<(), String> {
    let containers = || spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mounted = || containers().any(|c| c.volume_mounts.iter().flatten().any(|m| m.name == volume));
    let device = || containers().any(|c| c.volume_devices.iter().flatten().any(|d| d.name == volume));
    if is_block && mounted() {
        Err(format!("volume {volume} has volumeMode Block, but is specified in volumeMounts"))
    } else if !is_block && device() {
        Err(format!("volume {volume} has volumeMode Filesystem, but is specified in volumeDevices"))
    } else {
        Ok(())
    }
}

/// A claim, or an inline CSI volume, that was set up for a pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimedVolume {
    /// Name of the claim; empty for an inline volume.
    pub claim: String,
    /// Name of its PersistentVolume; empty for an inline volume.
    pub volume: String,
    /// The directory or device for containers.
    pub path: PathBuf,
    /// Whether it is mounted at `path`, and not used in place.
    pub is_mounted: bool,
    /// Whether `path` is a block device for containers.
    pub is_block: bool,
    /// Whether containers may only read it.
    pub read_only: bool,
    /// Whether it was set up completely.
    pub is_ready: bool,
    /// Whether the agent enlarges it itself when its claim requests more.
    #[serde(default)]
    pub has_variable_size: bool,
    /// A group that the pod's containers are members of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u32>,
    /// What its CSI driver has to undo; `None` for other types.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csi: Option<CsiRecord>,
}

impl ClaimedVolume {
    /// Whether the agent may enlarge the file system. One that is only read cannot grow.
    pub fn can_grow(&self) -> bool {
        !self.claim.is_empty() && !self.read_only
    }

    /// Whether it is a directory or a disk of the node, mounted for the pod.
    pub fn is_local(&self) -> bool {
        self.is_mounted && self.path.parent().is_some_and(|parent| parent.ends_with(LOCAL))
    }
}

/// Version of the format of [`ClaimRecord`].
pub const FORMAT: u32 = 1;

/// The claims that were set up for a pod, as on disk: containers can start again while the API server is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRecord {
    /// Version of the format.
    pub format: u32,
    /// By name of the pod's volume.
    pub volumes: BTreeMap<String, ClaimedVolume>,
}

impl Default for ClaimRecord {
    fn default() -> Self {
        Self { format: FORMAT, volumes: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        let pod = json!({"metadata": {"namespace": "d", "name": "web-0", "uid": "u"}, "spec": {
            "containers": [{"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/d"}],
                "volumeDevices": [{"name": "raw", "devicePath": "/dev/x"}]}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data-web-0", "readOnly": true}},
                {"name": "scratch", "ephemeral": {}}, {"name": "other", "iscsi": {"iqn": "i", "lun": 0, "targetPortal": "t"}}]}});
        serde_json::from_value(pod).unwrap()
    }

    fn volumes(pod: &Pod) -> &[Volume] {
        pod.spec.as_ref().unwrap().volumes.as_deref().unwrap()
    }

    fn claim(changes: Value) -> Claim {
        let mut claim = json!({"metadata": {"name": "c", "uid": "1"}, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        for (pointer, value) in changes.as_object().unwrap() {
            let (parent, field) = pointer.rsplit_once('/').unwrap();
            claim.pointer_mut(parent).unwrap()[field] = value.clone();
        }
        Claim::from_tree(&claim)
    }

    fn volume(spec: Value) -> Value {
        let mut volume = json!({"metadata": {"name": "pv"}, "spec": {"claimRef": {"uid": "1"}, "capacity": {"storage": "1Gi"}}});
        volume["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        volume
    }

    fn read(spec: Value) -> Result<PersistentVolume, String> {
        let labels = [("kubernetes.io/hostname".into(), "n".into())].into();
        let node = NodeView { name: "n".into(), labels, ..NodeView::default() };
        PersistentVolume::read(&volume(spec), &claim(json!({})), &node)
    }

    #[test]
    fn claims_that_pods_cannot_use_are_refused() {
        let pod = pod();
        let [data, scratch, other] = volumes(&pod) else { panic!("three volumes") };
        assert_eq!(ClaimReference::of(&pod, other), None);
        assert_eq!(type_of(other), "iscsi");
        let data = ClaimReference::of(&pod, data).unwrap();
        assert_eq!((data.name.as_str(), data.read_only), ("data-web-0", true));
        let at = "2026-01-01T00:00:00Z";
        for (changes, expected) in [
            (json!({}), Ok("pv")),
            (json!({"/status/phase": "Pending"}), Err("PVC is not bound")),
            (json!({"/spec/volumeName": ""}), Err("PVC has empty pvc.Spec.VolumeName")),
            (json!({"/metadata/deletionTimestamp": at}), Err("PVC is being deleted")),
            (json!({"/metadata/deletionTimestamp": at, "/metadata/finalizers": [PVC_PROTECTION]}), Ok("pv")),
        ] {
            let claim = claim(changes);
            let found = data.check(&pod, &claim);
            assert_eq!(found.as_deref().map_err(String::as_str), expected, "{claim:?}");
        }
        let scratch = ClaimReference::of(&pod, scratch).unwrap();
        assert_eq!(scratch.name, "web-0-scratch");
        let owned_by =
            |uid: &str| claim(json!({"/metadata/ownerReferences": [{"uid": uid, "controller": true}]}));
        assert_eq!(scratch.check(&pod, &owned_by("u")), Ok("pv"));
        assert!(scratch.check(&pod, &owned_by("x")).unwrap_err().contains("pod is not owner"));
    }

    #[test]
    fn volumes_of_other_claims_and_nodes_are_refused() {
        let local = json!({"path": "/d"});
        let affinity = |host: &str| {
            json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [
            {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}]}]}})
        };
        assert!(read(json!({"local": local, "nodeAffinity": affinity("n")})).is_ok());
        for (spec, expected) in [
            (json!({"local": local, "nodeAffinity": affinity("m")}), "does not match node n"),
            (json!({"local": local, "claimRef": {"uid": "2"}}), "its claimRef has uid 2, not 1"),
            (json!({"local": local, "claimRef": null}), "not yet bound"),
            (json!({"iscsi": {"iqn": "x"}}), "volume type iscsi is not supported on this node"),
            (json!({"hostPath": {"path": "/d"}, "volumeMode": "Block"}), "volumeMode Block"),
        ] {
            let error = read(spec.clone()).unwrap_err();
            assert!(error.contains(expected), "{spec}: {error}");
        }
    }

    #[test]
    fn sources_are_read_with_their_options() {
        let spec = json!({"nfs": {"server": "fd00::1", "path": "/x", "readOnly": true}, "mountOptions": ["nfsvers=4.1", "hard"]});
        let nfs = read(spec).unwrap();
        assert_eq!(nfs.source, Source::Nfs(Export { device: "[fd00::1]:/x".into(), read_only: true }));
        assert_eq!(nfs.mount_options, ["nfsvers=4.1", "hard"]);
        assert_eq!(nfs.mount_point(Path::new("/v")), Path::new("/v/kubernetes.io~nfs/pv"));
        let disk =
            read(json!({"local": {"path": "/dev/sdb", "fsType": "xfs"}, "volumeMode": "Block"})).unwrap();
        assert_eq!(disk.source, Source::Local { path: "/dev/sdb".into(), fs_type: Some("xfs".into()) });
        assert!(disk.is_block && !disk.is_exclusive);
        let modes = |modes: Value| read(json!({"local": {"path": "/d"}, "accessModes": modes})).unwrap();
        assert!(disk.has_variable_size && !nfs.has_variable_size);
        let in_place = read(json!({"hostPath": {"path": "/d", "type": "DirectoryOrCreate"}})).unwrap();
        let kind = "DirectoryOrCreate".to_owned();
        assert_eq!(in_place.source, Source::HostPath { path: "/d".into(), kind });
        assert!(modes(json!(["ReadWriteOncePod"])).is_exclusive);
        assert!(!modes(json!(["ReadWriteOnce"])).is_exclusive);
    }

    #[test]
    fn volumes_without_a_claim_and_those_that_are_only_read_do_not_grow() {
        let claimed = |claim: &str, read_only| {
            ClaimedVolume { claim: claim.into(), read_only, ..ClaimedVolume::default() }.can_grow()
        };
        assert_eq!([claimed("c", false), claimed("c", true), claimed("", false)], [true, false, false]);
    }

    #[test]
    fn block_volumes_must_be_used_as_devices() {
        let pod = pod();
        let spec = pod.spec.as_ref().unwrap();
        assert!(check_mode(spec, "data", false).is_ok() && check_mode(spec, "raw", true).is_ok());
        assert!(check_mode(spec, "data", true).unwrap_err().ends_with("specified in volumeMounts"));
        assert!(check_mode(spec, "raw", false).unwrap_err().ends_with("specified in volumeDevices"));
    }
}

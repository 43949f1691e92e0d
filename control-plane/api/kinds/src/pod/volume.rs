//! Validation of volumes and their mounts.

use super::env;
use crate::certificates::{self, MIN_LIFETIME, bundle_name, max_lifetime, user_annotations};
use crate::volume::{check_claim_spec, check_iscsi_name, source_details};
use skep_object::FieldError;
use skep_object::budget::{MAX_PATH, cut};
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::resources::quantity;
use skep_object::validation::{At, Errors, annotations, labels, selector, text};
use std::collections::{BTreeMap, BTreeSet};

/// The volume sources in upstream's order, with the required fields of each.
const SOURCES: &[(&str, &[&str])] = &[
    ("emptyDir", &[]),
    ("hostPath", &["path"]),
    ("gitRepo", &["repository"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("secret", &["secretName"]),
    ("nfs", &["server", "path"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("persistentVolumeClaim", &["claimName"]),
    ("rbd", &["monitors", "image"]),
    ("cinder", &["volumeID"]),
    ("cephfs", &["monitors"]),
    ("quobyte", &["volume"]),
    ("downwardAPI", &[]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("configMap", &["name"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("storageos", &["volumeName"]),
    ("projected", &[]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("csi", &["driver"]),
    ("ephemeral", &["volumeClaimTemplate"]),
    ("image", &[]),
];
const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

/// The valid volumes of a pod by name, with the type of each source.
pub(super) struct Volumes<'a>(BTreeMap<&'a str, &'static str>);

impl<'a> Volumes<'a> {
    /// Validates the volumes of a pod spec. `pod_name` is empty in a template.
    pub(super) fn validate(errors: &mut Errors, list: &At<'a, '_>, pod_name: &str) -> Self {
        let values: Vec<At<'a, '_>> = list.items().collect();
        let generated_claims: BTreeSet<String> = values
            .iter()
            .filter(|v| !pod_name.is_empty() && v.get("ephemeral").present())
            .map(|v| format!("{}-{}", cut(pod_name, MAX_PATH), v.get("name").text()))
            .collect();
        let mut volumes = BTreeMap::new();
        for volume in &values {
            let before = errors.len();
            let kind = source(errors, volume);
            let name = volume.get("name");
            errors.required_text(&name, |name| dns1123_label(name, false));
            if kind == Some("ephemeral") && !pod_name.is_empty() && !name.is_empty() {
                let claim = format!("{pod_name}-{}", name.text());
                let wrong = dns1123_subdomain(&claim, false).into_iter();
                errors.text(&name, wrong.map(|why| format!("PVC name {claim:?}: {why}")).collect());
            }
            if volumes.contains_key(name.text()) {
                errors.duplicate(&name);
            }
            if let Some(kind) = kind.filter(|_| errors.len() == before) {
                volumes.insert(name_of(volume), kind);
            }
            let claim = volume.get("persistentVolumeClaim");
            let claim = claim.get("claimName");
            if generated_claims.contains(claim.text()) {
                errors.invalid(&claim, "must not reference a PVC that gets created for an ephemeral volume");
            }
        }
        Volumes(volumes)
    }

    /// The type of a volume's source, such as `emptyDir`.
    pub(super) fn source_kind(&self, name: &str) -> Option<&'static str> {
        self.0.get(name).copied()
    }

    /// Validates `volumeMounts` of a container.
    pub(super) fn mounts(&self, errors: &mut Errors, container: &At<'_, '_>) {
        let devices = container.get("volumeDevices");
        let privileged = container.get("securityContext").get("privileged").is_true();
        let list = container.get("volumeMounts");
        let mut paths = BTreeSet::new();
        let (device_names, device_paths) = (devices.by("name"), devices.by("devicePath"));
        for mount in list.items() {
            let (name, path) = (mount.get("name"), mount.get("mountPath"));
            if name.text().is_empty() {
                errors.required(&name, "");
            }
            if self.source_kind(name.text()).is_none() {
                errors.not_found(&name);
            }
            if path.text().is_empty() {
                errors.required(&path, "");
            }
            if !paths.insert(path.text()) {
                errors.invalid(&path, "must be unique");
            }
            if device_names.contains_key(name.text()) {
                errors.invalid(&name, "must not already exist in volumeDevices");
            }
            if device_paths.contains_key(path.text()) {
                errors.invalid(&path, "must not already exist as a path in volumeDevices");
            }
            let (sub, expression) = (mount.get("subPath"), mount.get("subPathExpr"));
            // Upstream reports these below the list, without the index.
            for (at, field) in [(&sub, "subPath"), (&expression, "subPathExpr")] {
                if !at.text().is_empty() {
                    errors.text(&list.get(field).with_value(at.value()), text::descending_path(at.text()));
                }
            }
            if !sub.text().is_empty() && !expression.text().is_empty() {
                errors.invalid(&expression, "subPathExpr and subPath are mutually exclusive");
            }
            propagation(errors, &list, &mount, privileged);
        }
    }

    /// Validates `volumeDevices` of a container.
    pub(super) fn devices(&self, errors: &mut Errors, container: &At<'_, '_>) {
        let mounts = container.get("volumeMounts");
        let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
        let devices = container.get("volumeDevices");
        if devices.is_empty() {
            return;
        }
        let (mount_names, mount_paths) = (mounts.by("name"), mounts.by("mountPath"));
        for device in devices.items() {
            let (name, path) = (device.get("name"), device.get("devicePath"));
            if name.text().is_empty() {
                errors.required(&name, "");
            }
            if !names.insert(name.text()) {
                errors.invalid(&name, "must be unique");
            }
            match self.source_kind(name.text()) {
                None => errors.not_found(&name),
                Some("persistentVolumeClaim" | "ephemeral") => {}
                Some(_) => errors.invalid(
                    &name,
                    "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
                ),
            }
            if path.text().is_empty() {
                errors.required(&path, "");
            }
            if !text::no_backsteps(path.text()).is_empty() {
                errors.invalid(&path, "can not contain backsteps ('..')");
            } else if !paths.insert(path.text()) {
                errors.invalid(&path, "must be unique");
            }
            if mount_names.contains_key(name.text()) {
                errors.invalid(&name, "must not already exist in volumeMounts");
            }
            if mount_paths.contains_key(path.text()) {
                errors.invalid(&path, "must not already exist as a path in volumeMounts");
            }
        }
    }
}

/// The volume's name, borrowed from the object and not from `volume`.
fn name_of<'a>(volume: &At<'a, '_>) -> &'a str {
    volume.value().and_then(|v| v.get("name")).and_then(|v| v.as_str()).unwrap_or_default()
}

fn propagation(errors: &mut Errors, list: &At<'_, '_>, mount: &At<'_, '_>, privileged: bool) {
    let given = mount.get("mountPropagation");
    if given.present() {
        let at = list.get("mountPropagation");
        let at = at.with_value(given.value());
        errors.optional_one_of(&at, &["Bidirectional", "HostToContainer", "None"]);
        if given.text() == "Bidirectional" && !privileged {
            errors
                .forbidden(&at, "Bidirectional mount propagation is available only to privileged containers");
        }
    }
    let recursive = mount.get("recursiveReadOnly");
    let at = list.get("recursiveReadOnly");
    let at = at.with_value(recursive.value());
    errors.optional_one_of(&at, &["Disabled", "Enabled", "IfPossible"]);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").is_true() {
            errors.forbidden(&at, "may only be specified when readOnly is true");
        }
        if !matches!(given.text(), "" | "None") {
            errors.forbidden(&at, "may only be specified when mountPropagation is None or not specified");
        }
    }
}

/// Validates that a volume has one source, and returns its type.
fn source(errors: &mut Errors, volume: &At<'_, '_>) -> Option<&'static str> {
    let mut found = None;
    for &(kind, needed) in SOURCES {
        let at = volume.get(kind);
        if !at.present() {
            continue;
        }
        if found.is_some() {
            // Upstream writes this field with a capital letter here.
            let shown = if kind == "cephfs" { volume.get("cephFS") } else { at };
            errors.forbidden(&shown, "may not specify more than 1 volume type");
            continue;
        }
        found = Some(kind);
        for field in needed {
            let at = at.get(field);
            if at.is_empty() && !(at.present() && *field == "volumeClaimTemplate") {
                errors.required(&at, "");
            }
        }
        details(errors, &at, kind);
    }
    let name = volume.get("name");
    check_iscsi_name(errors, &volume.get("iscsi"), name.text(), &name);
    if found.is_none() {
        errors.required(volume, "must specify a volume type");
    }
    found
}

fn details(errors: &mut Errors, at: &At<'_, '_>, kind: &str) {
    match kind {
        "emptyDir" => {
            let limit = at.get("sizeLimit");
            if quantity(limit.value()).is_some_and(|limit| limit.sign() < 0) {
                errors.forbidden(&limit, "SizeLimit field must be a valid resource quantity");
            }
        }
        "gitRepo" => errors.optional_text(&at.get("directory"), text::descending_path),
        "secret" | "configMap" => {
            mode(errors, &at.get("defaultMode"));
            for item in at.get("items").items() {
                key_to_path(errors, &item);
            }
        }
        "downwardAPI" => {
            mode(errors, &at.get("defaultMode"));
            for file in at.get("items").items() {
                downward_file(errors, at, &file);
            }
        }
        "projected" => projected(errors, at),
        "csi" => {
            source_details(errors, at, kind, None);
            let secret = at.get("nodePublishSecretRef");
            let name = secret.get("name");
            if secret.present() && name.is_empty() {
                errors.required(&name, "");
            }
            // Upstream reports an invalid name at the source.
            errors.optional_text(&at.get("name").with_value(name.value()), |name| {
                dns1123_subdomain(name, false)
            });
        }
        "ephemeral" => {
            let template = at.get("volumeClaimTemplate");
            if template.present() {
                claim_metadata(errors, &template.get("metadata"));
                check_claim_spec(errors, &template.get("spec"));
            }
        }
        "image" => {
            let reference = at.get("reference");
            if reference.text().is_empty() {
                errors.required(&reference, "");
            }
            errors.one_of(&at.get("pullPolicy"), &["Always", "IfNotPresent", "Never"]);
        }
        kind => source_details(errors, at, kind, None),
    }
}

/// The template of a claim has only labels and annotations.
fn claim_metadata(errors: &mut Errors, at: &At<'_, '_>) {
    annotations(errors, &at.get("annotations"));
    labels(errors, &at.get("labels"));
    for (field, _) in at.entries().filter(|(field, value)| {
        !matches!(*field, "annotations" | "labels") && value.value().is_some_and(|value| !value.is_null())
    }) {
        // Upstream derives the path from the name in Go.
        errors.forbidden(&at.get(if field == "uid" { "uID" } else { field }), "cannot be set");
    }
}

fn mode(errors: &mut Errors, at: &At<'_, '_>) {
    if at.int().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        errors.invalid(at, MODE);
    }
}

fn key_to_path(errors: &mut Errors, at: &At<'_, '_>) {
    let key = at.get("key");
    if key.text().is_empty() {
        errors.required(&key, "");
    }
    file_path(errors, &at.get("path"));
    mode(errors, &at.get("mode"));
}

fn file_path(errors: &mut Errors, path: &At<'_, '_>) {
    if path.text().is_empty() {
        errors.required(path, "");
    }
    errors.text(path, text::local_path(path.text()));
}

/// Validates a file of a downward API volume. Upstream reports its fields at the volume, without an index.
fn downward_file(errors: &mut Errors, volume: &At<'_, '_>, file: &At<'_, '_>) {
    let (path, field, resource) = (file.get("path"), file.get("fieldRef"), file.get("resourceFieldRef"));
    file_path(errors, &volume.get("path").with_value(path.value()));
    mode(errors, &volume.get("mode").with_value(file.get("mode").value()));
    if field.present() {
        env::field_ref(errors, &volume.get("fieldRef").with_value(field.value()), env::FILE_FIELDS);
        if resource.present() {
            errors.push(FieldError::invalid(
                volume.path(),
                "resource".into(),
                "fieldRef and resourceFieldRef can not be specified simultaneously",
            ));
        }
    } else if resource.present() {
        env::resource_field_ref(errors, &volume.get("resourceFieldRef").with_value(resource.value()), true);
    } else {
        errors.required(volume, "one of fieldRef and resourceFieldRef is required");
    }
}

fn projected(errors: &mut Errors, at: &At<'_, '_>) {
    mode(errors, &at.get("defaultMode"));
    let mut paths = BTreeSet::new();
    let mut unique = |errors: &mut Errors, path: &str, shown: &str| {
        if !path.is_empty() && !paths.insert(path.to_owned()) {
            errors.push(FieldError::invalid(at.path(), shown.into(), "conflicting duplicate paths"));
        }
    };
    for source in at.get("sources").items() {
        let kinds = [
            "secret",
            "configMap",
            "downwardAPI",
            "serviceAccountToken",
            "clusterTrustBundle",
            "podCertificate",
        ];
        if kinds.iter().filter(|kind| source.get(kind).present()).count() > 1 {
            errors.forbidden(&source, "may not specify more than 1 volume type per source");
        }
        for kind in ["secret", "configMap"] {
            let from = source.get(kind);
            if !from.present() {
                continue;
            }
            let name = from.get("name");
            if name.text().is_empty() {
                errors.required(&name, "");
            }
            for item in from.get("items").items() {
                key_to_path(errors, &item);
                unique(errors, item.get("path").text(), name.text());
            }
        }
        let downward = source.get("downwardAPI");
        for file in downward.get("items").items() {
            downward_file(errors, &downward, &file);
            unique(errors, file.get("path").text(), file.get("path").text());
        }
        let token = source.get("serviceAccountToken");
        if token.present() {
            let seconds = token.get("expirationSeconds");
            if seconds.int().is_none_or(|s| s < 600) {
                errors.invalid(&seconds, "may not specify a duration less than 10 minutes");
            }
            if seconds.int().is_some_and(|s| s > 1 << 32) {
                errors.invalid(&seconds, "may not specify a duration larger than 2^32 seconds");
            }
            // Upstream reports the path at the volume.
            file_path(errors, &at.get("path").with_value(token.get("path").value()));
        }
        let bundle = source.get("clusterTrustBundle");
        if bundle.present() {
            trust_bundle(errors, &bundle);
            unique(errors, bundle.get("path").text(), bundle.get("path").text());
        }
        let certificate = source.get("podCertificate");
        if certificate.present() {
            pod_certificate(errors, &certificate);
            let files = ["credentialBundlePath", "keyPath", "certificateChainPath"];
            if files.iter().all(|file| certificate.get(file).text().is_empty()) {
                errors.required(
                    &certificate,
                    "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
                );
            }
            for file in files {
                let path = certificate.get(file);
                errors.optional_text(&path, text::local_path);
                unique(errors, path.text(), path.text());
            }
        }
    }
}

/// Validates a `podCertificate` source, except for its paths.
fn pod_certificate(errors: &mut Errors, at: &At<'_, '_>) {
    const KEY_TYPES: &[&str] = &["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];
    let (signer, key_type) = (at.get("signerName"), at.get("keyType"));
    certificates::signer(errors, &signer);
    user_annotations(errors, &at.get("userAnnotations"));
    if !KEY_TYPES.contains(&key_type.text()) {
        errors.not_supported(&key_type, KEY_TYPES);
    }
    let (seconds, max) = (at.get("maxExpirationSeconds"), max_lifetime(signer.text()));
    if seconds.int().is_some_and(|seconds| seconds < MIN_LIFETIME) {
        errors.invalid(&seconds, format!("if provided, maxExpirationSeconds must be >= {MIN_LIFETIME}"));
    }
    if seconds.int().is_some_and(|seconds| seconds > max) {
        errors.invalid(&seconds, format!("if provided, maxExpirationSeconds must be <= {max}"));
    }
}

fn trust_bundle(errors: &mut Errors, at: &At<'_, '_>) {
    let (name, signer, labels) = (at.get("name"), at.get("signerName"), at.get("labelSelector"));
    match (name.present(), signer.present()) {
        (true, true) => errors.invalid(at, "only one of name and signerName may be used"),
        (true, false) => {
            if name.text().is_empty() {
                errors.required(&name, "must be a valid object name");
            }
            let signer = name.text().rsplit_once(':').map(|(signer, _)| signer.replace(':', "/"));
            for why in bundle_name(&signer.unwrap_or_default(), name.text(), false) {
                errors.invalid(&name, format!("not a valid clustertrustbundlename: {why}"));
            }
            if labels.present() {
                errors.invalid(&labels, "labelSelector must be unset if name is specified");
            }
        }
        (false, true) => {
            if signer.text().is_empty() {
                errors.required(&signer, "must be a valid signer name");
            }
            certificates::signer(errors, &signer);
            selector::validate(errors, &labels);
        }
        (false, false) => errors.required(at, "either name or signerName must be specified"),
    }
    file_path(errors, &at.get("path"));
}

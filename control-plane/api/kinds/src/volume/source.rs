//! Validation of sources that volumes of pods and PersistentVolumes share.

use regex_automata::meta::Regex;
use skep_object::FieldError;
use skep_object::names::{dns1123_label, dns1123_subdomain};
use skep_object::validation::{At, Errors, text};
use std::sync::LazyLock;

/// Maximum logical unit number (LUN) and partition number.
const NUMBER_MAX: i64 = 255;
/// Prefixes of iSCSI names.
const ISCSI: &[&str] = &["iqn", "eui", "naa"];
/// Maximum length of the name of an iSCSI interface, which consists of the volume's name and the portal.
const INTERFACE_MAX: usize = 64;
const REGISTRY: &str = "must be a host:port pair or multiple pairs separated by commas";
/// Maximum length of a tenant's UUID.
const TENANT_MAX: usize = 64;
const DRIVER_MAX: usize = 63;
const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
const CSI_SECRETS: &[&str] = &[
    "controllerPublishSecretRef",
    "controllerExpandSecretRef",
    "nodePublishSecretRef",
    "nodeExpandSecretRef",
];

/// Validates a source beyond its required fields. `persistent` is the name of its PersistentVolume; none in a pod.
pub(crate) fn details(errors: &mut Errors, at: &At<'_, '_>, kind: &str, persistent: Option<&str>) {
    let path = at.get("path");
    let secret_fields: &[&str] = if persistent.is_some() { &["name", "namespace"] } else { &["name"] };
    match kind {
        "hostPath" | "local" if !path.is_empty() => {
            errors.optional_text(&path, text::no_backsteps);
            errors.optional_one_of(&at.get("type"), HOST_PATH_TYPES);
        }
        "nfs" if !path.text().starts_with('/') => {
            errors.push(FieldError::invalid(path.path(), path.text().into(), "must be an absolute path"));
        }
        "csi" => csi(errors, at, persistent.is_some()),
        "cinder" => secret(errors, at, secret_fields),
        "storageos" => {
            for field in ["volumeName", "volumeNamespace"] {
                errors.optional_text(&at.get(field), |name| dns1123_label(name, false));
            }
            secret(errors, at, secret_fields);
        }
        "glusterfs" => {
            let namespace = at.get("endpointsNamespace");
            if namespace.present() {
                errors.text(&namespace, dns1123_label(namespace.text(), false));
            }
        }
        "azureFile" => {
            let namespace = at.get("secretNamespace");
            if namespace.present() && namespace.is_empty() {
                errors.required(&namespace, "");
            }
        }
        "flexVolume" => flex_options(errors, &at.get("options")),
        "fc" => fibre_channel(errors, at),
        "quobyte" => quobyte(errors, at),
        "flocker" => flocker(errors, at),
        "iscsi" => {
            iscsi(errors, at);
            if let Some(name) = persistent {
                secret(errors, at, &["name"]);
                iscsi_name(
                    errors,
                    at,
                    name,
                    &at.get("targetportal").with_value(at.get("targetPortal").value()),
                );
            }
        }
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            let partition = at.get("partition");
            if partition.int().is_some_and(|number| !(0..=NUMBER_MAX).contains(&number)) {
                errors.invalid(&partition, "must be between 0 and 255, inclusive");
            }
        }
        "azureDisk" => azure_disk(errors, at),
        _ => {}
    }
}

/// Requires these fields of `secretRef`, if that exists.
fn secret(errors: &mut Errors, at: &At<'_, '_>, fields: &[&str]) {
    let secret = at.get("secretRef");
    for field in
        fields.iter().map(|field| secret.get(field)).filter(|field| secret.present() && field.is_empty())
    {
        errors.required(&field, "");
    }
}

fn csi(errors: &mut Errors, at: &At<'_, '_>, is_persistent: bool) {
    let driver = at.get("driver");
    if driver.text().len() > DRIVER_MAX {
        errors.push(FieldError::too_long(driver.path(), DRIVER_MAX));
    }
    errors.optional_text(&driver, |name| dns1123_subdomain(&name.to_lowercase(), false));
    for secret in CSI_SECRETS.iter().map(|field| at.get(field)).filter(|at| is_persistent && at.present()) {
        errors.required_text(&secret.get("name"), |name| dns1123_subdomain(name, false));
        errors.required_text(&secret.get("namespace"), |name| dns1123_label(name, false));
    }
}

fn flex_options(errors: &mut Errors, options: &At<'_, '_>) {
    for (key, at) in options.entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            errors.push(FieldError::invalid(
                at.path(),
                key.into(),
                "kubernetes.io and k8s.io namespaces are reserved",
            ));
        }
    }
}

fn azure_disk(errors: &mut Errors, at: &At<'_, '_>) {
    let (kind, uri) = (at.get("kind"), at.get("diskURI"));
    errors.optional_one_of(&at.get("cachingMode"), &["None", "ReadOnly", "ReadWrite"]);
    errors.optional_one_of(&kind, &["Dedicated", "Managed", "Shared"]);
    let (start, rest) = match kind.text() {
        "Managed" => (
            "/subscriptions/",
            "{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        _ => ("https://", "{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    if kind.present() && !uri.text().starts_with(start) {
        errors.not_supported(&uri, &[&format!("{start}{rest}")]);
    }
}

fn fibre_channel(errors: &mut Errors, at: &At<'_, '_>) {
    let (targets, wwids, lun) = (at.get("targetWWNs"), at.get("wwids"), at.get("lun"));
    match (targets.is_empty(), wwids.is_empty()) {
        (true, true) => errors.required(&targets, "must specify either targetWWNs or wwids, but not both"),
        (false, false) => {
            errors.invalid(&targets, "targetWWNs and wwids can not be specified simultaneously")
        }
        _ => {}
    }
    if targets.is_empty() {
        return;
    }
    if !lun.present() {
        errors.required(&lun, "lun is required if targetWWNs is specified");
    }
    errors.in_range(&lun, 0, NUMBER_MAX);
}

fn quobyte(errors: &mut Errors, at: &At<'_, '_>) {
    let (registry, tenant) = (at.get("registry"), at.get("tenant"));
    if registry.text().is_empty() {
        return errors.required(&registry, REGISTRY);
    }
    if tenant.text().len() > TENANT_MAX {
        let why = "must be a UUID and may not exceed a length of 64 characters";
        return errors.required(&tenant, why);
    }
    let wrong = registry.text().split(',').filter(|pair| !is_host_and_port(pair));
    wrong.for_each(|_| errors.invalid(&registry, REGISTRY));
}

/// Whether it is `host:port` or `[address]:port`; the parts may be empty.
fn is_host_and_port(pair: &str) -> bool {
    let host = match pair.strip_prefix('[') {
        Some(rest) => rest.split_once("]:").map(|(host, _)| host),
        None => pair.rsplit_once(':').map(|(host, _)| host).filter(|host| !host.contains(':')),
    };
    host.is_some_and(|host| !host.contains(['[', ']']))
}

fn flocker(errors: &mut Errors, at: &At<'_, '_>) {
    let (name, id) = (at.get("datasetName"), at.get("datasetUUID"));
    match (name.is_empty(), id.is_empty()) {
        (true, true) => errors.required(at, "one of datasetName and datasetUUID is required"),
        (false, false) => {
            let why = "datasetName and datasetUUID can not be specified simultaneously";
            errors.push(FieldError::invalid(at.path(), "resource".into(), why));
        }
        _ => {}
    }
    if name.text().contains('/') {
        errors.invalid(&name, "must not contain '/'");
    }
}

/// Validates the length of the interface that is made for a source with an initiator; an error is reported at `shown`.
pub(crate) fn iscsi_name(errors: &mut Errors, at: &At<'_, '_>, volume: &str, shown: &At<'_, '_>) {
    if at.get("initiatorName").present()
        && volume.len() + 1 + at.get("targetPortal").text().len() > INTERFACE_MAX
    {
        let why = format!(
            "with iscsi.initiatorName, <volume name>:<iscsi.targetPortal> must be at most {INTERFACE_MAX} bytes"
        );
        errors.invalid(shown, why);
    }
}

/// Whether a name with one of the [`ISCSI`] prefixes has the form that belongs to it.
fn is_iscsi_name(name: &str) -> bool {
    static QUALIFIED: LazyLock<Option<Regex>> =
        LazyLock::new(|| Regex::new(r"iqn\.[0-9]{4}-[0-9]{2}\.[A-Za-z0-9.-]+:[^,;*&$|\t\n\f\r ]+$").ok());
    let digits = match name.get(..3) {
        Some("eui") => 16,
        Some("naa") => 32,
        _ => return QUALIFIED.as_ref().is_some_and(|form| form.is_match(name)),
    };
    name.chars().count() == 4 + digits && name.chars().skip(4).all(|c| c.is_ascii_alphanumeric())
}

fn iscsi(errors: &mut Errors, at: &At<'_, '_>) {
    // Upstream writes the second field without its capital letter.
    for (field, shown) in [("iqn", "iqn"), ("initiatorName", "initiatorname")] {
        let (place, name) = (at.get(shown), at.get(field));
        let name = place.with_value(name.value());
        if !name.present() || (field == "iqn" && name.is_empty()) {
            continue;
        }
        if !ISCSI.iter().any(|begin| name.text().starts_with(begin)) {
            errors.invalid(&name, "must be valid format starting with iqn, eui, or naa");
        } else if !is_iscsi_name(name.text()) {
            errors.invalid(&name, "must be valid format");
        }
    }
    errors.in_range(&at.get("lun"), 0, NUMBER_MAX);
    let secret = at.get("secretRef");
    let uses_chap = ["chapAuthDiscovery", "chapAuthSession"].iter().any(|field| at.get(field).is_true());
    if uses_chap && !secret.present() {
        errors.required(&secret, "");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::messages;
    use serde_json::json;

    #[test]
    fn invalid_volume_sources_are_rejected() {
        for (kind, source, wrong) in [
            ("fc", json!({"wwids": ["x"]}), ""),
            (
                "fc",
                json!({"targetWWNs": ["x"]}),
                "lun: Required value: lun is required if targetWWNs is specified",
            ),
            ("quobyte", json!({"registry": "a:1,[::1]:2"}), ""),
            (
                "quobyte",
                json!({"registry": "a:1,b"}),
                "registry: Invalid value: \"a:1,b\": must be a host:port pair",
            ),
            (
                "iscsi",
                json!({"iqn": "x"}),
                "iqn: Invalid value: \"x\": must be valid format starting with iqn",
            ),
            ("iscsi", json!({"iqn": "iqn.x"}), "iqn: Invalid value: \"iqn.x\": must be valid format"),
            (
                "iscsi",
                json!({"iqn": "iqn.2001-04.com.example:disk", "initiatorName": "eui.0123456789ABCDEF"}),
                "",
            ),
            (
                "iscsi",
                json!({"iqn": "eui.0123456789ABCDEF", "chapAuthSession": true}),
                "secretRef: Required value",
            ),
            ("flexVolume", json!({"options": {"a.K8s.io/b": ""}}), "options[a.K8s.io/b]: Invalid value"),
            (
                "flocker",
                json!({"datasetName": "a/b"}),
                "datasetName: Invalid value: \"a/b\": must not contain '/'",
            ),
        ] {
            let mut errors = Errors::new();
            details(&mut errors, &At::root(&source), kind, None);
            let text = messages(&errors.done());
            assert!(text.starts_with(wrong) && text.is_empty() == wrong.is_empty(), "{wrong}: {text}");
        }
    }
}

//! Whether a volume is attached to this node. Source: `pkg/volume/csi/csi_attacher.go`.

use super::request::Texts;
use crate::core::persistent::text;
use serde_json::Value;
use tonic::Code;

/// Whether the control plane keeps a volume attached to the node, as far as the Node object says.
pub fn is_listed(node: &Value, unique_name: &str) -> bool {
    let mut attached =
        node.pointer("/status/volumesAttached").and_then(Value::as_array).into_iter().flatten();
    attached.any(|one| one["name"] == *unique_name)
}

/// What the driver's controller says about a VolumeAttachment, or why the volume cannot be used yet.
pub fn metadata(attachment: &Value) -> Result<Texts, String> {
    if !text(attachment, "/metadata/deletionTimestamp").is_empty() {
        return Err("volume attachment is being deleted".into());
    }
    if attachment.pointer("/status/attached").is_none_or(|attached| attached != true) {
        let error = text(attachment, "/status/attachError/message");
        let why = if error.is_empty() { "the CSI driver has not attached it yet" } else { error };
        return Err(why.to_owned());
    }
    let metadata = attachment.pointer("/status/attachmentMetadata").and_then(Value::as_object);
    let texts = metadata.into_iter().flatten();
    Ok(texts.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect())
}

/// What a pod that waits for its volume may begin with: what `metadata` returned, or `None` if the driver does not attach volumes any more
/// (`is_obsolete`). The error says what the pod waits for.
pub fn ready(metadata: Result<Texts, String>, is_obsolete: bool) -> Result<Option<Texts>, String> {
    if is_obsolete { Ok(None) } else { metadata.map(Some) }
}

/// Whether a volume was not attached because the driver has attached as many to the node as it can.
pub fn exceeds_limit(attachment: &Value) -> bool {
    let code = attachment.pointer("/status/attachError/errorCode").and_then(Value::as_i64);
    code == Some(i64::from(Code::ResourceExhausted as i32))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn other_errors_do_not_mean_that_the_node_is_full() {
        let error = |code: Value| json!({"status": {"attachError": {"message": "x", "errorCode": code}}});
        assert!(exceeds_limit(&error(8.into())));
        assert!(!exceeds_limit(&error(13.into())) && !exceeds_limit(&error(Value::Null)));
        assert!(!exceeds_limit(&json!({"status": {"attached": true}})));
    }

    #[test]
    fn a_pod_does_not_wait_for_a_driver_that_no_longer_attaches_volumes() {
        assert_eq!(ready(Err("not attached".into()), false), Err("not attached".to_owned()));
        assert_eq!(ready(Err("not attached".into()), true), Ok(None));
        assert_eq!(ready(Ok(Texts::new()), false), Ok(Some(Texts::new())));
        assert_eq!(ready(Ok(Texts::new()), true), Ok(None), "it would stay attached while the pod runs");
    }

    #[test]
    fn a_volume_is_used_only_while_it_is_attached() {
        let node =
            json!({"status": {"volumesAttached": [{"name": "kubernetes.io/csi/d^h", "devicePath": ""}]}});
        assert!(is_listed(&node, "kubernetes.io/csi/d^h") && !is_listed(&node, "kubernetes.io/csi/d^i"));
        assert!(!is_listed(&json!({}), "kubernetes.io/csi/d^h"));
        let status = json!({"attached": true, "attachmentMetadata": {"device": "/dev/x"}});
        assert_eq!(metadata(&json!({"status": status})).unwrap()["device"], "/dev/x");
        for (attachment, expected) in [
            (json!({}), "not attached it yet"),
            (
                json!({"status": {"attached": false, "attachError": {"message": "no such disk"}}}),
                "no such disk",
            ),
            (json!({"metadata": {"deletionTimestamp": "x"}, "status": status}), "being deleted"),
        ] {
            let error = metadata(&attachment).unwrap_err();
            assert!(error.contains(expected), "{attachment}: {error}");
        }
    }
}

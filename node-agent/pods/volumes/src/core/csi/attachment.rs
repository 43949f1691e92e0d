//! Whether a volume is attached to this node. Source: `pkg/volume/csi/csi_attacher.go`.

use super::request::Texts;
use crate::core::views::Attachment;
use skep_views::NodeDetails;
use tonic::Code;

/// Whether the control plane keeps a volume attached to the node, as far as the Node object says.
pub fn is_listed(node: &NodeDetails, unique_name: &str) -> bool {
    node.status.volumes_attached.iter().any(|one| one.name == unique_name)
}

/// What the driver's controller says about a VolumeAttachment, or why the volume cannot be used yet.
pub fn metadata(attachment: &Attachment) -> Result<Texts, String> {
    if !attachment.deletion_timestamp.is_empty() {
        return Err("volume attachment is being deleted".into());
    }
    if !attachment.status.attached {
        let error = attachment.status.error.message.as_str();
        let why = if error.is_empty() { "the CSI driver has not attached it yet" } else { error };
        return Err(why.to_owned());
    }
    Ok(attachment.status.metadata.iter().map(|(key, value)| (key.into(), value.into())).collect())
}

/// What a pod that waits for its volume may begin with: what `metadata` returned, or `None` if the driver does not attach volumes any more
/// (`is_obsolete`). The error says what the pod waits for.
pub fn ready(metadata: Result<Texts, String>, is_obsolete: bool) -> Result<Option<Texts>, String> {
    if is_obsolete { Ok(None) } else { metadata.map(Some) }
}

/// Whether a volume was not attached because the driver has attached as many to the node as it can.
pub fn exceeds_limit(attachment: &Attachment) -> bool {
    attachment.status.error.code == Some(Code::ResourceExhausted as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_views::FromTree;

    #[test]
    fn other_errors_do_not_mean_that_the_node_is_full() {
        let error = |code: Value| {
            Attachment::from_tree(&json!({"status": {"attachError": {"message": "x", "errorCode": code}}}))
        };
        assert!(exceeds_limit(&error(8.into())));
        assert!(!exceeds_limit(&error(13.into())) && !exceeds_limit(&error(Value::Null)));
        assert!(!exceeds_limit(&Attachment::from_tree(&json!({"status": {"attached": true}}))));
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
        let node = NodeDetails::from_tree(&node);
        assert!(is_listed(&node, "kubernetes.io/csi/d^h") && !is_listed(&node, "kubernetes.io/csi/d^i"));
        assert!(!is_listed(&NodeDetails::from_tree(&json!({})), "kubernetes.io/csi/d^h"));
        let status = json!({"attached": true, "attachmentMetadata": {"device": "/dev/x"}});
        assert_eq!(metadata(&Attachment::from_tree(&json!({"status": status}))).unwrap()["device"], "/dev/x");
        for (attachment, expected) in [
            (json!({}), "not attached it yet"),
            (
                json!({"status": {"attached": false, "attachError": {"message": "no such disk"}}}),
                "no such disk",
            ),
            (json!({"metadata": {"deletionTimestamp": "x"}, "status": status}), "being deleted"),
        ] {
            let error = metadata(&Attachment::from_tree(&attachment)).unwrap_err();
            assert!(error.contains(expected), "{attachment}: {error}");
        }
    }
}

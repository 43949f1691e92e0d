//! What the API accepts, but a node cannot run.

use serde_json::{Value, json};

use super::inputs::{IMAGES, NO_COMMAND};

/// Fields of containers that do not start. Their pod has the emptyDir `sync` and the ConfigMap volume `whole`.
pub(super) fn of_containers() -> Vec<Value> {
    let from = |from: Value| json!({"env": [{"name": "V", "valueFrom": from}]});
    let part = |expression: &str, value: &str| {
        let mount = json!({"name": "sync", "mountPath": "/part", "subPathExpr": expression});
        json!({"env": [{"name": "V", "value": value}], "volumeMounts": [mount]})
    };
    let not_root = |image: &str| json!({"image": image, "securityContext": {"runAsNonRoot": true}});
    vec![
        from(json!({"configMapKeyRef": {"name": "missing", "key": "plain"}})),
        part("$(Z)/$(V)/$(MISSING)/$(Z)", "set"),
        not_root(IMAGES[0]),
        json!({"command": ["missing"], "terminationMessagePolicy": "FallbackToLogsOnError"}),
        json!({"envFrom": [{"secretRef": {"name": "missing"}}]}),
        from(json!({"secretKeyRef": {"name": "missing", "key": "plain"}})),
        part("$(V)", ""),
        not_root(IMAGES[2]),
        json!({"image": "localhost/missing:1"}),
        from(json!({"configMapKeyRef": {"name": "settings", "key": "binary"}})),
        from(json!({"secretKeyRef": {"name": "login", "key": "missing"}})),
        part("$(V)", "/absolute"),
        json!({"securityContext": {"runAsNonRoot": true, "runAsUser": 0}}),
        json!({"command": ["/etc/passwd"]}),
        json!({"envFrom": [{"configMapRef": {"name": "missing"}}]}),
        from(json!({"resourceFieldRef": {"containerName": "missing", "resource": "limits.cpu"}})),
        part("a/$(V)/b", ".."),
        json!({"volumeMounts": [{"name": "whole", "mountPath": "/part", "subPath": "plain/below"}]}),
        json!({"image": "localhost/Upper:1"}),
        json!({"image": NO_COMMAND}),
    ]
}

/// Sources of volumes that cannot be set up.
pub(super) fn of_volumes() -> Vec<Value> {
    let items = json!([{"key": "missing", "path": "a"}]);
    let resource = json!({"containerName": "missing", "resource": "requests.cpu"});
    let sources =
        json!([{"secret": {"name": "missing"}}, {"configMap": {"name": "settings", "items": items}}]);
    vec![
        json!({"configMap": {"name": "missing"}}),
        json!({"secret": {"secretName": "missing"}}),
        json!({"configMap": {"name": "settings", "items": items}}),
        json!({"secret": {"secretName": "login", "items": items}}),
        json!({"projected": {"sources": sources}}),
        json!({"downwardAPI": {"items": [{"path": "a", "resourceFieldRef": resource}]}}),
        json!({"configMap": {"name": "settings", "items": [{"key": "plain", "path": "n".repeat(256)}]}}),
        json!({"emptyDir": {"medium": "Tape"}}),
        json!({"hostPath": {"path": "/dev/null", "type": "Socket"}}),
        json!({"hostPath": {"path": "/dev/missing", "type": "Directory"}}),
    ]
}

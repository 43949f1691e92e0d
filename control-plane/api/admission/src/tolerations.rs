//! DefaultTolerationSeconds: pods tolerate the taints `not-ready` and `unreachable` for five minutes by default.

use super::{is, list_mut, text};
use serde_json::{Value, json};
use skep_object::well_known;
use skep_registry::hooks::{Operation, WriteRequest};

const TAINTS: [&str; 2] = [well_known::NOT_READY, well_known::UNREACHABLE];
const SECONDS: i64 = 300;

pub(crate) fn admit(request: &WriteRequest<'_>, pod: &mut Value) {
    if request.operation == Operation::Delete || !is(request, "", "pods") {
        return;
    }
    let Some(tolerations) = pod.get_mut("spec").and_then(|spec| list_mut(spec, "tolerations")) else {
        return;
    };
    for taint in TAINTS {
        let tolerated = tolerations.iter().any(|t| {
            let (key, effect) = (text(t, "/key"), text(t, "/effect"));
            (key == taint || key.is_empty()) && (effect == "NoExecute" || effect.is_empty())
        });
        if !tolerated {
            tolerations.push(json!({
                "key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": SECONDS,
            }));
        }
    }
}

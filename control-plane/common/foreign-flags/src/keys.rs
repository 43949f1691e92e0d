//! Turns command lines and documents into names with values.

use serde_json::Value;

/// The flags of a command line, in the forms `--name=value`, `--name value` and `--name`. Other words, such as commands, are left out.
pub fn flags(words: &[String]) -> Vec<(String, String)> {
    let (mut words, mut flags) = (words.iter().peekable(), Vec::new());
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix('-').map(|flag| flag.trim_start_matches('-')) else { continue };
        let (name, value) = flag.split_once('=').unwrap_or_else(|| {
            // The value of these flags of k3s is a flag itself.
            let value = words.next_if(|next| !next.starts_with('-') || flag.ends_with("-arg"));
            (flag, value.map_or("true", String::as_str))
        });
        flags.push((name.replace('_', "-"), value.to_owned()));
    }
    flags
}

/// A value as a flag has it.
pub fn plain(value: &Value) -> String {
    let join = |all: Vec<String>| all.join(",");
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(all) => join(all.iter().map(plain).collect()),
        Value::Object(taint) if taint.contains_key("effect") => {
            format!("{}={}:{}", plain(&value["key"]), plain(&value["value"]), plain(&value["effect"]))
        }
        Value::Object(pairs) => {
            join(pairs.iter().map(|(name, it)| format!("{name}={}", plain(it))).collect())
        }
        other => other.to_string(),
    }
}

/// The values of a document by the paths of their keys, such as `networking.podSubnet`.
pub(crate) fn of_document(document: &Value) -> Vec<(String, String)> {
    let mut keys = Vec::new();
    let fields = document.as_object().into_iter().flatten();
    for (name, value) in
        fields.filter(|(name, _)| !["apiVersion", "kind", "metadata"].contains(&name.as_str()))
    {
        let first = keys.len();
        flatten(name.clone(), value, &mut keys);
        // Kubernetes' programs run in pods, but Skep's see the machine's own paths.
        let volumes = value["extraVolumes"].as_array().into_iter().flatten();
        let volumes: Vec<_> = volumes.map(|it| (plain(&it["mountPath"]), plain(&it["hostPath"]))).collect();
        for (_, text) in &mut keys[first..] {
            let moved = volumes.iter().filter(|(inner, _)| !inner.is_empty()).filter_map(|(inner, outer)| {
                let rest = std::path::Path::new(text).strip_prefix(inner).ok()?;
                Some((inner.len(), format!("{}/{}", outer.trim_end_matches('/'), rest.display())))
            });
            if let Some((_, path)) = moved.max() {
                path.trim_end_matches('/').clone_into(text);
            }
        }
    }
    keys
}

fn flatten(path: String, value: &Value, keys: &mut Vec<(String, String)>) {
    let is_one_flag = ["featureGates", "Reserved", "PolicyOptions"].iter().any(|end| path.ends_with(end))
        || path.starts_with("eviction");
    match value {
        Value::Object(fields) if !is_one_flag => {
            fields.iter().for_each(|(name, it)| flatten(format!("{path}.{name}"), it, keys));
        }
        // kubeadm's v1beta4 has such lists where v1beta3 has maps.
        Value::Array(flags) if path.ends_with("Args") => {
            keys.extend(
                flags.iter().map(|it| (format!("{path}.{}", plain(&it["name"])), plain(&it["value"]))),
            );
        }
        value => keys.push((path, plain(value))),
    }
}

//! Resolves container and node of a request, and converts its options for the agent.

use serde_json::{Map, Value};
use skep_object::{FieldError, GroupVersionKind, Status};
use skep_registry::request::{is_true, param, params};
use skep_views::PodDetails;

/// The requested container; by default the only one.
pub(super) fn container(pod: &PodDetails, requested: &str) -> Result<String, Status> {
    let (name, spec) = (&pod.metadata.name, &pod.spec);
    let [main, init, ephemeral] = [&spec.containers, &spec.init_containers, &spec.ephemeral_containers]
        .map(|list| Vec::from_iter(list.iter().map(|container| &*container.name)));
    if !requested.is_empty() {
        let known = [&main, &init, &ephemeral].iter().any(|list| list.contains(&requested));
        return if known {
            Ok(requested.to_owned())
        } else {
            Err(Status::bad_request(format!("container {requested} is not valid for pod {name}")))
        };
    }
    match main.as_slice() {
        [] => Err(Status::bad_request(format!("a container name must be specified for pod {name}"))),
        [only] => Ok((*only).to_owned()),
        _ => {
            let mut why = format!(
                "a container name must be specified for pod {name}, choose one of: [{}]",
                main.join(" ")
            );
            for (what, list) in [("init", &init), ("ephemeral", &ephemeral)] {
                if !list.is_empty() {
                    why.push_str(&format!(" or one of the {what} containers: [{}]", list.join(" ")));
                }
            }
            Err(Status::bad_request(why))
        }
    }
}

/// The node of a pod, if it is scheduled.
pub(super) fn node_of(pod: &PodDetails) -> Option<&str> {
    pod.spec.node_name.non_empty()
}

/// The node of a pod; 400 if it is not scheduled.
pub(super) fn require_node<'a>(pod: &'a PodDetails, name: &str) -> Result<&'a str, Status> {
    node_of(pod).ok_or_else(|| Status::bad_request(format!("pod {name} does not have a host assigned")))
}

/// Converts the options of a stream to the kubelet's query parameters.
pub(super) fn stream_query(query: &str) -> String {
    const FLAGS: [(&str, &str); 4] =
        [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];
    let mut out: Vec<String> = Vec::new();
    for (name, word) in FLAGS {
        if param(query, name).is_some_and(|v| is_true(&v)) {
            out.push(format!("{word}=1"));
        }
    }
    for (name, word) in [("command", "command"), ("ports", "port")] {
        out.extend(params(query, name).iter().map(|value| format!("{word}={}", escape(value))));
    }
    out.join("&")
}

/// The options of a stream as admission sees them; `fields` are those of its kind.
pub(super) fn connection(query: &str, fields: &[&str]) -> Value {
    let mut options = Map::new();
    for field in fields {
        let value: Value = match *field {
            "container" => param(query, field).unwrap_or_default().into(),
            "command" => params(query, field).into(),
            "ports" => {
                let lists = params(query, field);
                let ports = lists.iter().flat_map(|list| list.split(','));
                let ports: Vec<i32> = ports.filter_map(|port| port.parse().ok()).collect();
                ports.into()
            }
            _ => param(query, field).is_some_and(|v| is_true(&v)).into(),
        };
        let is_zero = match &value {
            Value::Bool(set) => !set,
            Value::String(text) => text.is_empty(),
            Value::Array(list) => list.is_empty(),
            _ => true,
        };
        if !is_zero {
            options.insert((*field).to_owned(), value);
        }
    }
    Value::Object(options)
}

/// The reverse of [`connection`]: the query with these options in place of its own.
pub(super) fn with_options(query: &str, fields: &[&str], options: &Value) -> Result<String, String> {
    let is_other = |pair: &&str| !pair.is_empty() && fields.iter().all(|field| param(pair, field).is_none());
    let mut pairs: Vec<String> = query.split('&').filter(is_other).map(str::to_owned).collect();
    for &field in fields {
        let invalid = || format!("{field} has a value of the wrong type");
        let values = match (field, &options[field]) {
            (_, Value::Null) => continue,
            ("command" | "ports", list) => list.as_array().ok_or_else(invalid)?.as_slice(),
            (_, value) => std::slice::from_ref(value),
        };
        for value in values {
            let written = match field {
                "container" | "command" => value.as_str().map(escape),
                "ports" => value.as_i64().map(|port| port.to_string()),
                _ => value.as_bool().map(|is_set| is_set.to_string()),
            };
            pairs.push(format!("{field}={}", written.ok_or_else(invalid)?));
        }
    }
    Ok(pairs.join("&"))
}

/// Percent-encodes a query's value.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// Validates the options of a log request and converts them to the kubelet's query parameters.
pub(super) fn log_query(query: &str) -> Result<String, Status> {
    const FLAGS: [&str; 3] = ["follow", "previous", "timestamps"];
    // Name, minimum, and error message for smaller values.
    const NUMBERS: [(&str, i64, &str); 3] = [
        ("sinceSeconds", 1, "must be greater than 0"),
        ("tailLines", 0, "must be greater than or equal to 0"),
        ("limitBytes", 1, "must be greater than 0"),
    ];
    let mut out: Vec<String> = Vec::new();
    let mut errors = Vec::new();
    for name in FLAGS {
        if param(query, name).is_some_and(|v| is_true(&v)) {
            out.push(format!("{name}=true"));
        }
    }
    for (name, least, message) in NUMBERS {
        let Some(value) = param(query, name).filter(|v| !v.is_empty()) else { continue };
        match value.parse::<i64>() {
            Ok(n) if n >= least => out.push(format!("{name}={n}")),
            Ok(n) => errors.push(FieldError::invalid(name, n.into(), message)),
            Err(_) => {
                return Err(Status::bad_request(format!(
                    "unable to decode query parameter {name}: {value:?} is not a number"
                )));
            }
        }
    }
    if let Some(since) = param(query, "sinceTime").filter(|v| !v.is_empty()) {
        let at: jiff::Timestamp = since.parse().map_err(|_| {
            Status::bad_request(format!(
                "unable to decode query parameter sinceTime: {since:?} is not a time"
            ))
        })?;
        if out.iter().any(|o| o.starts_with("sinceSeconds=")) {
            errors.push(FieldError::forbidden(
                "",
                "at most one of `sinceTime` or `sinceSeconds` may be specified",
            ));
        }
        out.push(format!("sinceTime={at}"));
    }
    if let Some(stream) = param(query, "stream").filter(|v| !v.is_empty()) {
        match stream.as_str() {
            "Stdout" | "Stderr" if out.iter().any(|o| o.starts_with("tailLines=")) => {
                let why = "`tailLines` and specific `stream` are mutually exclusive for now";
                errors.push(FieldError::forbidden("", why));
            }
            "All" | "Stdout" | "Stderr" => out.push(format!("stream={stream}")),
            _ => {
                errors.push(FieldError::not_supported("stream", stream.into(), &["All", "Stdout", "Stderr"]))
            }
        }
    }
    if errors.is_empty() {
        return Ok(out.join("&"));
    }
    Err(Status::invalid(&GroupVersionKind::new("", "v1", "PodLogOptions"), "", &errors))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_views::FromTree as _;

    #[test]
    fn container_defaults_to_the_only_one() {
        let one = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}], "initContainers": [{"name": "i"}]}});
        let two = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        let more = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}, {"name": "j"}]}});
        for (pod, requested, want) in [
            (&one, "", Ok("a")),
            (&one, "i", Ok("i")),
            (&two, "b", Ok("b")),
            (&two, "", Err("a container name must be specified for pod p, choose one of: [a b]")),
            (
                &more,
                "",
                Err(
                    "a container name must be specified for pod p, choose one of: [a b] or one of the init containers: [i j]",
                ),
            ),
            (&two, "c", Err("container c is not valid for pod p")),
        ] {
            let got = container(&PodDetails::from_tree(pod), requested).map_err(|s| (s.code, s.message));
            assert_eq!(got, want.map(str::to_owned).map_err(|m: &str| (400, m.to_owned())), "{requested}");
        }
    }

    #[test]
    fn unscheduled_pods_have_no_node() {
        assert_eq!(
            require_node(&PodDetails::from_tree(&json!({"spec": {"nodeName": "n"}})), "p").unwrap(),
            "n"
        );
        assert_eq!(
            require_node(&PodDetails::default(), "p").unwrap_err().message,
            "pod p does not have a host assigned"
        );
    }

    #[test]
    fn stream_options_are_converted_for_the_kubelet() {
        for (query, want) in [
            ("stdin=True&stdout=true&stderr=false&tty=0", "input=1&output=1"),
            ("command=ls&command=-l%20a%26b&container=c&stdout=1", "output=1&command=ls&command=-l%20a%26b"),
            ("stderr&stdout=", "output=1&error=1"),
            ("ports=80&ports=443", "port=80&port=443"),
            ("ports=80%2C443", "port=80%2C443"),
            ("", ""),
        ] {
            assert_eq!(stream_query(query), want, "{query}");
        }
    }

    #[test]
    fn admission_sees_the_options_of_a_stream() {
        let query = "stdin=true&tty=0&command=ls&command=-l&container=c&ports=80";
        let options = connection(query, &["stdin", "tty", "container", "command"]);
        assert_eq!(options, json!({"stdin": true, "container": "c", "command": ["ls", "-l"]}));
        assert_eq!(connection(query, &["ports"]), json!({"ports": [80]}));
        assert_eq!(connection("ports=80%2C443", &["ports"]), json!({"ports": [80, 443]}));
    }

    #[test]
    fn changed_options_replace_those_in_the_query() {
        let fields = ["stdin", "tty", "container", "command", "ports"];
        let changed = |options: Value| with_options("tty=1&%63ommand=sh&dryRun=All", &fields, &options);
        assert_eq!(
            changed(
                json!({"stdin": true, "container": "c", "command": ["ls", "a&b"], "ports": [80], "other": 1})
            )
            .unwrap(),
            "dryRun=All&stdin=true&container=c&command=ls&command=a%26b&ports=80"
        );
        for wrong in [json!({"tty": "no"}), json!({"command": "ls"}), json!({"ports": ["http"]})] {
            assert!(changed(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn log_options_are_validated() {
        for (query, want) in [
            ("", Ok("")),
            ("container=a&follow=true&tailLines=5&pretty=1", Ok("follow=true&tailLines=5")),
            ("follow=false&timestamps=1&tailLines=0", Ok("timestamps=true&tailLines=0")),
            ("sinceTime=2026-01-01T00:00:00%2B01:00", Ok("sinceTime=2025-12-31T23:00:00Z")),
            ("tailLines=-1", Err(422)),
            ("limitBytes=0", Err(422)),
            ("sinceSeconds=5&sinceTime=2026-01-01T00:00:00Z", Err(422)),
            ("tailLines=x", Err(400)),
            ("sinceTime=yesterday", Err(400)),
            ("stream=stderr", Err(422)),
            ("stream=Stderr", Ok("stream=Stderr")),
            ("stream=Stderr&tailLines=3", Err(422)),
        ] {
            assert_eq!(log_query(query).map_err(|s| s.code), want.map(str::to_owned), "{query}");
        }
    }
}

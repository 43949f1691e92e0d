//! skep-cni: the CNI plugin. Stateless: it passes each request of the container runtime to the agent's socket
//! and returns the response. Supports the CNI specification from 0.3.0 to 1.1.0.
//!
//! If the agent is not running, ADD fails with code 11 ("try again later"); DEL succeeds and is recorded in a
//! spool directory, from which the agent completes it.
//!
//! Called by the name `loopback`, it is that plugin, so that nodes need no package of CNI plugins.

mod loopback;

use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// Supported versions of the CNI specification.
const VERSIONS: [&str; 5] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0", "0.3.0"];
/// Maximum size of a request or response in bytes.
const MAX_MESSAGE: u64 = 1 << 20;
/// Timeout for the agent's response.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A CNI error.
struct Failure {
    code: u32,
    msg: String,
    details: String,
}

impl Failure {
    fn new(code: u32, msg: &str, details: impl ToString) -> Self {
        Self { code, msg: msg.to_owned(), details: details.to_string() }
    }

    fn try_again_later(details: impl ToString) -> Self {
        Self::new(11, "cannot connect to the node agent; try again later", details)
    }
}

fn main() -> ExitCode {
    let mut version = "1.0.0".to_owned();
    match run(&mut version) {
        Ok(Some(v)) => {
            println!("{v}");
            ExitCode::SUCCESS
        }
        Ok(None) => ExitCode::SUCCESS,
        Err(f) => {
            let v = json!({"cniVersion": version, "code": f.code, "msg": f.msg, "details": f.details});
            println!("{v}");
            ExitCode::FAILURE
        }
    }
}

fn env(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn run(version: &mut String) -> Result<Option<Value>, Failure> {
    let mut text = Vec::new();
    std::io::stdin()
        .lock()
        .take(MAX_MESSAGE)
        .read_to_end(&mut text)
        .map_err(|e| Failure::new(5, "cannot read the network configuration", e))?;
    let command = env("CNI_COMMAND");
    let config: Value = match serde_json::from_slice(&text) {
        Ok(v) => v,
        Err(_) if command == "VERSION" => Value::Null,
        Err(e) => return Err(Failure::new(6, "the network configuration is not valid JSON", e)),
    };
    if let Some(v) = config["cniVersion"].as_str() {
        v.clone_into(version);
    }
    if command == "VERSION" {
        return Ok(Some(json!({"cniVersion": version, "supportedVersions": VERSIONS})));
    }
    if !VERSIONS.contains(&version.as_str()) {
        return Err(Failure::new(1, "unsupported CNI version", version));
    }
    if !matches!(command.as_str(), "ADD" | "DEL" | "CHECK" | "STATUS" | "GC") {
        return Err(Failure::new(4, "unsupported CNI_COMMAND", command));
    }
    if std::env::args_os().next().is_some_and(|name| Path::new(&name).ends_with("loopback")) {
        return loopback::run(&command, &env("CNI_NETNS"), &config);
    }
    let socket = socket(&command, &config)?;
    let (id, ifname) = (env("CNI_CONTAINERID"), env("CNI_IFNAME"));
    let request = json!({
        "command": command, "containerId": id, "netns": env("CNI_NETNS"), "ifname": ifname,
        "args": env("CNI_ARGS"), "config": config,
    });
    match send_request(socket, &request) {
        Ok(answer) => cni_result(&command, answer),
        Err(e) if command == "DEL" => {
            record_removal(&config, &id, &ifname).map_err(|n| {
                Failure::try_again_later(format!("{e}; cannot record the removal for later: {n}"))
            })?;
            Ok(None)
        }
        Err(e) if command == "STATUS" => Err(Failure::new(50, "cannot connect to the node agent", e)),
        Err(_) if command == "GC" => Ok(None),
        Err(e) => Err(Failure::try_again_later(e)),
    }
}

/// The agent's socket. After ADD, Multus 4.3 passes on only the keys that all plugins have, so the default of `--cni-socket` applies.
fn socket<'a>(command: &str, config: &'a Value) -> Result<&'a str, Failure> {
    let default = matches!(command, "DEL" | "CHECK" | "STATUS").then_some("/run/skep/cni.sock");
    let socket = config["socket"].as_str().or(default);
    socket.ok_or_else(|| Failure::new(7, "the network configuration has no \"socket\"", ""))
}

/// Converts the agent's response to a CNI result.
fn cni_result(command: &str, answer: Value) -> Result<Option<Value>, Failure> {
    if let Some(e) = answer.get("error") {
        let code = e["code"].as_u64().and_then(|c| u32::try_from(c).ok()).unwrap_or(11);
        let text = |k: &str| e[k].as_str().unwrap_or_default().to_owned();
        return Err(Failure { code, msg: text("msg"), details: text("details") });
    }
    match answer.get("ok") {
        Some(v) if command == "ADD" && v.is_object() => Ok(Some(v.clone())),
        Some(_) if command != "ADD" => Ok(None),
        _ => Err(Failure::try_again_later("invalid response from the node agent")),
    }
}

fn send_request(socket: &str, request: &Value) -> std::io::Result<Value> {
    let mut s = UnixStream::connect(socket)?;
    s.set_read_timeout(Some(TIMEOUT))?;
    s.set_write_timeout(Some(TIMEOUT))?;
    s.write_all(request.to_string().as_bytes())?;
    s.shutdown(Shutdown::Write)?;
    let mut text = Vec::new();
    s.take(MAX_MESSAGE).read_to_end(&mut text)?;
    serde_json::from_slice(&text).map_err(std::io::Error::from)
}

/// Records a removal for the agent: a file named by the container id and, for additional interfaces, a dot and
/// the interface name.
fn record_removal(config: &Value, id: &str, ifname: &str) -> std::io::Result<()> {
    let bad = || std::io::Error::other("invalid spool directory or container ID");
    let dir = config["spool"].as_str().filter(|d| !d.is_empty()).ok_or_else(bad)?;
    let usable = !id.is_empty()
        && id.len() <= 128
        && id.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
    if !usable || ifname.contains('/') {
        return Err(bad());
    }
    if !Path::new(dir).is_dir() {
        // Without the agent's data directory there is nothing to remove.
        return Ok(());
    }
    let name = if matches!(ifname, "" | "eth0") { id.to_owned() } else { format!("{id}.{ifname}") };
    let f = std::fs::File::create(Path::new(dir).join(name))?;
    f.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_responses_to_results_or_errors() {
        assert!(cni_result("DEL", json!({"ok": null})).is_ok_and(|v| v.is_none()));
        assert!(cni_result("ADD", json!({"ok": {"ips": []}})).is_ok_and(|v| v.is_some()));
        assert!(cni_result("ADD", json!({"ok": null})).is_err());
        assert_eq!(cni_result("ADD", json!({})).err().map(|f| f.code), Some(11));
        let e = cni_result("ADD", json!({"error": {"code": 4, "msg": "m", "details": "d"}}));
        assert_eq!(e.err().map(|f| (f.code, f.msg)), Some((4, "m".to_owned())));
    }

    #[test]
    fn a_removal_needs_no_socket_in_the_configuration() {
        assert_eq!(socket("DEL", &json!({"socket": "/a"})).ok(), Some("/a"));
        assert_eq!(socket("DEL", &json!({})).ok(), Some("/run/skep/cni.sock"));
        // Without its list of attachments, GC would remove the network of all pods.
        assert!(socket("GC", &json!({})).is_err() && socket("ADD", &json!({})).is_err());
    }

    #[test]
    fn removals_are_recorded_by_a_safe_name() {
        let dir = std::env::temp_dir().join(format!("skep-spool-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let config = json!({"spool": dir});
        record_removal(&config, "abc123", "eth0").unwrap();
        record_removal(&config, "abc123", "net1").unwrap();
        assert!(dir.join("abc123").exists() && dir.join("abc123.net1").exists());
        assert!(record_removal(&config, "../abc", "eth0").is_err());
        assert!(record_removal(&config, "abc", "../x").is_err());
        assert!(record_removal(&json!({}), "abc", "eth0").is_err());
        std::fs::remove_dir_all(dir).unwrap();
    }
}

//! The audit log of a server with a real store.

mod chain;
mod outputs;
mod policies;

use super::{Audit, Config, Format, LogConfig, Mode, Rotation};
use crate::Handlers;
use crate::server::Limits;
use crate::tests::{TestServer, test_server_with};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Records all requests at a level.
fn policy(level: &str) -> String {
    format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{{level: {level}}}]}}")
}

/// A server with an audit log.
struct Site {
    server: TestServer,
    audit: Arc<Audit>,
    dir: tempfile::TempDir,
}

/// Settings with a log file in a directory, and the policy file.
fn config(dir: &Path, policy: &str) -> Config {
    let path = dir.join("policy.yaml");
    std::fs::write(&path, policy).unwrap();
    let log = LogConfig {
        path: dir.join("audit.log"),
        rotation: Rotation::default(),
        format: Format::Json,
        mode: Mode::Blocking,
        buffer: 100,
        max_event: None,
    };
    Config { policy: path, log: Some(log), webhook: None }
}

async fn site(policy: &str) -> Site {
    site_with(policy, Limits::default(), Handlers::default(), |_, _| {}).await
}

/// A site whose settings are changed before the start.
async fn site_with(
    policy: &str,
    limits: Limits,
    handlers: Handlers,
    change: impl FnOnce(&Path, &mut Config),
) -> Site {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path(), policy);
    change(dir.path(), &mut config);
    let audit = Audit::start(config).unwrap();
    let server = test_server_with(limits, handlers).await;
    server.server.record_with(audit.clone());
    Site { server, audit, dir }
}

impl Site {
    fn path(&self) -> PathBuf {
        self.dir.path().join("audit.log")
    }

    fn text(&self) -> String {
        std::fs::read_to_string(self.path()).unwrap()
    }

    fn events(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// The last event.
    fn last(&self) -> Value {
        self.events().pop().unwrap()
    }

    /// The value of a metric.
    fn metric(&self, name: &str) -> u64 {
        let text = self.server.server.metrics().text();
        let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{text}"));
        line.trim().parse().unwrap()
    }
}

/// The stages of events, in their order.
fn stages(events: &[Value]) -> Vec<&str> {
    events.iter().map(|event| event["stage"].as_str().unwrap()).collect()
}

//! Volumes and their mounts.

use serde_json::{Value, json};
use skep_testing::Random;

use super::inputs::{LOGIN, SETTINGS};
use super::variables::{FIELDS, resource_field};

/// Paths of items, of which no two are the same after cleaning.
const PATHS: [&str; 10] =
    ["a", "./b", "d/c", "d/e/f", "g//h", ".hidden", "with space", "i/./j", "k..l", "m/"];
const MODES: [u32; 7] = [0, 0o400, 0o440, 0o600, 0o644, 0o755, 0o777];

/// A volume of a pod.
#[derive(Clone)]
pub(super) struct Volume {
    pub(super) spec: Value,
    /// Paths that exist in it. The kubelet writes a volume anew when `subPath` has added a directory among its files.
    paths: Vec<&'static str>,
}

/// Makes the items of one volume.
struct Items<'a> {
    random: &'a mut Random,
    free: Vec<&'static str>,
    used: Vec<&'static str>,
}

impl Items<'_> {
    /// An item with a path of its own, which is a file if it `exists`.
    fn item(&mut self, mut item: Value, exists: bool) -> Option<Value> {
        let path = self.free.pop()?;
        self.used.extend(exists.then_some(path));
        item["path"] = path.into();
        if self.random.one_in(3) {
            item["mode"] = self.random.pick(&MODES).into();
        }
        Some(item)
    }

    /// A ConfigMap or a Secret; `field` has its name.
    fn object(&mut self, field: &str, is_secret: bool) -> Value {
        let (name, keys) = if is_secret {
            ("login", LOGIN.to_vec())
        } else {
            ("settings", [&SETTINGS[..], &["binary"]].concat())
        };
        match self.random.below(8) {
            0 => json!({field: "missing", "optional": true, "items": [{"key": "plain", "path": "never"}]}),
            1 => json!({field: "empty"}),
            2 | 3 => {
                self.used.push("plain");
                json!({field: name})
            }
            form => {
                let mut chosen = self.random.sample(keys, 2);
                chosen.push(if form == 4 { "missing" } else { "plain" });
                let items =
                    chosen.into_iter().filter_map(|key| self.item(json!({"key": key}), key != "missing"));
                json!({field: name, "items": Vec::from_iter(items), "optional": form == 4})
            }
        }
    }

    fn fields(&mut self, container: &str, resources: &Value) -> Value {
        let mut resource = resource_field(self.random, resources);
        resource["containerName"] = container.into();
        let items = [
            json!({"fieldRef": {"fieldPath": self.random.pick(&FIELDS)}}),
            json!({"fieldRef": {"fieldPath": self.random.pick(&["metadata.labels", "metadata.annotations"])}}),
            json!({"resourceFieldRef": resource}),
        ];
        json!({"items": Vec::from_iter(items.into_iter().filter_map(|item| self.item(item, true)))})
    }

    fn projected(&mut self, container: &str, resources: &Value) -> Value {
        let count = self.random.below(5);
        let kinds = self.random.sample(vec![0, 1, 2, 3], count);
        let source = |kind: u8| match kind {
            0 => json!({"configMap": self.object("name", false)}),
            1 => json!({"secret": self.object("name", true)}),
            2 => json!({"downwardAPI": self.fields(container, resources)}),
            _ => {
                let (path, audience) =
                    (self.random.pick(&["token", "./t/token"]), self.random.pick(&["", "vault"]));
                json!({"serviceAccountToken": {"path": path, "audience": audience}})
            }
        };
        json!({"sources": Vec::from_iter(kinds.into_iter().map(source))})
    }
}

impl Volume {
    /// A volume that may refer to a container with these resources.
    pub(super) fn new(random: &mut Random, name: &str, container: &str, resources: &Value) -> Self {
        let free = random.sample(PATHS.to_vec(), PATHS.len());
        let mut items = Items { random, free, used: Vec::new() };
        let (kind, mut source) = match items.random.below(6) {
            0 => ("configMap", items.object("name", false)),
            1 => ("secret", items.object("secretName", true)),
            2 => ("downwardAPI", items.fields(container, resources)),
            3 => ("projected", items.projected(container, resources)),
            4 => ("emptyDir", items.random.pick(&[json!({}), json!({"sizeLimit": "1Gi"})])),
            _ => ("emptyDir", json!({"medium": "Memory", "sizeLimit": items.random.pick(&["0", "1Mi"])})),
        };
        if kind == "emptyDir" {
            items.used = vec!["sub", "./sub/deep/", "."];
        } else if items.random.one_in(2) {
            source["defaultMode"] = items.random.pick(&MODES).into();
        }
        Volume { spec: json!({"name": name, kind: source}), paths: items.used }
    }

    /// Mounts of this volume, each with the path at which the container finds it. `inner` is a volume to mount within it.
    pub(super) fn mounts(&self, random: &mut Random, inner: Option<&str>) -> Vec<(Value, Option<String>)> {
        let name = self.spec["name"].as_str().unwrap_or_default();
        let at = format!("/mnt/{name}");
        let written = random.pick(&[
            at.clone(),
            at.clone(),
            format!("{at}/"),
            format!("mnt/{name}"),
            format!("/mnt//./{name}"),
        ]);
        let whole = json!({"name": name, "mountPath": written, "readOnly": random.one_in(4)});
        let mut all = vec![(whole, Some(at.clone()))];
        // In an emptyDir, the OCI runtime creates the mount point, with a mode of its choice.
        if let Some(inner) = inner.filter(|_| self.spec["emptyDir"].is_null()) {
            let below = random.pick(&["inner", "n/inner", "d/inner", "a"]);
            // Before or after the mount that it is in.
            all.insert(
                random.below(2),
                (json!({"name": inner, "mountPath": format!("{written}/{below}")}), None),
            );
        }
        if random.one_in(2) {
            let part = format!("{at}-part");
            let mut mount = json!({"name": name, "mountPath": part});
            match random.choose(&self.paths).filter(|_| !random.one_in(3)) {
                Some(path) => mount["subPath"] = (*path).into(),
                None => {
                    mount["subPathExpr"] = random.pick(&["$(POD)", "new/$(POD)-$$(POD)", "$(POD)/./$"]).into()
                }
            }
            all.push((mount, Some(part)));
        }
        all
    }
}

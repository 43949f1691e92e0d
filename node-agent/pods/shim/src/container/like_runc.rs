//! Adds to a container's specification what runc does unasked and crun does not, so that pods notice no change of the runtime.

use crate::bundle::Bundle;
use crate::error::{Context as _, Result};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::path::Path;

const RESTRICTIONS: [(FsFlags, &str); 4] = [
    (FsFlags::ST_RDONLY, "ro"),
    (FsFlags::ST_NOSUID, "nosuid"),
    (FsFlags::ST_NODEV, "nodev"),
    (FsFlags::ST_NOEXEC, "noexec"),
];
/// runc takes all versions of the specification, and crun before 1.14.3 only those that begin as this one. A pod keeps its crun when
/// containerd is upgraded to a release that writes a later version.
const SPECIFICATION: &str = "1.0.2";
/// So much of an image's list of users is read.
const USERS_MAX: u64 = 4 << 20;

/// What processes that are added to the container have in common with its first one.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Inherited {
    /// Whether the container's user has no home directory.
    is_homeless: bool,
    pub(crate) oom_score: Option<i64>,
}

impl Inherited {
    /// Completes the specification of a process.
    pub(crate) fn apply(self, process: &mut Value) {
        let is_home = |variable: &Value| variable.as_str().is_some_and(|text| text.starts_with("HOME="));
        if let Some(variables) = process.get_mut("env").and_then(Value::as_array_mut)
            && self.is_homeless
            && !variables.iter().any(is_home)
        {
            variables.push("HOME=/".into());
        }
    }
}

/// Rewrites the specification of a container whose root is mounted. Blocks while the file server of a volume does not answer.
pub(crate) fn adjust(bundle: &Bundle) -> Result<Inherited> {
    let text = fs::read(bundle.config()).cannot("read config.json")?;
    let mut spec: Value = serde_json::from_slice(&text).cannot("read config.json")?;
    let uid = spec["process"]["user"]["uid"].as_u64().unwrap_or(0).to_string();
    let users = users(&spec, &bundle.rootfs()).unwrap_or_default();
    let inherited = Inherited {
        is_homeless: !users.lines().any(|user| user.split(':').nth(2) == Some(&uid)),
        oom_score: spec["process"]["oomScoreAdj"].as_i64(),
    };
    spec.get_mut("ociVersion").into_iter().for_each(|version| *version = SPECIFICATION.into());
    spec.get_mut("process").into_iter().for_each(|process| inherited.apply(process));
    spec.get_mut("mounts").and_then(Value::as_array_mut).into_iter().flatten().for_each(keep_restrictions);
    spec.pointer_mut("/linux/resources").into_iter().for_each(omit_unlimited_quota);
    fs::write(bundle.config(), spec.to_string()).cannot("write config.json")?;
    Ok(inherited)
}

/// The limits of an update, in a form that crun takes.
pub(crate) fn limits(resources: &[u8]) -> Result<String> {
    let mut resources: Value = serde_json::from_slice(resources).cannot("read the limits")?;
    omit_unlimited_quota(&mut resources);
    Ok(resources.to_string())
}

/// With cgroup v1, crun 1.8 fails on the quota -1 of a container with processors of its own. A new cgroup has no quota, and a container
/// that has one never loses it.
fn omit_unlimited_quota(resources: &mut Value) {
    if let Some(cpu) = resources.get_mut("cpu").and_then(Value::as_object_mut) {
        cpu.retain(|name, value| name != "quota" || *value != -1);
    }
}

/// crun would lift the restrictions of a writable mount's source, such as `noexec` of `/dev/shm`.
fn keep_restrictions(mount: &mut Value) {
    let has = |name: &str| mount["options"].as_array().is_some_and(|all| all.iter().any(|one| one == name));
    let source = mount["source"].as_str().filter(|_| (has("bind") || has("rbind")) && !has("ro"));
    let Some(source) = source.and_then(|source| statvfs(source).ok()) else { return };
    let kept = RESTRICTIONS.iter().filter(|(flag, _)| source.flags().contains(*flag));
    if let Some(options) = mount["options"].as_array_mut() {
        options.extend(kept.map(|(_, name)| Value::from(*name)));
    }
}

/// The container's `/etc/passwd`. Neither a link nor a device in an image or a volume leads to anything of the machine.
fn users(spec: &Value, rootfs: &Path) -> Option<String> {
    let mounted = |at: &str| {
        let mount = spec["mounts"].as_array()?.iter().rfind(|mount| mount["destination"] == at)?;
        mount["source"].as_str().map(Path::new)
    };
    let (root, path) = match (mounted("/etc/passwd"), mounted("/etc")) {
        (Some(file), _) => (Path::new("/"), file),
        (None, Some(folder)) => (folder, Path::new("passwd")),
        (None, None) => (rootfs, Path::new("etc/passwd")),
    };
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let root =
        nix::fcntl::open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, nix::sys::stat::Mode::empty()).ok()?;
    let found = File::from(openat2(root, path, how).ok()?);
    found.metadata().ok().filter(fs::Metadata::is_file)?;
    let mut bytes = Vec::new();
    let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd())).ok()?;
    file.take(USERS_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The adjusted specification of a container whose root `prepare` fills.
    fn adjusted(spec: Value, prepare: impl FnOnce(&Path)) -> Value {
        let dir = tempfile::tempdir().unwrap();
        let bundle = Bundle(dir.path().to_owned());
        fs::create_dir_all(bundle.rootfs().join("etc")).unwrap();
        prepare(&bundle.rootfs().join("etc/passwd"));
        fs::write(bundle.config(), spec.to_string()).unwrap();
        adjust(&bundle).unwrap();
        serde_json::from_slice(&fs::read(bundle.config()).unwrap()).unwrap()
    }

    #[test]
    fn only_an_unlimited_quota_is_omitted() {
        for (quota, kept) in [(-1, json!({"shares": 2})), (500, json!({"quota": 500, "shares": 2}))] {
            let given = json!({"cpu": {"quota": quota, "shares": 2}});
            let updated: Value = limits(given.to_string().as_bytes()).unwrap().parse().unwrap();
            let created = adjusted(json!({"linux": {"resources": given}}), |_| ());
            assert_eq!([&updated["cpu"], &created["linux"]["resources"]["cpu"]], [&kept; 2]);
        }
    }

    #[test]
    fn a_user_that_the_image_does_not_know_gets_the_root_as_home() {
        let variables = |uid: u32, given: Value, prepare: fn(&Path)| {
            adjusted(json!({"process": {"user": {"uid": uid}, "env": given}}), prepare)["process"]["env"]
                .take()
        };
        let listing = |file: &Path| fs::write(file, "a:x:7:8::/home/a:/bin/sh\n").unwrap();
        assert_eq!(variables(7, json!([]), listing), json!([]));
        assert_eq!(variables(8, json!([]), listing), json!(["HOME=/"]));
        assert_eq!(variables(8, json!(["HOME=/a"]), listing), json!(["HOME=/a"]));
        let link = |file: &Path| std::os::unix::fs::symlink("/etc/passwd", file).unwrap();
        assert_eq!(variables(0, json!([]), link), json!(["HOME=/"]), "the machine's users were read");
        let pipe = |file: &Path| nix::unistd::mkfifo(file, nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(variables(0, json!([]), pipe), json!(["HOME=/"]));
    }
}

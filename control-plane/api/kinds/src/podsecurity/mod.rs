//! Pod Security Standards (KEP-2579): the policy of a namespace, and the violations of a pod. Pure functions.
//!
//! A check is an entry of [`checks::TABLE`] with its level and one function per range of policy versions. A level includes the
//! lower ones, except for checks that its own replace.

mod checks;
#[cfg(test)]
mod tests;

use serde_json::Value;
use skep_object::{FieldError, Path};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Levels, from the least to the most restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Unrestricted.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Enforces hardening best practices.
    Restricted,
}

/// The Kubernetes version whose checks apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// `v1.N`.
    Minor(u32),
    /// `latest`.
    Latest,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Version::Minor(minor) => write!(f, "v1.{minor}"),
            Version::Latest => f.write_str("latest"),
        }
    }
}

impl Level {
    fn parse(text: &str) -> Result<Level, &'static str> {
        match text {
            "privileged" => Ok(Level::Privileged),
            "baseline" => Ok(Level::Baseline),
            "restricted" => Ok(Level::Restricted),
            _ => Err("must be one of privileged, baseline, restricted"),
        }
    }
}

impl Version {
    fn parse(text: &str) -> Result<Version, &'static str> {
        const WRONG: &str = "must be \"latest\" or \"v1.x\"";
        if text == "latest" {
            return Ok(Version::Latest);
        }
        let digits = text.strip_prefix("v1.").ok_or(WRONG)?;
        let plain = digits.bytes().all(|b| b.is_ascii_digit()) && (digits == "0" || !digits.starts_with('0'));
        digits.parse().ok().filter(|_| plain).map(Version::Minor).ok_or(WRONG)
    }
}

/// A level with its version: `restricted:latest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelVersion {
    /// The level.
    pub level: Level,
    /// The version.
    pub version: Version,
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.level, self.version)
    }
}

const UNRESTRICTED: LevelVersion = LevelVersion { level: Level::Privileged, version: Version::Latest };

/// The policy of a namespace, with one level per mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Violations are rejected.
    pub enforce: LevelVersion,
    /// Violations are added to the audit log.
    pub audit: LevelVersion,
    /// Violations cause warnings.
    pub warn: LevelVersion,
}

/// Prefix of the labels, followed by mode or mode and version.
const PREFIX: &str = "pod-security.kubernetes.io/";

impl Policy {
    /// Whether all modes are unrestricted.
    pub fn is_unrestricted(&self) -> bool {
        [self.enforce, self.audit, self.warn].iter().all(|mode| mode.level == Level::Privileged)
    }

    /// The policy in a namespace's labels, and the errors of invalid ones. An invalid level counts as `restricted` for `enforce`
    /// and as `privileged` for `audit` and `warn`; an invalid version counts as `latest`.
    pub fn of_labels(labels: &BTreeMap<Box<str>, Box<str>>) -> (Policy, Vec<FieldError>) {
        let mut policy = Policy { enforce: UNRESTRICTED, audit: UNRESTRICTED, warn: UNRESTRICTED };
        if !labels.keys().any(|key| key.starts_with(PREFIX)) {
            return (policy, Vec::new());
        }
        let mut errors = Vec::new();
        let mut explicit = false;
        let mut seen = BTreeSet::new();
        for (mode, at, fallback) in [
            ("enforce", &mut policy.enforce, Level::Restricted),
            ("audit", &mut policy.audit, Level::Privileged),
            ("warn", &mut policy.warn, Level::Privileged),
        ] {
            let version = format!("{mode}-version");
            let mut refuse = |key: &str, value: &str, why: &str| {
                let path = Path::new("metadata").child("labels").key(&format!("{PREFIX}{key}"));
                errors.push(FieldError::invalid(path, value.into(), why));
            };
            if let Some(text) = labels.get(&*format!("{PREFIX}{mode}")) {
                seen.insert(mode.to_owned());
                let parsed = Level::parse(text);
                explicit |= mode == "enforce" && parsed.is_ok();
                at.level = parsed.unwrap_or(fallback);
                if let Err(why) = parsed {
                    refuse(mode, text, why);
                }
            }
            if let Some(text) = labels.get(&*format!("{PREFIX}{version}")) {
                let parsed = Version::parse(text);
                at.version = parsed.unwrap_or(Version::Latest);
                if let Err(why) = parsed {
                    refuse(&version, text, why);
                }
                seen.insert(version);
            }
        }
        // `warn` defaults to the enforced level if only that is set.
        if explicit && !seen.contains("warn") && policy.enforce.level > policy.warn.level {
            policy.warn.level = policy.enforce.level;
            if !seen.contains("warn-version") {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, errors)
    }
}

/// A violation of a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The reason: `host namespaces`.
    pub reason: &'static str,
    /// Details: `hostNetwork=true`; may be empty.
    pub detail: String,
}

/// The violations of a pod or pod template, baseline checks first, by name. `annotations` are those of its metadata.
pub fn violations(policy: LevelVersion, annotations: Option<&Value>, spec: &Value) -> Vec<Violation> {
    if policy.level == Level::Privileged {
        return Vec::new();
    }
    let minor = match policy.version {
        Version::Minor(minor) => minor,
        Version::Latest => u32::MAX,
    };
    let applicable: Vec<(&checks::Check, &checks::Versioned)> = checks::TABLE
        .iter()
        .filter(|check| check.level <= policy.level)
        .filter_map(|check| Some((check, check.versions.iter().rev().find(|v| v.from <= minor)?)))
        .collect();
    let pod = checks::Pod::new(annotations, spec);
    let replaced = |id: &str| applicable.iter().any(|(check, _)| check.replaces == Some((id, policy.level)));
    let effective = applicable.iter().filter(|(check, _)| !replaced(check.id));
    effective.filter_map(|(_, versioned)| (versioned.check)(&pod)).collect()
}

/// The violations with their details in one line.
pub fn detailed(violations: &[Violation]) -> String {
    let one = |v: &Violation| match v.detail.as_str() {
        "" => v.reason.to_owned(),
        detail => format!("{} ({detail})", v.reason),
    };
    violations.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// The reasons in one line.
pub fn reasons(violations: &[Violation]) -> String {
    violations.iter().map(|v| v.reason).collect::<Vec<_>>().join(", ")
}

/// Whether an update of a pod's spec may change its violations: a change of containers or images.
pub fn may_change_violations(new: &Value, old: &Value) -> bool {
    let list = |spec: &'_ Value, key: &str| -> Vec<(String, String)> {
        let text =
            |c: &Value, field: &str| c.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
        let all = spec.get(key).and_then(Value::as_array).into_iter().flatten();
        all.map(|c| (text(c, "name"), text(c, "image"))).collect()
    };
    let differ = |key: &str| {
        let (new, old) = (list(new, key), list(old, key));
        new.len() != old.len() || new.iter().zip(&old).any(|(new, old)| new.1 != old.1)
    };
    let before = list(old, "ephemeralContainers");
    differ("containers")
        || differ("initContainers")
        || list(new, "ephemeralContainers").iter().any(|container| !before.contains(container))
}

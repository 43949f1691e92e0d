//! Settings from `/etc/skep/config.yaml` and `config.yaml.d/*.yaml`, and from flags of `skep init` and `skep join`. Their keys are the
//! names of the daemons' flags.

mod files;
mod yaml;

pub use skep_settings::{Daemon, KEYS, Key, Kind, Scope, find, value};

use anyhow::{Result, anyhow, bail};
use skep_settings::pod_network::{self, NetworkMode};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use yaml::Value;

/// Where a value was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// On a command line.
    Flag,
    /// In a file, in this line.
    File(PathBuf, usize),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Flag => f.write_str("command line"),
            Origin::File(file, line) => write!(f, "{} line {line}", file.display()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Setting {
    values: Vec<String>,
    origin: Origin,
}

/// Values by key. Missing keys have their defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings(BTreeMap<&'static str, Setting>);

impl Settings {
    /// Adds the settings in the text of a file.
    ///
    /// # Errors
    /// Names file, line and key.
    pub fn add_text(&mut self, text: &str, file: &Path) -> Result<()> {
        let at = |line: usize| Origin::File(file.to_owned(), line);
        for (number, line) in text.lines().enumerate() {
            // Comments may have any character.
            let code = line.split('#').next().unwrap_or_default();
            value::check(code).map_err(|what| anyhow!("{} {what}", at(number + 1)))?;
        }
        let entries = yaml::read(text).map_err(|(line, what)| anyhow!("{}: {what}", at(line)))?;
        for entry in entries {
            let origin = at(entry.line);
            let Some(key) = find(&entry.key) else { bail!("{origin}: {}", unknown(&entry.key)) };
            let values = values(key, entry.value).map_err(|what| anyhow!("{origin}: {} {what}", key.name))?;
            if let Some(values) = values {
                self.put(key, values, origin)?;
            }
        }
        Ok(())
    }

    /// Sets a key, as on a command line.
    ///
    /// # Errors
    /// When the key is unknown or the value invalid.
    pub fn set<V: Into<String>>(&mut self, name: &str, values: impl IntoIterator<Item = V>) -> Result<()> {
        let Some(key) = find(name) else { bail!("{}", unknown(name)) };
        self.put(key, values.into_iter().map(Into::into).collect(), Origin::Flag)
    }

    fn put(&mut self, key: &'static Key, values: Vec<String>, origin: Origin) -> Result<()> {
        let values = value::read(key.kind, &values).map_err(|what| match &origin {
            Origin::Flag => anyhow!("--{} {what}", key.name),
            file @ Origin::File(..) => anyhow!("{file}: {} {what}", key.name),
        })?;
        // As for kubeadm and the kubelet, 0.0.0.0 stands for the default.
        let is_default = |address: &String| address.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        let has_default_address =
            matches!(key.name, "advertise-address" | "node-ip") && values.iter().all(is_default);
        // No machine works without addresses and ranges: if none are set, the default applies.
        let is_unset = values.is_empty() && matches!(key.kind, Kind::Addresses | Kind::Ranges);
        if has_default_address || is_unset {
            self.0.remove(key.name);
            return Ok(());
        }
        self.0.insert(key.name, Setting { values, origin });
        Ok(())
    }

    /// Gives a key its default again.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Adds other settings, which take precedence.
    pub fn extend(&mut self, others: Settings) {
        self.0.extend(others.0);
    }

    /// The values of a key; none if it is not set.
    #[must_use]
    pub fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], |setting| &setting.values)
    }

    /// The value of a key, if it is set. Several values are joined with commas.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|setting| setting.values.join(","))
    }

    /// The value of a key, or else its default in the table of settings.
    #[must_use]
    pub fn text_or_default(&self, name: &str) -> String {
        self.text(name).unwrap_or_else(|| skep_settings::default_of(name).to_owned())
    }

    /// The port that a key sets, or else its default; 0 for a key that is not a port.
    #[must_use]
    pub fn port(&self, name: &str) -> u16 {
        self.text_or_default(name).parse().unwrap_or_default()
    }

    /// Whether pod traffic between nodes is encrypted.
    #[must_use]
    pub fn encrypts_pods(&self) -> bool {
        self.text_or_default("pod-encryption") == "wireguard"
    }

    /// What Skep does for the network of this machine.
    ///
    /// # Errors
    /// When a setting cannot work in that mode.
    pub fn network_mode(&self) -> Result<NetworkMode> {
        NetworkMode::read(|name| self.text(name).filter(|text| !text.is_empty())).map_err(anyhow::Error::msg)
    }

    /// Whether another CNI plugin connects the pods.
    #[must_use]
    pub fn has_external_network(&self) -> bool {
        self.text_or_default(pod_network::NETWORK) == "external"
    }

    /// Whether `server-args` has the flag of a key. The server refuses a flag that it gets twice.
    #[must_use]
    pub fn has_server_argument(&self, name: &str) -> bool {
        let flags = self.values("server-args").iter().filter_map(|argument| argument.strip_prefix("--"));
        flags.map(|flag| flag.split('=').next()).any(|flag| flag == Some(name))
    }

    /// Where a key was set.
    #[must_use]
    pub fn origin(&self, name: &str) -> Option<&Origin> {
        self.0.get(name).map(|setting| &setting.origin)
    }

    /// Whether nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The settings that are flags of a daemon.
    #[must_use]
    pub fn flags(&self, daemon: Daemon) -> Vec<String> {
        let mut flags = Vec::new();
        for key in KEYS.iter().filter(|key| key.to.contains(&daemon)) {
            let Some(setting) = self.0.get(key.name) else { continue };
            let flag = format!("--{}", key.name);
            match key.kind {
                Kind::Count => {
                    let times = setting.values.first().and_then(|value| value.parse().ok()).unwrap_or(0);
                    flags.extend(std::iter::repeat_n("-v".to_owned(), times));
                }
                // Without an address there is no flag.
                Kind::AddressWithPort if setting.values.iter().all(String::is_empty) => {}
                Kind::List => {
                    flags.extend(setting.values.iter().flat_map(|value| [flag.clone(), value.clone()]))
                }
                // The daemons read an empty text as an invalid value, not as none.
                Kind::Joined | Kind::Labels | Kind::Networks | Kind::Pairs | Kind::Taints
                    if setting.values.is_empty() => {}
                _ => flags.extend([flag, setting.values.join(",")]),
            }
        }
        flags
    }

    /// The settings as YAML, which [`Settings::add_text`] reads.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut text = String::new();
        for (name, setting) in &self.0 {
            // JSON strings and lists are valid YAML.
            let quoted: Vec<String> = setting
                .values
                .iter()
                .map(|value| serde_json::Value::from(value.as_str()).to_string())
                .collect();
            let several = find(name).is_some_and(|key| key.kind.takes_several());
            let value = if several { format!("[{}]", quoted.join(", ")) } else { quoted.join("") };
            text.push_str(&format!("{name}: {value}\n"));
        }
        text
    }
}

/// The name of a setting that is most similar to an unknown name.
fn nearest(name: &str) -> Option<&'static str> {
    let plain = name.trim_start_matches('-').replace('_', "-").to_lowercase();
    if let Some(key) = find(&plain) {
        return Some(key.name);
    }
    let names = KEYS.iter().flat_map(|key| std::iter::once(key.name).chain(key.aliases.iter().copied()));
    names
        .map(|known| (strsim::jaro_winkler(&plain, known), known))
        .filter(|(likeness, _)| *likeness > 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known)
}

fn unknown(name: &str) -> String {
    match nearest(name) {
        Some(known) => format!("there is no setting {name:?}; did you mean {known}?"),
        None => format!("there is no setting {name:?}; `skep config` lists them all"),
    }
}

/// The values of a key in a file; none for `null`.
fn values(key: &Key, value: Value) -> Result<Option<Vec<String>>, String> {
    let scalar = |value: Value| match value {
        Value::Scalar(text) => Ok(text),
        _ => Err("takes a list of strings".to_owned()),
    };
    match value {
        Value::Null => Ok(None),
        Value::Scalar(text) => Ok(Some(vec![text])),
        Value::List(list) if key.kind.takes_several() => {
            let mut all = Vec::new();
            for entry in list {
                match entry {
                    Value::Map(map) => all.extend(pairs(key, map)?),
                    entry => all.push(scalar(entry)?),
                }
            }
            Ok(Some(all))
        }
        Value::List(list) => match <[Value; 1]>::try_from(list) {
            Ok([Value::Scalar(text)]) => Ok(Some(vec![text])),
            _ => Err(format!("takes one value, not a list ({})", value::form(key.kind))),
        },
        Value::Map(map) => pairs(key, map).map(Some),
    }
}

/// The values of a mapping, as `name=value`.
fn pairs(key: &Key, map: Vec<(String, Value)>) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    for (name, value) in map {
        match (key.kind, value) {
            (Kind::Labels | Kind::Pairs | Kind::Mirrors, Value::Scalar(text)) => {
                all.push(format!("{name}={text}"));
            }
            (Kind::Labels, Value::Null) => all.push(format!("{name}=")),
            (Kind::Mirrors, Value::List(urls)) => {
                for url in urls {
                    let Value::Scalar(url) = url else { return Err("takes a list of strings".to_owned()) };
                    all.push(format!("{name}={url}"));
                }
            }
            _ => return Err(format!("takes a value, not a mapping ({})", value::form(key.kind))),
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests;

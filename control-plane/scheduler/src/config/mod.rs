//! Reads kube-scheduler's `KubeSchedulerConfiguration`. Everything in the file either takes effect or is refused by name.
//!
//! Pure: the caller reads the file.

mod arguments;
mod plugins;
#[cfg(test)]
mod tests;

use crate::core::profile::{Backoff, Config, NAME, Profile};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::ops::RangeInclusive;
use std::time::Duration;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";

/// Fields about the process of kube-scheduler.
const OF_PROCESS: [&str; 6] = [
    "clientConnection",
    "delayCacheUntilActive",
    "enableContentionProfiling",
    "enableProfiling",
    "leaderElection",
    "parallelism",
];

const MAX_BACKOFF_SECONDS: i64 = 24 * 3600;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    profiles: Vec<Value>,
    percentage_of_nodes_to_score: i64,
    pod_initial_backoff_seconds: Option<i64>,
    pod_max_backoff_seconds: Option<i64>,
    extenders: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ProfileEntry {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<i64>,
    plugins: plugins::Plugins,
    plugin_config: Vec<PluginConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfig {
    name: String,
    args: Option<Value>,
}

impl Config {
    /// Reads the YAML or JSON of a `KubeSchedulerConfiguration`.
    ///
    /// # Errors
    /// Name the field that is invalid or that Skep cannot honour, and the remedy.
    pub fn parse(text: &str) -> Result<Self, String> {
        read(skep_client::text::parse(text)?).map_err(|why| {
            format!(
                "{why}; correct the file, or run kube-scheduler with the file and start Skep with --scheduler=false"
            )
        })
    }
}

fn read(mut tree: Value) -> Result<Config, String> {
    if tree["apiVersion"] != API_VERSION || tree["kind"] != KIND {
        return Err(format!("apiVersion must be {API_VERSION}, and kind must be {KIND}"));
    }
    remove_nulls(&mut tree);
    if let Some(field) = OF_PROCESS.iter().find(|field| tree.get(**field).is_some()) {
        return Err(format!("{field} is about the process of kube-scheduler, so remove the field"));
    }
    let mut file: File = decode(&tree)?;
    if !file.extenders.is_empty() {
        return Err("extenders: Skep does not call extenders".to_owned());
    }
    let seconds = |field: &str, given: Option<i64>, default: Duration, least: Duration| {
        let [default, least] = [default, least].map(|time| time.as_secs().cast_signed());
        let seconds = within(field, given.unwrap_or(default), least..=MAX_BACKOFF_SECONDS);
        seconds.map(|seconds| Duration::from_secs(seconds.unsigned_abs()))
    };
    let Backoff { initial, max } = Backoff::DEFAULT;
    let initial = seconds("podInitialBackoffSeconds", file.pod_initial_backoff_seconds, initial, initial)?;
    let max = seconds("podMaxBackoffSeconds", file.pod_max_backoff_seconds, max, initial)?;
    percentage(file.percentage_of_nodes_to_score)?;
    if file.profiles.is_empty() {
        file.profiles.push(json!({}));
    }
    let mut config = Config { profiles: Vec::new(), backoff: Backoff { initial, max } };
    for (position, entry) in file.profiles.iter().enumerate() {
        let profile = profile(entry, &file).map_err(|why| format!("profiles[{position}]: {why}"))?;
        if config.serves(&profile.name) {
            return Err(format!(
                "profiles[{position}]: another profile has the schedulerName {}",
                profile.name
            ));
        }
        config.profiles.push(profile);
    }
    Ok(config)
}

fn profile(entry: &Value, file: &File) -> Result<Profile, String> {
    let entry: ProfileEntry = decode(entry)?;
    let name = entry.scheduler_name.or_else(|| (file.profiles.len() == 1).then(|| NAME.to_owned()));
    let mut profile = Profile {
        name: name.filter(|name| !name.is_empty()).ok_or("schedulerName is missing")?,
        percentage: percentage(
            entry.percentage_of_nodes_to_score.unwrap_or(file.percentage_of_nodes_to_score),
        )?,
        ..Profile::default()
    };
    entry.plugins.apply(&mut profile).map_err(|why| format!("plugins.{why}"))?;
    for (position, PluginConfig { name, args }) in entry.plugin_config.iter().enumerate() {
        if entry.plugin_config[..position].iter().any(|earlier| earlier.name == *name) {
            return Err(format!("pluginConfig has {name} twice"));
        }
        let args = args.clone().unwrap_or_else(|| json!({}));
        arguments::apply(name, args, &mut profile).map_err(|why| format!("pluginConfig of {name}: {why}"))?;
    }
    Ok(profile)
}

fn percentage(given: i64) -> Result<usize, String> {
    within("percentageOfNodesToScore", given, 0..=100).map(|percentage| percentage.unsigned_abs() as usize)
}

/// A field without a value is like a missing one.
fn remove_nulls(tree: &mut Value) {
    match tree {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

fn decode<T: DeserializeOwned>(tree: &Value) -> Result<T, String> {
    T::deserialize(tree).map_err(|error| error.to_string())
}

fn within(field: &str, number: i64, range: RangeInclusive<i64>) -> Result<i64, String> {
    if range.contains(&number) {
        return Ok(number);
    }
    Err(format!("{field} must be from {} to {}, not {number}", range.start(), range.end()))
}

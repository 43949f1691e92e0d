//! The flags, variables and files from which k3s takes its configuration.

use crate::setup;
use anyhow::{Context, Result};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;
use skep_configuration::settings::find;
use skep_configuration::{Paths, Settings, text};
use skep_foreign_flags::{K3S_SHORT, Translation, plain};
use skep_local_node::entries;
use skep_setup::flags::AllSettings;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The folder with further configuration of the kubelet.
const KUBELET_FOLDER: &str = "/var/lib/rancher/k3s/agent/etc/kubelet.conf.d";

/// The flags of k3s, and Skep's settings.
#[derive(Debug, Default)]
pub struct Flags {
    of_k3s: Vec<(&'static str, String)>,
    settings: Settings,
}

fn names() -> impl Iterator<Item = &'static str> {
    skep_foreign_flags::k3s_flags().into_iter().filter(|name| find(name).is_none())
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let flags = names().map(|name| {
            let flag = Arg::new(name).long(name).hide(true).action(ArgAction::Append);
            // The value of these is a flag itself.
            if name.ends_with("-arg") {
                flag.allow_hyphen_values(true)
            } else {
                flag.num_args(0..=1).default_missing_value("true")
            }
        });
        let command = AllSettings::augment_args(command).args(flags).args_override_self(true);
        K3S_SHORT
            .iter()
            .fold(command, |command, (short, name)| command.mut_arg(name, |flag| flag.short(*short)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let values = |name| {
            matches.get_many::<String>(name).into_iter().flatten().map(move |value| (name, value.clone()))
        };
        Ok(Flags {
            of_k3s: names().flat_map(values).collect(),
            settings: AllSettings::from_arg_matches(matches)?.0,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|flags| *self = flags)
    }
}

impl Flags {
    fn after(&self, mut translation: Translation) -> Translation {
        self.of_k3s.iter().for_each(|(name, value)| translation.k3s_flag(name, value));
        translation
    }

    /// As in k3s, flags take precedence over files, and files over variables.
    fn translate(
        &self,
        paths: &Paths,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Translation> {
        let mut translation = Translation::default();
        variables.for_each(|(name, value)| translation.k3s_variable(&name, &value));
        let named = self.after(translation.clone()).k3s_value("config").map(|file| paths.at(file));
        let file = named.clone().unwrap_or_else(|| paths.at("/etc/rancher/k3s/config.yaml"));
        for file in files_in(&paths.at(KUBELET_FOLDER), &["conf"]) {
            // k3s writes this one itself.
            if !file.ends_with("00-k3s-defaults.conf") {
                translation.document(&parse::<Value>(&file)?);
            }
        }
        for (name, values) in configuration(&file, named.is_some())? {
            values.iter().for_each(|(file, value)| translation.k3s_key(file, &name, value));
        }
        Ok(self.after(translation))
    }

    /// Whether a server is to be a node, too.
    pub(crate) fn wants_node(&self, paths: &Paths) -> Result<bool> {
        Ok(self
            .translate(paths, variables())?
            .k3s_value("disable-agent")
            .is_none_or(|value| value == "false"))
    }
}

/// The variables of this process.
pub(super) fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
}

/// What all inputs mean together.
pub(super) struct Inputs {
    pub(super) translation: Translation,
    /// The settings of the command line.
    pub(super) flags: Settings,
    /// The others.
    pub(super) defaults: Settings,
}

impl Inputs {
    pub(super) fn read(
        paths: &Paths,
        flags: &Flags,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Self> {
        let translation = flags.translate(paths, variables)?;
        let mut defaults = setup::settings(&translation)?;
        let mut saved = Settings::default();
        for name in flags.after(Translation::default()).settings().into_keys() {
            saved.set(name, defaults.values(name))?;
            defaults.remove(name);
        }
        saved.extend(flags.settings.clone());
        Ok(Inputs { translation, flags: saved, defaults })
    }
}

/// The files of a folder that have one of these extensions, in order.
fn files_in(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut files: Vec<_> = entries::paths(dir).collect();
    files.retain(|file| {
        file.extension().is_some_and(|end| extensions.iter().any(|one| end.eq_ignore_ascii_case(one)))
    });
    files.sort();
    files
}

/// Reads a file in which the last one of repeated keys counts.
fn parse<T: DeserializeOwned>(file: &Path) -> Result<T> {
    // The parser's own messages quote the line, which may have the token.
    let parsed = skep_client::text::parse_with(&text::read(file)?, DuplicateKeyPolicy::LastWins);
    parsed.map_err(anyhow::Error::msg).with_context(|| format!("correct {}", file.display()))
}

/// The keys whose digits must stay as they are written.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Texts {
    token: Option<String>,
    agent_token: Option<String>,
}

/// The keys of a file and of those in `FILE.d`, each value with its file. A later file replaces the values of a key, or adds to them with `KEY+`.
fn configuration(file: &Path, must_exist: bool) -> Result<BTreeMap<String, Vec<(PathBuf, String)>>> {
    let more = files_in(&file.with_added_extension("d"), &["yaml", "yml"]);
    let first = Some(file.to_owned()).filter(|file| file.exists() || (must_exist && more.is_empty()));
    let mut all = BTreeMap::<String, Vec<_>>::new();
    for file in first.into_iter().chain(more) {
        let mut keys = parse::<Option<BTreeMap<String, Value>>>(&file)?.unwrap_or_default();
        let Texts { token, agent_token } = parse::<Option<Texts>>(&file)?.unwrap_or_default();
        for (name, text) in [("token", token), ("agent-token", agent_token)] {
            keys.extend(text.map(|text| (name.to_owned(), text.into())));
        }
        for (name, value) in keys {
            let values = all.entry(name.trim_end_matches('+').to_owned()).or_default();
            values.retain(|_| name.ends_with('+'));
            values.extend(
                value
                    .as_array()
                    .map_or(std::slice::from_ref(&value), Vec::as_slice)
                    .iter()
                    .map(|value| (file.clone(), plain(value))),
            );
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_configuration::files;

    fn read(line: &str, variables: &[(&str, &str)], files: &[(&str, &str)]) -> Result<Inputs, String> {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        for (file, text) in files {
            files::replace(&paths.at(file), text.as_bytes(), 0o600).unwrap();
        }
        let command = Flags::augment_args(Command::new("server").no_binary_name(true));
        let matches =
            command.try_get_matches_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        let variables = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        Inputs::read(&paths, &Flags::from_arg_matches(&matches).unwrap(), variables)
            .map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn flags_become_settings_have_no_effect_or_are_refused_by_name() {
        let line = "--disable=traefik,servicelb --kubelet-arg=max-pods=7 --kube-apiserver-arg --service-node-port-range=80-90 --token a \
                    --node-label a=b --snapshotter=native --disable-helm-controller --disable-network-policy --tls-san=a --cluster-init";
        let yaml = read(line, &[], &[]).unwrap().flags.to_yaml();
        for part in ["load-balancer: \"off\"", "max-pods: \"7\"", "80-90", "a=b", "tls-san"] {
            assert!(yaml.contains(part), "{part}: {yaml}");
        }
        for (line, name) in [
            ("--kubelet-arg=read-only-port=1", "read-only-port"),
            ("--made-up", "--made-up"),
            ("--docker", "--docker"),
            ("-c /missing.yaml", "missing.yaml"),
        ] {
            assert!(read(line, &[], &[]).err().unwrap().contains(name), "{line}");
        }
    }

    #[test]
    fn flags_take_precedence_over_files_and_files_over_variables() {
        let variables = [
            ("K3S_NODE_NAME", "a"),
            ("K3S_TOKEN", "a"),
            ("K3S_KUBECONFIG_MODE", "644"),
            ("K3S_CONFIG_FILE", "/k.yaml"),
        ];
        let files = [
            ("/k.yaml", "token: b\nnode-label: [a=b]\ntls-san: [old]\nkubelet-arg: [max-pods=7]\n"),
            ("/k.yaml.d/1.yaml", "node-label+: c=d\ntls-san: [new]\nnode-name: b\n"),
            ("/k.yaml.d/2.yaml", "# empty\n"),
        ];
        let inputs = read("-t c --kubelet-arg max-pods=8", &variables, &files).unwrap();
        assert_eq!(
            ["token", "write-kubeconfig-mode"].map(|name| inputs.translation.k3s_value(name)),
            [Some("c"), Some("644")]
        );
        assert_eq!(inputs.flags.to_yaml(), "max-pods: \"8\"\n");
        assert_eq!(
            inputs.defaults.to_yaml(),
            "node-labels: [\"a=b\", \"c=d\"]\nnode-name: \"b\"\ntls-san: [\"new\"]\n"
        );
        for (text, cause) in [("made-up: 1", "config.yaml: made-up"), ("token: [secret", "config.yaml")] {
            let error = read("", &[], &[("/etc/rancher/k3s/config.yaml", text)]).err().unwrap();
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn files_are_read_as_k3s_reads_them() {
        let kubelet = |name: &str| format!("{KUBELET_FOLDER}/{name}");
        let files = [
            (
                "/etc/rancher/k3s/config.yaml",
                "flannel-backend: none\ndisable-kube-proxy: true\nnode-name: a\nnode-name: b\n",
            ),
            ("/etc/rancher/k3s/config.yaml.d/3.YAML", "disable: [traefik]\n"),
            (&kubelet("00-k3s-defaults.conf"), "kind: KubeletConfiguration\nreadOnlyPort: 1\n"),
            (&kubelet("10.conf"), "kind: KubeletConfiguration\nmaxPods: 7\n"),
        ];
        let inputs = read("--flannel-backend=vxlan --disable-kube-proxy=0", &[], &files).unwrap();
        assert_eq!(inputs.defaults.to_yaml(), "gateway: \"false\"\nmax-pods: \"7\"\nnode-name: \"b\"\n");
    }

    #[test]
    fn a_token_of_digits_keeps_its_text() {
        for digits in ["0123456", "12345678901234567890123", "1e3"] {
            let text = format!("token: a\ntoken: {digits}\nagent-token: {digits}\n");
            let inputs = read("", &[], &[("/etc/rancher/k3s/config.yaml", &text)]).unwrap();
            assert_eq!(
                ["token", "agent-token"].map(|name| inputs.translation.k3s_value(name)),
                [Some(digits); 2]
            );
        }
    }

    #[test]
    fn an_error_in_the_file_does_not_ask_for_a_node() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        files::replace(&paths.at("/etc/rancher/k3s/config.yaml"), b"a: [", 0o600).unwrap();
        assert!(Flags::default().wants_node(&paths).unwrap_err().to_string().contains("config.yaml"));
    }
}

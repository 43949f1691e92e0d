//! Finds the mirrors and TLS settings that containerd does not see. containerd reads its files at each pull, and other programs, such as
//! Spegel, replace them.

use super::registries_yaml;
use skep_configuration::registries::{self, OTHERS, REFUSED};
use skep_configuration::{Paths, Settings};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// Where Spegel keeps the files that it has replaced, until it is uninstalled.
const SPEGEL_BACKUP: &str = "_backup";

/// Names the registries whose settings are not in effect, with the cause and the remedy.
pub fn warnings(paths: &Paths, settings: &Settings) -> Vec<String> {
    if paths.machine_runtime().exists() {
        return Vec::new();
    }
    let wanted = match registries_yaml::read(paths) {
        Ok(file) => file.hosts.with_mirrors(settings.values("registry-mirrors")),
        Err(error) => return vec![format!("containerd will not start again: {error:#}")],
    };
    let (dir, mut by_cause) = (paths.registries(), BTreeMap::<String, Vec<String>>::new());
    for (registry, text) in wanted.files() {
        let own = file_of(&dir, &registry);
        let found =
            own.clone().or_else(|| file_of(&dir, OTHERS)).and_then(|file| skep_base::text::read(&file).ok());
        let [found, wanted] = [found.unwrap_or_default(), text].map(|text| text.parse().unwrap_or_default());
        if includes(&found, &wanted) {
            continue;
        }
        let cause = match own.filter(|file| file.exists()).map(|file| (registries::is_own(&file), file)) {
            None | Some((Ok(false), _)) if dir.join(SPEGEL_BACKUP).exists() => format!(
                "Spegel has replaced the files in {}. Uninstall it, install it with spegel.containerdMirrorAdd=false, and make \
                 http://NODE-IP:30020 the first mirror in Skep's settings",
                dir.display()
            ),
            Some((Ok(false), file)) => format!(
                "{} was not written by skep. Add them to that file, or remove it and run `systemctl restart skep-containerd`",
                file.display()
            ),
            Some((Err(error), _)) => format!("{error:#}"),
            None | Some((Ok(true), _)) => "run `systemctl restart skep-containerd`".to_owned(),
        };
        by_cause.entry(cause).or_default().push(if registry == OTHERS {
            "\"*\"".to_owned()
        } else {
            registry
        });
    }
    let warning = |(cause, names): (String, Vec<String>)| {
        format!("mirrors or TLS settings of {} are not in effect: {cause}", names.join(", "))
    };
    by_cause.into_iter().map(warning).collect()
}

/// The file that containerd reads for a registry with a directory of its own. It prefers `HOST_PORT_` to `HOST:PORT`.
fn file_of(dir: &Path, registry: &str) -> Option<PathBuf> {
    let escaped = registry.rsplit_once(':').map(|(host, port)| dir.join(format!("{host}_{port}_")));
    let found = escaped.into_iter().chain([dir.join(registry)]).find(|dir| dir.exists())?;
    Some(found.join("hosts.toml"))
}

/// Whether a table has all mirrors and TLS settings of another one.
fn includes(found: &Table, wanted: &Table) -> bool {
    let is_refused = |server: Option<&Value>| server.and_then(Value::as_str) == Some(REFUSED);
    wanted.iter().all(|(key, wanted)| match (found.get(key), wanted) {
        (found, _) if key == "server" && is_refused(found) != is_refused(Some(wanted)) => false,
        // Their defaults do the same.
        _ if key == "server" || key == "capabilities" => true,
        (Some(Value::Table(found)), Value::Table(wanted)) => includes(found, wanted),
        (None, Value::Table(wanted)) => wanted.is_empty(),
        (Some(Value::Array(all)), Value::String(_)) => all.contains(wanted),
        (found, _) => found == Some(wanted),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_containerd_does_not_see_are_named_with_the_cause() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let dir = paths.registries();
        let put = |file: PathBuf, text: &str| {
            skep_configuration::files::replace(&file, text.as_bytes(), 0o644).unwrap()
        };
        let said = || warnings(&paths, &Settings::default()).join("\n");
        let says = |text: &str| assert!(said().contains(text), "{text}: {}", said());
        put(paths.at("/ca"), "");
        let yaml = "mirrors: {docker.io: {endpoint: [m]}}\nconfigs: {'r:5000': {tls: {ca_file: /ca}}}";
        put(paths.registries_yaml(), yaml);
        says("of docker.io, r:5000 are not in effect: run `systemctl restart");
        registries::write(&dir, &registries_yaml::read(&paths).unwrap().hosts).unwrap();
        assert_eq!(said(), "");

        for text in ["ca = '/other'", "[", ""] {
            put(dir.join("r_5000_/hosts.toml"), text);
            says("r_5000_/hosts.toml was not written by skep");
        }
        put(dir.join("r_5000_/hosts.toml"), "ca = ['/other', '/ca']");
        assert_eq!(said(), "");

        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::create_dir_all(dir.join(SPEGEL_BACKUP)).unwrap();
        put(dir.join("_default/hosts.toml"), "[host.'http://peer']");
        says("of docker.io, r:5000 are not in effect: Spegel");
        put(dir.join("_default/hosts.toml"), "[host.'http://peer']\n[host.'https://m']");
        says("of r:5000 are not in effect: Spegel");

        std::fs::remove_dir_all(&dir).unwrap();
        put(paths.registries_yaml(), "mirrors: {a: {endpoint: [m], rewrite: {b: c}}}");
        let hosts = registries_yaml::read(&paths).unwrap().hosts;
        registries::write(&dir, &registries::Registries { refused: [].into(), ..hosts.clone() }).unwrap();
        says("of a are not in effect: run `systemctl restart");
        registries::write(&dir, &hosts).unwrap();
        assert_eq!(said(), "");

        put(paths.registries_yaml(), "mirror: {}");
        says("will not start again");
        put(paths.machine_runtime(), "");
        assert_eq!(said(), "");
    }
}

//! `docs/configuration.md` lists every setting.

use skep_configuration::settings::{KEYS, Key, Kind, Scope};
use skep_reference::page;

#[test]
fn settings_are_documented() {
    let rows: Vec<[String; 5]> = KEYS.iter().map(row).collect();
    page::check("Settings", &page::table(&["key", "value", "default", "applies to", "meaning"], &rows));
}

fn row(key: &Key) -> [String; 5] {
    let name = std::iter::once(&key.name).chain(key.aliases).map(|name| format!("`{name}`"));
    let value = match key.kind {
        Kind::Number(least, most) => format!("{least} to {most}"),
        Kind::Count => "0, 1 or 2".to_owned(),
        Kind::Choice(words) => words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", "),
        _ if key.value_name == "LIST" => "a list".to_owned(),
        kind if kind.takes_several() => format!("`{}`, or a list", key.value_name),
        _ => format!("`{}`", key.value_name),
    };
    let scope = match key.scope {
        Scope::Fixed => "the cluster, at `skep init`",
        Scope::Cluster if key.is_live => "the cluster, at once",
        Scope::Cluster => "the cluster",
        Scope::Shared => "the cluster, from a server",
        Scope::Alike => "all servers alike",
        Scope::Server => "the server",
        Scope::Inherited | Scope::Machine => "each machine",
    };
    let daemons = key.to.iter().chain(key.also).map(|daemon| format!("`{}`", daemon.program()));
    let default = key.default.map(|default| format!("`{default}`")).unwrap_or_default();
    let to = daemons.collect::<Vec<_>>().join(", ");
    let read_by = if to.is_empty() { scope.to_owned() } else { format!("{scope}: {to}") };
    [name.collect::<Vec<_>>().join(", "), value, default, read_by, page::sentence(key.help)]
}

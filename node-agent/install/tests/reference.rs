//! `docs/configuration.md` lists every setting.

use skep::settings::{Daemon, KEYS, Key, Kind, Scope};
use skep_reference::page;

#[test]
fn settings_are_documented() {
    let rows: Vec<[String; 4]> = KEYS.iter().map(row).collect();
    page::check("Settings", &page::table(&["key", "value", "read by", "meaning"], &rows));
}

fn row(key: &Key) -> [String; 4] {
    let name = std::iter::once(&key.name).chain(key.aliases).map(|name| format!("`{name}`"));
    let value = match key.kind {
        Kind::Number(least, most) => format!("{least} to {most}"),
        Kind::Count => "0, 1 or 2".to_owned(),
        Kind::Choice(words) => words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", "),
        kind if kind.takes_several() => format!("`{}`, or a list", kind.placeholder()),
        kind => format!("`{}`", kind.placeholder()),
    };
    let scope = match key.scope {
        Scope::Cluster => "the cluster, at `skep init`",
        Scope::Server => "the server",
        Scope::Machine => "each machine",
    };
    let daemons = key.to.iter().map(|daemon| match daemon {
        Daemon::Server => "`skep-server`",
        Daemon::Agent => "`skep-agent`",
        Daemon::Dns => "`skep-dns`",
    });
    let to = daemons.collect::<Vec<_>>().join(", ");
    let read_by = if to.is_empty() { scope.to_owned() } else { format!("{scope}: {to}") };
    [name.collect::<Vec<_>>().join(", "), value, read_by, page::sentence(key.help)]
}

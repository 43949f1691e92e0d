//! What the files of this machine's own server say about its part in a cluster of several servers.

use crate::record::Record;
use skep_configuration::Paths;

/// The first format of a store whose data has several copies.
const REPLICATED: u32 = 3;
/// ID of the server that created its cluster. An earlier version wrote no file with it.
const FOUNDER: &str = "0000000000000001";

/// Whether this machine's server has data, or a part of it.
fn has_data(paths: &Paths) -> bool {
    ["format", "log", "checkpoint", "restore"].iter().any(|name| paths.store().join(name).exists())
}

/// Whether the data that this machine's server had is gone, for example because its disk is not mounted. With its keys, the server would
/// begin an empty cluster at the address of the former one, and nodes that connect there would end their pods.
pub fn has_lost_data(paths: &Paths, record: &Record) -> bool {
    (record.complete || record.joined.is_some()) && !paths.joining().exists() && !has_data(paths)
}

/// Whether the cluster of this machine's server has, or had, several servers.
pub fn is_replicated(paths: &Paths) -> bool {
    let text = std::fs::read_to_string(paths.store().join("format")).unwrap_or_default();
    let format = text.trim().strip_prefix("skep-store ").and_then(|number| number.parse::<u32>().ok());
    format.is_some_and(|format| format >= REPLICATED)
}

/// Whether the other servers have removed this machine's one. Then it does not start any more.
pub fn was_removed(paths: &Paths) -> bool {
    let text = std::fs::read_to_string(paths.store().join("member")).unwrap_or_default();
    text.lines().nth(3) == Some("removed")
}

/// The ID of this machine's server in its cluster; none if it has no data.
pub fn id(paths: &Paths, record: &Record) -> Option<String> {
    match std::fs::read_to_string(paths.store().join("member")) {
        Ok(text) => text.lines().nth(1).map(str::to_owned),
        Err(_) => (record.is_founder() && has_data(paths)).then(|| FOUNDER.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Role;
    use skep_configuration::{Cluster, Node, Settings, files};

    #[test]
    fn a_server_that_has_not_joined_yet_is_not_taken_for_the_first_one() {
        let dir = std::env::temp_dir().join(format!("skep-member-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let cluster = Cluster::from_settings(&Settings::default()).unwrap();
        let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
        let first = Record::new(Role::Server, node, "https://192.0.2.1:6443".into(), cluster);
        let mut joined = first.clone();
        joined.joined = Some("https://192.0.2.2:6443".into());
        assert_eq!((id(&paths, &first), id(&paths, &joined)), (None, None));

        let write = |name: &str, text: &str| {
            files::replace(&paths.store().join(name), text.as_bytes(), 0o600).unwrap();
        };
        write("format", "skep-store 2\n");
        assert!(!is_replicated(&paths));
        assert_eq!((id(&paths, &first).as_deref(), id(&paths, &joined)), (Some(FOUNDER), None));
        write("format", "skep-store 3\n");
        write("member", "skep-member 1\n00000000000000ab\n00000000000000cd\n");
        assert!(is_replicated(&paths) && !was_removed(&paths));
        assert_eq!(id(&paths, &joined).as_deref(), Some("00000000000000ab"));
        write("member", "skep-member 1\n00000000000000ab\n00000000000000cd\nremoved\n");
        assert!(was_removed(&paths));
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_server_that_had_data_is_told_from_a_new_one() {
        let dir = std::env::temp_dir().join(format!("skep-member-data-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let cluster = Cluster::from_settings(&Settings::default()).unwrap();
        let node = Node { name: "a".into(), ips: vec!["192.0.2.1".parse().unwrap()] };
        let new = Record::new(Role::Server, node, "https://192.0.2.1:6443".into(), cluster);
        let (mut first, mut joined) = (new.clone(), new.clone());
        first.complete = true;
        joined.joined = Some("https://192.0.2.2:6443".into());
        let lost = || [&new, &first, &joined].map(|record| has_lost_data(&paths, record));
        assert_eq!(lost(), [false, true, true]);
        // A disk without data.
        std::fs::create_dir_all(paths.store().join("lost+found")).unwrap();
        assert_eq!(lost(), [false, true, true]);
        files::replace(&paths.joining(), b"{}", 0o600).unwrap();
        assert_eq!(lost(), [false; 3], "it is to get the data");
        std::fs::remove_file(paths.joining()).unwrap();
        files::replace(&paths.store().join("format"), b"skep-store 2\n", 0o600).unwrap();
        assert_eq!(lost(), [false; 3]);
        std::fs::remove_dir_all(dir).unwrap();
    }
}

use super::*;
use serde_json::json;

/// Servers with these states: the first is the leader, `-` does not answer, `j` is joining.
fn servers_with(states: &str) -> Vec<Server> {
    let server = |(number, state): (usize, char)| Server {
        id: format!("{number:016x}"),
        address: format!("192.0.2.{number}:6444"),
        api: format!("https://192.0.2.{number}:6443"),
        version: "0.1.0".into(),
        leader: number == 0,
        voter: state != 'j',
        answering: state != '-',
    };
    states.chars().enumerate().map(server).collect()
}

#[test]
fn the_cluster_says_when_it_does_not_survive_the_loss_of_one_more_server() {
    let last = |states: &str| problems(&servers_with(states)).pop().unwrap_or_default();
    for fine in ["+", "+++", "++++", "+++++", "+j"] {
        assert_eq!(last(fine), "", "{fine}");
    }
    assert!(last("++").contains("has 2 servers and does not survive the loss of one"), "{}", last("++"));
    assert!(last("++-").contains("2 of 3 servers answer: the cluster does not survive"), "{}", last("++-"));
    assert!(last("+++-").contains("3 of 4 servers answer: the cluster does not survive"), "{}", last("+++-"));
    assert!(last("++++-").contains("192.0.2.4 does not answer"), "{}", last("++++-"));
    assert!(last("+--").contains("only 1 of 3 servers answer, but changes need 2"), "{}", last("+--"));
    assert!(problems(&servers_with("++-"))[0].contains("/skep/v1/servers/0000000000000002"));
    assert!(!problems(&servers_with("+--"))[0].contains("/skep/v1/servers"), "it cannot be removed now");
    assert_eq!(["+-", "++-"].map(|states| last(states).contains("`skep-server recover`")), [true, false]);
}

#[test]
fn the_table_fits_80_columns_with_the_longest_addresses() {
    let mut servers = servers_with("+j-");
    servers[1].api = "https://[2001:db8:1111:2222:3333:4444:5555:6666]:6443".into();
    servers[2].version = "0.10.12".into();
    let text = table(&servers);
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    let words: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(words[0], ["SERVER", "STATE", "ID", "VERSION"]);
    assert_eq!(words[1], ["192.0.2.0", "leader", "0000000000000000", "0.1.0"]);
    assert_eq!(words[2][..2], ["2001:db8:1111:2222:3333:4444:5555:6666", "joining"]);
    assert_eq!(words[3][1], "unreachable");
    assert_eq!(table(&servers_with("+")), "");
}

#[test]
fn the_addresses_that_the_agent_keeps_are_used_when_its_own_server_is_down() {
    let dir = std::env::temp_dir().join(format!("skep-servers-{}", std::process::id()));
    let paths = Paths::below(&dir);
    assert_eq!(known(&paths), Vec::<SocketAddr>::new());
    let file = json!({"format": 1, "servers": ["192.0.2.1:6443", "[2001:db8::1]:6443"]}).to_string();
    skep_configuration::files::replace(&paths.node().agent_data.join(FILE), file.as_bytes(), 0o600).unwrap();
    let expected = ["192.0.2.1:6443", "[2001:db8::1]:6443"].map(|at| at.parse::<SocketAddr>().unwrap());
    assert_eq!(known(&paths), expected);
    std::fs::remove_dir_all(dir).unwrap();
}

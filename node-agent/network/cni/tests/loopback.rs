//! skep-cni under the name `loopback`.

use std::process::Command;

/// Calls it as containerd does, for the namespace `netns` (`$$` is the caller, which has a new one). Returns its output and status, and
/// the interface before and after.
fn call(command: &str, netns: &str) -> std::io::Result<Vec<String>> {
    let script = format!(
        r#"ip -brief address show lo
        echo '{{"cniVersion": "0.3.1", "name": "cni-loopback", "type": "loopback"}}' |
            CNI_COMMAND={command} CNI_NETNS={netns} CNI_IFNAME=lo unshare --net bash -c 'exec -a /opt/cni/bin/loopback "$0"' "$0"
        echo "status $?"
        ip -brief address show lo"#
    );
    let mut shell = Command::new("unshare");
    if !nix::unistd::geteuid().is_root() {
        shell.arg("--map-root-user");
    }
    let output = shell.args(["--net", "sh", "-c", &script, env!("CARGO_BIN_EXE_skep-cni")]).output()?;
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
}

#[test]
fn add_sets_the_interface_of_the_named_namespace_up() {
    let [before, result, status, after] =
        <[String; 4]>::try_from(call("ADD", "/proc/$$/ns/net").unwrap()).unwrap();
    assert!(before.contains("DOWN") && after.contains("127.0.0.1/8"), "{before}\n{after}");
    let result: serde_json::Value = serde_json::from_str(&result).unwrap();
    assert_eq!((&result["cniVersion"], &result["interfaces"][0]["name"]), (&"0.3.1".into(), &"lo".into()));
    assert_eq!(status, "status 0");
}

#[test]
fn only_del_succeeds_without_the_namespace() {
    assert_eq!(call("DEL", "").unwrap()[1], "status 0");
    let refused = call("ADD", "/no/namespace").unwrap();
    assert!(refused[1].contains("/no/namespace") && refused[2] == "status 1", "{refused:?}");
}

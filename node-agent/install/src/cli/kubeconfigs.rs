//! The kubeconfigs of this machine's node: that of its agent, and that of its DNS server.

use crate::{Paths, files};
use anyhow::{Context, Result};
use skep_client::Config;

/// Replaces the URL of their server, if it is `former`. Running programs read changed files again.
pub(super) fn set_server(paths: &Paths, former: &str, url: &str) -> Result<()> {
    if former == url {
        return Ok(());
    }
    let dir = paths.node().credentials;
    // That of the agent is the last, because it tells an interrupted `skep join` the former URL.
    for file in ["dns.kubeconfig", "kubeconfig"].map(|name| dir.join(name)) {
        // Files that do not exist yet are issued with the present URL.
        if !file.exists() || Config::from_file(&file)?.server != former {
            continue;
        }
        let text =
            std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        files::replace(&file, text.replace(former, url).as_bytes(), 0o600)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_former_url_of_the_server_is_replaced() {
        let dir = std::env::temp_dir().join(format!("skep-kubeconfigs-{}", std::process::id()));
        let paths = Paths::below(&dir);
        let file = |name: &str| paths.node().credentials.join(name);
        for (name, server) in
            [("kubeconfig", "https://192.0.2.1:6443"), ("dns.kubeconfig", "https://balancer.example:6443")]
        {
            let text = format!(
                "current-context: a\ncontexts: [{{name: a, context: {{cluster: b}}}}]\nclusters:\n- name: b\n  cluster:\n    server: {server}\n"
            );
            files::replace(&file(name), text.as_bytes(), 0o600).unwrap();
        }
        set_server(&paths, "https://192.0.2.1:6443", "https://192.0.2.9:6443").unwrap();
        let server = |name: &str| Config::from_file(&file(name)).unwrap().server;
        assert_eq!(server("kubeconfig"), "https://192.0.2.9:6443");
        assert_eq!(server("dns.kubeconfig"), "https://balancer.example:6443", "somebody has set it");
        std::fs::remove_dir_all(dir).unwrap();
    }
}

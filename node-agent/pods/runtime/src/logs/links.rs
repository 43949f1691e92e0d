//! Links to container logs in one directory, with names from which log collectors read pod and container.
//! Source: kubelet `kuberuntime/legacy.go`, `kuberuntime_gc.go`.

use k8s_openapi::api::core::v1::Pod;
use skep_pods_lifecycle::pod::sandbox::{Node, PodId, id};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

const END: &str = ".log";
/// Maximum length of a file name.
const MAX_NAME: usize = 255;

/// Path of the link to a container's log; `None` if links are not configured.
fn link_path(node: &Node, pod: &Pod, container: &str, runtime_id: &str) -> Option<PathBuf> {
    let PodId { namespace, name, .. } = id(pod);
    let mut file = format!("{name}_{namespace}_{container}-{runtime_id}");
    file.truncate(file.floor_char_boundary(MAX_NAME - END.len()));
    Some(node.log_links.as_ref()?.join(file + END))
}

/// Creates or updates the link to a container's log.
pub fn create(node: &Node, pod: &Pod, container: &str, attempt: u32, runtime_id: &str) {
    let Some(link) = link_path(node, pod, container, runtime_id) else { return };
    let PodId { namespace, name, uid } = id(pod);
    let log = node.pod_logs(namespace, name, uid).join(container).join(format!("{attempt}{END}"));
    if std::fs::read_link(&link).is_ok_and(|to| to == log) {
        return;
    }
    if let Err(error) = replace(&link, &log) {
        tracing::warn!(link = %link.display(), %error, "cannot create link to container log");
    }
}

fn replace(link: &Path, log: &Path) -> io::Result<()> {
    if let Some(dir) = link.parent() {
        std::fs::create_dir_all(dir)?;
    }
    match std::fs::remove_file(link) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => symlink(log, link),
    }
}

/// Removes the link of a deleted container.
pub fn remove(node: &Node, pod: &Pod, container: &str, runtime_id: &str) {
    if let Some(link) = link_path(node, pod, container, runtime_id) {
        let _ = std::fs::remove_file(link);
    }
}

/// Removes links to deleted logs of this node.
pub fn remove_broken(node: &Node) {
    let Some(dir) = &node.log_links else { return };
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let link = entry.path();
        let gone = |to: PathBuf| to.starts_with(&node.log_dir) && !to.exists();
        if std::fs::read_link(&link).is_ok_and(gone) {
            let _ = std::fs::remove_file(link);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn fixture() -> (tempfile::TempDir, Node, Pod) {
        let dir = tempfile::tempdir().unwrap();
        let node = Node {
            log_dir: dir.path().join("pods"),
            log_links: Some(dir.path().join("containers")),
            ..Node::default()
        };
        let meta = json!({"metadata": {"name": "web-0", "namespace": "shop", "uid": "u1"}});
        (dir, node, serde_json::from_value(meta).unwrap())
    }

    fn links(node: &Node) -> Vec<String> {
        let entries = std::fs::read_dir(node.log_links.as_ref().unwrap()).unwrap();
        entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn link_name_has_the_format_of_log_collectors() {
        let (_dir, node, pod) = fixture();
        let log = node.log_dir.join("shop_web-0_u1/app/2.log");
        std::fs::create_dir_all(log.parent().unwrap()).unwrap();
        std::fs::write(&log, "line").unwrap();
        for _ in 0..2 {
            create(&node, &pod, "app", 2, "0123abcd");
        }
        assert_eq!(links(&node), ["web-0_shop_app-0123abcd.log"]);
        let link = node.log_links.as_ref().unwrap().join("web-0_shop_app-0123abcd.log");
        assert_eq!(std::fs::read_to_string(link).unwrap(), "line");
        remove(&node, &pod, "app", "0123abcd");
        assert_eq!(links(&node), [""; 0]);
    }

    #[test]
    fn only_own_broken_links_are_removed() {
        let (dir, node, pod) = fixture();
        create(&node, &pod, "app", 0, "0123abcd");
        symlink(dir.path().join("another-node/0.log"), node.log_links.as_ref().unwrap().join("other.log"))
            .unwrap();
        remove_broken(&node);
        assert_eq!(links(&node), ["other.log"]);
    }

    #[test]
    fn long_names_are_truncated() {
        let (_dir, node, pod) = fixture();
        let path = link_path(&node, &pod, &"c".repeat(300), "0123abcd").unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        assert_eq!((name.len(), name.ends_with("c.log")), (255, true));
    }
}

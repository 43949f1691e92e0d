//! The directory with the manifests of static pods.

use super::notifications::Notifications;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use skep_pods_lifecycle::pod::manifest;
use skep_pods_lifecycle::pod::manifest::Admit;
use skep_pods_lifecycle::pod::sandbox::{PodId, id};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// Size and modification time of a file.
type Stamp = (u64, Option<SystemTime>);

/// The pod in a file, or what is wrong with it.
type Content = Result<Arc<Pod>, String>;

/// A manifest as last read.
#[derive(Debug, Clone, Default)]
struct Manifest {
    stamp: Stamp,
    /// `None` until the contents with this stamp were read.
    content: Option<Content>,
    /// The pod; that of the former contents while the file has an error.
    pod: Option<Arc<Pod>>,
    error: Option<String>,
}

/// The manifests of static pods in a directory, which need not exist.
#[derive(Debug)]
pub struct Manifests {
    admit: Admit,
    path: Option<PathBuf>,
    node: String,
    /// Manifests by path; `None` before the first reading.
    known: Option<BTreeMap<PathBuf, Manifest>>,
    notifications: Notifications,
    error: Option<String>,
}

impl Manifests {
    /// Of the node with this name; without a path, there are none.
    pub fn new(path: Option<PathBuf>, node: &str, admit: Admit) -> Self {
        let notifications =
            if path.is_some() { Notifications::subscribe() } else { Notifications::default() };
        Self { path, node: node.to_owned(), admit, known: None, notifications, error: None }
    }

    /// Reads new and changed files. Returns all pods, and errors that were not returned before.
    ///
    /// A file that appears later is read once it has stayed the same between two calls, since it may still be written. While a file has
    /// an error, its former pod goes on. One that was removed and created again loses its pod until it is read, so that the pod ends
    /// and begins anew.
    pub(super) fn read(&mut self) -> (Vec<Arc<Pod>>, Vec<String>) {
        let Some(path) = self.path.clone() else { return (Vec::new(), Vec::new()) };
        let mut errors = Vec::new();
        let dir = if path.is_file() { path.parent().unwrap_or(&path) } else { path.as_path() };
        let removed = self.notifications.take_removed(dir);
        if let Some(known) = &mut self.known {
            known.retain(|path, _| !removed.contains(path));
        }
        match files(&path) {
            Ok(files) => {
                self.error = None;
                self.compare(files, &mut errors);
            }
            Err(error) => {
                let error = format!("cannot read {}: {error}", path.display());
                if self.error.as_ref() != Some(&error) {
                    errors.push(error.clone());
                    self.error = Some(error);
                }
            }
        }
        (self.pods(), errors)
    }

    fn pods(&self) -> Vec<Arc<Pod>> {
        self.known.iter().flatten().filter_map(|(_, manifest)| manifest.pod.clone()).collect()
    }

    /// Waits until a writer has completed a new, valid file, and returns all pods. Scripts ask for its pod at once, as they can with the
    /// kubelet. Everything else is left to [`Self::read`]. Cancel safe.
    pub(crate) async fn added(&mut self) -> Option<Vec<Arc<Pod>>> {
        loop {
            let mut is_added = false;
            for name in self.notifications.completed().await? {
                let (path, known) = (self.path.as_ref()?.join(&name), self.known.as_ref()?);
                if manifest::is_manifest(&name.to_string_lossy())
                    && path.is_file()
                    && !known.contains_key(&path)
                    && let Ok(pod) = self.pod(&path, &mut None, known)
                {
                    self.known.as_mut()?.insert(path, Manifest { pod: Some(pod), ..Manifest::default() });
                    is_added = true;
                }
            }
            if is_added {
                return Some(self.pods());
            }
        }
    }

    fn compare(&mut self, files: Vec<(PathBuf, Stamp)>, errors: &mut Vec<String>) {
        let is_first = self.known.is_none();
        let mut before = self.known.take().unwrap_or_default();
        before.retain(|path, _| files.iter().any(|(file, _)| file == path));
        for (path, stamp) in files {
            let old = before.get(&path);
            let is_same = old.is_some_and(|old| old.stamp == stamp);
            if is_same && old.is_some_and(|old| old.content.is_some() && old.error.is_none()) {
                continue;
            }
            let mut next = old.cloned().unwrap_or_default();
            if !is_same {
                (next.stamp, next.content) = (stamp, None);
            }
            if is_same || is_first {
                let old_error = next.error.take();
                match self.pod(&path, &mut next.content, &before) {
                    Ok(pod) => next.pod = Some(pod),
                    Err(error) => next.error = Some(format!("{}: {error}", path.display())),
                }
                errors.extend(next.error.clone().filter(|error| old_error.as_ref() != Some(error)));
            }
            before.insert(path, next);
        }
        self.known = Some(before);
    }

    /// The pod in a file, which is read if `content` is missing. Fails if another file has a pod of that name.
    fn pod(
        &self,
        path: &Path,
        content: &mut Option<Content>,
        others: &BTreeMap<PathBuf, Manifest>,
    ) -> Result<Arc<Pod>, String> {
        let content = match content {
            Some(content) => content,
            None => {
                let text = skep_base::text::read_bytes(path).map_err(|error| error.to_string())?;
                let pod =
                    manifest::read(&text, &path.to_string_lossy(), &self.node, Timestamp::now(), self.admit);
                content.insert(pod.map(Arc::new))
            }
        };
        let pod = content.clone()?;
        let PodId { namespace, name, .. } = id(&pod);
        let is_same = |other: &Pod| (id(other).namespace, id(other).name) == (namespace, name);
        let mut others = others.iter().filter(|(other, _)| *other != path);
        match others.find(|(_, manifest)| manifest.pod.as_deref().is_some_and(is_same)) {
            Some((other, _)) => Err(format!("{} has a pod of the same name", other.display())),
            None => Ok(pod),
        }
    }
}

/// The manifests at a path, which may be a single file, by name.
fn files(path: &Path) -> io::Result<Vec<(PathBuf, Stamp)>> {
    let stamp = |path: PathBuf| {
        // Links count as their target.
        let found = std::fs::metadata(&path).ok().filter(|found| found.is_file())?;
        Some((path, (found.len(), found.modified().ok())))
    };
    if path.is_file() {
        return Ok(stamp(path.to_owned()).into_iter().collect());
    }
    let entries = match std::fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut out = Vec::new();
    for entry in entries {
        let entry = entry?;
        if manifest::is_manifest(&entry.file_name().to_string_lossy()) {
            out.extend(stamp(entry.path()));
        }
    }
    out.sort();
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_kinds::pod::admit_static;

    fn text(name: &str, image: &str) -> String {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{containers: [{{name: c, image: {image}}}]}}\n"
        )
    }

    fn images(pods: &[Arc<Pod>]) -> Vec<String> {
        let image = |pod: &Arc<Pod>| pod.spec.as_ref().and_then(|spec| spec.containers[0].image.clone());
        pods.iter().filter_map(image).collect()
    }

    #[tokio::test]
    async fn a_new_file_is_read_as_soon_as_it_is_closed_or_moved_in() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let mut manifests = Manifests::new(Some(dir.path().to_owned()), "n", admit_static);
        manifests.read();
        let mut added = async || {
            let pods = tokio::time::timeout(std::time::Duration::from_secs(60), manifests.added()).await;
            images(&pods.unwrap().unwrap())
        };
        let mut open = std::fs::File::create(at("c.yaml")).unwrap();
        io::Write::write_all(&mut open, text("c", "open").as_bytes()).unwrap();
        std::fs::write(at(".b.yaml"), text("b", "moved")).unwrap();
        std::fs::write(at("a.yaml"), text("a", "closed")).unwrap();
        assert_eq!(added().await, ["closed"]);
        std::fs::rename(at(".b.yaml"), at("b.yaml")).unwrap();
        assert_eq!(added().await, ["closed", "moved"]);
        assert_eq!(images(&manifests.read().0), ["closed", "moved"]);
        assert_eq!(images(&manifests.read().0), ["closed", "moved", "open"]);
    }

    #[test]
    fn changed_file_is_read_once_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.yaml");
        std::fs::write(&file, text("a", "one")).unwrap();
        let mut manifests = Manifests::new(Some(dir.path().to_owned()), "n", admit_static);
        assert_eq!(images(&manifests.read().0), ["one"]);
        std::fs::write(&file, text("a", "second")).unwrap();
        assert_eq!(images(&manifests.read().0), ["one"], "it may still be written");
        assert_eq!(images(&manifests.read().0), ["second"]);
        std::fs::remove_file(&file).unwrap();
        assert_eq!(images(&manifests.read().0), [""; 0]);
    }

    #[test]
    fn file_that_is_created_again_loses_its_pod_for_a_moment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.yaml");
        let create = || std::fs::write(&file, text("a", "one")).unwrap();
        create();
        for path in [dir.path(), file.as_path()] {
            let mut manifests = Manifests::new(Some(path.to_owned()), "n", admit_static);
            assert_eq!(images(&manifests.read().0), ["one"]);
            std::fs::remove_file(&file).unwrap();
            create();
            assert_eq!(images(&manifests.read().0), [""; 0], "its pod ends");
            assert_eq!(images(&manifests.read().0), ["one"]);
            let next = dir.path().join("a.yaml.tmp");
            std::fs::write(&next, text("a", "one")).unwrap();
            std::fs::rename(&next, &file).unwrap();
            for _ in 0..2 {
                assert_eq!(images(&manifests.read().0), ["one"], "it was only replaced");
            }
        }
    }

    #[test]
    fn removed_directory_is_followed_again() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("manifests");
        let create = || {
            std::fs::create_dir(&dir).unwrap();
            std::fs::write(dir.join("a.yaml"), text("a", "one")).unwrap();
        };
        create();
        let mut manifests = Manifests::new(Some(dir.clone()), "n", admit_static);
        assert_eq!(images(&manifests.read().0), ["one"]);
        for _ in 0..2 {
            std::fs::remove_dir_all(&dir).unwrap();
            create();
            assert_eq!(images(&manifests.read().0), [""; 0]);
            assert_eq!(images(&manifests.read().0), ["one"]);
        }
    }

    #[test]
    fn invalid_file_is_reported_once_and_keeps_its_pod() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("a.yaml", &text("a", "one"));
        write("b.yaml", "kind: Pod");
        let mut manifests = Manifests::new(Some(dir.path().to_owned()), "n", admit_static);
        let (pods, errors) = manifests.read();
        assert_eq!(images(&pods), ["one"], "other files go on");
        assert!(errors.len() == 1 && errors[0].contains("b.yaml"), "{errors:?}");
        assert_eq!(manifests.read().1, [""; 0]);

        write("a.yaml", "{");
        write("b.yaml", &text("a", "other"));
        manifests.read();
        let (pods, errors) = manifests.read();
        assert_eq!(images(&pods), ["one"]);
        assert!(errors.len() == 2 && errors[1].contains("same name"), "{errors:?}");
        std::fs::remove_file(dir.path().join("a.yaml")).unwrap();
        assert_eq!(images(&manifests.read().0), ["other"], "the name is free");
    }

    #[test]
    fn invalid_file_is_read_again_only_after_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.yaml");
        let write = |text: &str, time| {
            std::fs::write(&file, text).unwrap();
            std::fs::File::options().write(true).open(&file).unwrap().set_modified(time).unwrap();
        };
        write(&text("a", "one").replace("Pod", "Pot"), SystemTime::UNIX_EPOCH);
        let mut manifests = Manifests::new(Some(dir.path().to_owned()), "n", admit_static);
        assert_eq!(manifests.read().1.len(), 1);
        // Size and time are the same.
        write(&text("a", "one"), SystemTime::UNIX_EPOCH);
        assert_eq!(images(&manifests.read().0), [""; 0]);
        write(&text("a", "one"), SystemTime::now());
        manifests.read();
        assert_eq!(images(&manifests.read().0), ["one"]);
    }

    #[test]
    fn missing_directory_has_no_manifests() {
        let dir = tempfile::tempdir().unwrap();
        for path in [None, Some(dir.path().join("missing"))] {
            let (pods, errors) = Manifests::new(path, "n", admit_static).read();
            assert!(pods.is_empty() && errors.is_empty(), "{errors:?}");
        }
    }
}

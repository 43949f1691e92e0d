//! Records of the images that the agent has pulled, and of pulls that have begun: one file each.
//!
//! An image without any record was on the node before, or was imported. That is why the beginning of a pull is recorded, too: if the
//! agent is killed, the image must not look like one of these.

use crate::core::access::{FORMAT, PulledImage, Standing, Verification, standing};
use crate::core::keyring::Credential;
use crate::core::name::ImageName;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use k8s_cri::v1 as cri;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_pods_host::clock::steady;
use skep_pods_host::record::write;
use std::collections::{HashMap, HashSet};
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The record of a pull that has begun.
#[derive(Serialize, Deserialize)]
struct BegunPull {
    format: u32,
    /// The image, as the container runtime lists it.
    image: String,
    /// The id that the image had before, if it was on the node.
    before: Option<String>,
}

/// The pulls of one image that are under way.
struct Pulls {
    /// Their number; 0 for those that an earlier agent began.
    count: u32,
    /// The id that the image had before, if it was on the node.
    before: Option<String>,
}

/// All records.
pub(super) struct Records {
    pulled: PathBuf,
    begun: PathBuf,
    state: Mutex<State>,
}

struct State {
    /// By id.
    pulled: HashMap<String, PulledImage>,
    /// By image.
    begun: HashMap<String, Pulls>,
}

fn file(dir: &Path, key: &str) -> PathBuf {
    let digest = ring::digest::digest(&ring::digest::SHA256, key.as_bytes());
    dir.join(format!("{}.json", URL_SAFE_NO_PAD.encode(digest)))
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove the record of an image");
    }
}

/// The records in a directory. `format` returns their version.
fn read_all<T: DeserializeOwned>(dir: &Path, format: impl Fn(&T) -> u32) -> Vec<T> {
    let read = |path: &Path| -> io::Result<T> {
        let record: T = serde_json::from_slice(&fs::read(path)?)?;
        match format(&record) {
            FORMAT => Ok(record),
            other => Err(io::Error::other(format!("unsupported format {other}"))),
        }
    };
    let mut out = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        match read(&path) {
            Ok(record) => out.push(record),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the record of an image");
            }
        }
    }
    out
}

impl Records {
    /// Reads the records in `dir`, which is created if missing.
    pub(super) fn open(dir: &Path) -> Self {
        let (pulled, begun) = (dir.join("pulled"), dir.join("begun"));
        for dir in [&pulled, &begun] {
            // Digests of passwords are not for other users.
            if let Err(error) = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir) {
                tracing::warn!(path = %dir.display(), %error, "cannot create the directory for records of images");
            }
        }
        let images = read_all(&pulled, |record: &PulledImage| record.format);
        let pulls = read_all(&begun, |record: &BegunPull| record.format).into_iter();
        let state = State {
            pulled: images.into_iter().map(|record| (record.id.clone(), record)).collect(),
            begun: pulls.map(|one| (one.image, Pulls { count: 0, before: one.before })).collect(),
        };
        Self { pulled, begun, state: Mutex::new(state) }
    }

    /// Who may use an image on the node.
    pub(super) fn standing(&self, policy: &Verification, name: &ImageName, id: &str) -> Standing {
        let state = self.state.lock();
        let pulls = state.begun.get(&name.listed());
        let is_pulled = pulls.is_some_and(|pulls| pulls.before.as_deref() != Some(id));
        let record = state.pulled.get(id);
        // A damaged record still shows that the image was pulled.
        let is_damaged = record.is_none() && file(&self.pulled, id).exists();
        standing(policy, &name.repository, record, is_pulled || is_damaged)
    }

    /// Records that a pull begins. [`Self::end`] has to follow. `before`: the id of the image, if it is on the node.
    pub(super) fn begin(&self, name: &ImageName, before: Option<&str>) -> io::Result<()> {
        let image = name.listed();
        let mut state = self.state.lock();
        if let Some(pulls) = state.begun.get_mut(&image) {
            pulls.count += 1;
            return Ok(());
        }
        let before = before.map(str::to_owned);
        let record = BegunPull { format: FORMAT, image: image.clone(), before: before.clone() };
        write(&file(&self.begun, &image), &record)?;
        state.begun.insert(image, Pulls { count: 1, before });
        Ok(())
    }

    /// Records that a pull has ended, successful or not.
    pub(super) fn end(&self, name: &ImageName) {
        let image = name.listed();
        let mut state = self.state.lock();
        match state.begun.get_mut(&image) {
            // The same image is being pulled for other pods.
            Some(pulls) if pulls.count > 1 => pulls.count -= 1,
            _ => {
                state.begun.remove(&image);
                remove(&file(&self.begun, &image));
            }
        }
    }

    /// Records an image that was pulled with this credential, or for a pod that has an equal one.
    pub(super) fn add(&self, name: &ImageName, id: &str, credential: Option<&Credential>) -> io::Result<()> {
        let now = steady();
        let mut state = self.state.lock();
        let is_new = !state.pulled.contains_key(id);
        let record = state.pulled.entry(id.to_owned()).or_insert_with(|| PulledImage::new(id, now));
        if record.add(&name.repository, credential, now) || is_new {
            write(&file(&self.pulled, id), record)?;
        }
        Ok(())
    }

    /// Records an image that was pulled with an unknown credential.
    pub(super) fn add_unknown(&self, id: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let record = state.pulled.entry(id.to_owned()).or_insert_with(|| PulledImage::new(id, steady()));
        write(&file(&self.pulled, id), record)
    }

    /// Completes the records of pulls that an earlier agent began. `images`: all on the node.
    pub(super) fn complete(&self, images: &[cri::Image]) {
        let before = |(image, pulls): (&String, &Pulls)| (image.clone(), pulls.before.clone());
        let mut begun: HashMap<String, Option<String>> = self.state.lock().begun.iter().map(before).collect();
        for image in images {
            let mut names = image.repo_tags.iter().chain(&image.repo_digests);
            let is_new =
                |name: &String| begun.get(name).is_some_and(|before| before.as_ref() != Some(&image.id));
            if names.any(is_new)
                && let Err(error) = self.add_unknown(&image.id)
            {
                tracing::warn!(image = %image.id, %error, "cannot record that an image was pulled");
                // The next agent tries again.
                begun.retain(|name, _| !image.repo_tags.contains(name) && !image.repo_digests.contains(name));
            }
        }
        let mut state = self.state.lock();
        for image in begun.into_keys() {
            state.begun.remove(&image);
            remove(&file(&self.begun, &image));
        }
    }

    /// Removes the records of images that were not on the node any more at `time`.
    pub(super) fn retain(&self, images: &[cri::Image], time: Timestamp) {
        let present: HashSet<&str> = images.iter().map(|image| image.id.as_str()).collect();
        self.state.lock().pulled.retain(|id, record| {
            let is_kept = record.updated >= time || present.contains(id.as_str());
            if !is_kept {
                remove(&file(&self.pulled, id));
            }
            is_kept
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_testing::damage::Damage;

    fn name() -> ImageName {
        "r.example/a:1".parse().unwrap()
    }

    fn image(id: &str) -> cri::Image {
        cri::Image { id: id.into(), repo_tags: vec!["r.example/a:1".into()], ..cri::Image::default() }
    }

    fn standing(records: &Records) -> Standing {
        records.standing(&Verification::default(), &name(), "1")
    }

    #[test]
    fn pulled_images_are_known_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path());
        assert_eq!(standing(&records), Standing::Open, "it was there before");
        records.begin(&name(), None).unwrap();
        records.begin(&name(), None).unwrap();
        records.end(&name());
        assert_eq!(standing(&records), Standing::Unverified, "another pull is under way");
        records.end(&name());
        assert_eq!(standing(&records), Standing::Open, "the pulls have failed");
        records.add(&name(), "1", None).unwrap();
        let always = Verification::AlwaysVerify;
        assert_eq!(Records::open(dir.path()).standing(&always, &name(), "1"), Standing::Open);
        assert_eq!(records.standing(&always, &name(), "2"), Standing::Unverified);
    }

    #[test]
    fn images_of_interrupted_pulls_are_not_open_to_all() {
        let dir = tempfile::tempdir().unwrap();
        Records::open(dir.path()).begin(&name(), None).unwrap();
        let again = Records::open(dir.path());
        assert_eq!(standing(&again), Standing::Unverified);
        again.complete(&[image("1")]);
        assert_eq!(standing(&again), Standing::Unverified);
        assert!(again.state.lock().begun.is_empty());
        assert_eq!(standing(&Records::open(dir.path())), Standing::Unverified);
    }

    #[test]
    fn image_that_was_there_stays_open_during_and_after_an_interrupted_pull() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path());
        records.begin(&name(), Some("1")).unwrap();
        assert_eq!(standing(&records), Standing::Open);
        assert_eq!(records.standing(&Verification::default(), &name(), "2"), Standing::Unverified);
        let again = Records::open(dir.path());
        assert_eq!(standing(&again), Standing::Open);
        again.complete(&[image("1")]);
        assert_eq!(standing(&Records::open(dir.path())), Standing::Open);
    }

    #[test]
    fn records_of_removed_images_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path());
        records.add(&name(), "1", None).unwrap();
        records.retain(&[], Timestamp::UNIX_EPOCH);
        assert_eq!(records.state.lock().pulled.len(), 1, "it is newer than the list");
        records.retain(&[image("1")], Timestamp::MAX);
        assert_eq!(records.state.lock().pulled.len(), 1, "the image is there");
        records.retain(&[], Timestamp::MAX);
        assert!(Records::open(dir.path()).state.lock().pulled.is_empty());
    }

    #[test]
    fn unreadable_records_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        Records::open(dir.path()).add(&name(), "1", None).unwrap();
        let file = file(&dir.path().join("pulled"), "1");
        let text = fs::read_to_string(&file).unwrap().replace("\"format\":1", "\"format\":9");
        fs::write(file, text).unwrap();
        assert!(Records::open(dir.path()).state.lock().pulled.is_empty());
    }

    #[test]
    fn a_damaged_record_opens_its_image_to_nobody_until_the_next_pull() {
        for damage in Damage::ALL.into_iter().filter(|damage| *damage != Damage::Missing) {
            let dir = tempfile::tempdir().unwrap();
            Records::open(dir.path()).add(&name(), "1", None).unwrap();
            damage.apply(&file(&dir.path().join("pulled"), "1")).unwrap();
            let records = Records::open(dir.path());
            assert_eq!(standing(&records), Standing::Unverified, "{damage:?}");
            records.add(&name(), "1", None).unwrap();
            assert_eq!(standing(&Records::open(dir.path())), Standing::Open, "{damage:?}");
        }
    }
}

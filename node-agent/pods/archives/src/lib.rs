//! Imports image archives into containerd without a registry: those of `docker save`, `podman save`, `skopeo
//! copy` and `docker buildx build`, optionally compressed with gzip.
//!
//! [`import`] imports one archive; [`Folders`] finds new ones in directories.

mod folders;
mod model;
mod parts;
mod store;

pub use folders::Folders;

use futures::future::BoxFuture;
use model::{Blob, DOCKER_MANIFEST, Descriptor, DockerImage, Manifest};
use parts::ArchiveEvent;
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use store::{Store, Writer};

impl Error {
    /// Whether the archive is the cause, so that a retry is useless until it changes.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Archive(_) | Self::Content(_))
    }
}

/// Error of an import.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The archive cannot be read.
    #[error("cannot read the archive: {0}")]
    Archive(std::io::Error),
    /// The input is not an image archive, or is incomplete.
    #[error("{0}")]
    Content(String),
    /// The container runtime is not running.
    #[error("cannot connect to the container runtime at {socket}: {why}")]
    Unreachable {
        /// Path of its socket.
        socket: PathBuf,
        /// Description of the error.
        why: String,
    },
    /// A call to containerd failed.
    #[error("containerd failed to {what}: {why}")]
    Refused {
        /// What the call was for.
        what: &'static str,
        /// Message of containerd.
        why: String,
    },
}

fn hexadecimal(bytes: &[u8]) -> String {
    format!("sha256:{}", bytes.iter().map(|b| format!("{b:02x}")).collect::<String>())
}

fn digest(bytes: &[u8]) -> String {
    hexadecimal(ring::digest::digest(&SHA256, bytes).as_ref())
}

/// Labels of imported images: hash that identifies the state of the archive, and its number of images.
const ORIGIN: &str = "skep.archive";
const COUNT: &str = "skep.archive.images";
/// Maximum nesting depth of image indexes.
const DEPTH: u8 = 4;
/// Labels that make an image visible to the CRI and exclude it from garbage collection.
const VISIBLE_LABELS: [(&str, &str); 2] =
    [("io.cri-containerd.image", "managed"), ("io.cri-containerd.pinned", "pinned")];

/// Metadata files of an archive.
const DESCRIPTIONS: [&str; 3] = ["oci-layout", "index.json", "manifest.json"];
/// Maximum size of a metadata file.
const MAX_METADATA: usize = 8 << 20;

/// Contents of an archive after its blobs have been stored.
#[derive(Default)]
struct Contents {
    descriptions: BTreeMap<String, Vec<u8>>,
    blobs: BTreeMap<String, Blob>,
}

/// A file of the archive that is being stored as a blob.
struct BlobUpload {
    path: String,
    blob: Blob,
    sum: Context,
    writer: Writer,
    started: bool,
}

impl BlobUpload {
    fn new(store: &Store, path: String, size: u64) -> Result<Self, Error> {
        let named = path.strip_prefix("blobs/sha256/").map(|name| format!("sha256:{name}"));
        let writer = store.write(size, named.as_deref())?;
        let blob = Blob { digest: named.unwrap_or_default(), size, zipped: false };
        Ok(Self { path, blob, sum: Context::new(&SHA256), writer, started: false })
    }

    async fn add(&mut self, piece: bytes::Bytes) {
        self.blob.zipped |= !self.started && piece.starts_with(&[0x1f, 0x8b]);
        self.started = true;
        self.sum.update(&piece);
        self.writer.add(piece).await;
    }

    async fn end(self, store: &Store, to: &mut Contents) -> Result<(), Error> {
        let (path, mut blob) = (self.path, self.blob);
        let digest = hexadecimal(self.sum.finish().as_ref());
        if !blob.digest.is_empty() && blob.digest != digest {
            return Err(Error::Content(format!("{path} is damaged; copy or save the archive again")));
        }
        store.commit(self.writer, &digest).await?;
        blob.digest = digest;
        to.blobs.insert(path, blob);
        Ok(())
    }
}

/// The file of the archive that is being read.
enum Current {
    None,
    Description(String),
    Blob(Box<BlobUpload>),
}

/// Stores the blobs of an archive.
async fn store_blobs(store: &Store, archive: &Path) -> Result<Contents, Error> {
    let mut out = Contents::default();
    let mut links = Vec::new();
    let mut parts = parts::read(archive);
    let mut current = Current::None;
    loop {
        let part = parts.recv().await.transpose()?;
        match part {
            Some(ArchiveEvent::Chunk(piece)) => match &mut current {
                Current::Blob(open) => open.add(piece).await,
                Current::Description(path) => {
                    let text = out.descriptions.entry(path.clone()).or_default();
                    text.extend_from_slice(&piece);
                    if text.len() > MAX_METADATA {
                        return Err(Error::Content(format!("{path} is longer than 8 MiB")));
                    }
                }
                Current::None => {}
            },
            Some(ArchiveEvent::Link { path, to }) => links.push((path, to)),
            Some(ArchiveEvent::File { .. }) | None => {
                if let Current::Blob(open) = std::mem::replace(&mut current, Current::None) {
                    open.end(store, &mut out).await?;
                }
                match part {
                    Some(ArchiveEvent::File { path, .. }) if DESCRIPTIONS.contains(&path.as_str()) => {
                        current = Current::Description(path);
                    }
                    Some(ArchiveEvent::File { path, size }) => {
                        current = Current::Blob(Box::new(BlobUpload::new(store, path, size)?))
                    }
                    _ => break,
                }
            }
        }
    }
    for (path, to) in links {
        if let Some(blob) = out.blobs.get(&to).cloned() {
            out.blobs.insert(path, blob);
        }
    }
    Ok(out)
}

fn parse<T: serde::de::DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(bytes).map_err(|e| Error::Content(format!("cannot parse {what}: {e}")))
}

/// Images and names in an archive.
async fn images(store: &Store, contents: &Contents) -> Result<Vec<(Descriptor, String)>, Error> {
    let mut out = Vec::new();
    if let Some(bytes) = contents.descriptions.get("index.json") {
        let index: Manifest = parse("index.json", bytes)?;
        let named = |m: Descriptor| model::name(&m.annotations).map(|name| (m, name));
        out.extend(index.manifests.into_iter().filter_map(named));
    }
    // `docker save` writes both files; manifest.json may contain names that the index lacks.
    let saved = contents.descriptions.get("manifest.json").filter(|_| out.is_empty());
    let saved: Vec<DockerImage> =
        saved.map(|bytes| parse("manifest.json", bytes)).transpose()?.unwrap_or_default();
    for image in saved {
        let missing = |path| Error::Content(format!("{path} is missing; copy or save the archive again"));
        let bytes = model::manifest(&image, &contents.blobs).map_err(missing)?.bytes();
        let mut target = Descriptor { media_type: DOCKER_MANIFEST.into(), ..Descriptor::default() };
        target.size = i64::try_from(bytes.len()).unwrap_or(i64::MAX);
        target.digest = store.put(bytes).await?;
        out.extend(image.repo_tags.iter().flatten().map(|tag| (target.clone(), model::normalize_name(tag))));
    }
    if out.is_empty() {
        let why = match contents.descriptions.is_empty() {
            true => "not an image archive, such as `docker save` writes",
            false => {
                "the archive has no image names; save images by name and tag, as in `docker save NAME:TAG`"
            }
        };
        return Err(Error::Content(why.into()));
    }
    Ok(out)
}

/// Labels the blobs of an image, so that containerd's garbage collection keeps them. Returns whether the image
/// is complete; for a multi-platform image one platform suffices.
async fn link(store: &Store, digest: &str, depth: u8) -> Result<bool, Error> {
    let Some(bytes) = store.get(digest).await? else { return Ok(false) };
    let manifest: Manifest = parse("manifest", &bytes)?;
    if depth == 0 {
        return Err(Error::Content("image indexes are nested too deeply".into()));
    }
    let mut labels = BTreeMap::new();
    let children = manifest.children();
    let count = children.len();
    for (label, child) in children {
        let exists = match manifest.manifests.is_empty() {
            true => store.has(&child.digest).await?,
            false => Box::pin(link(store, &child.digest, depth - 1)).await?,
        };
        if exists {
            labels.insert(label, child.digest.clone());
        }
    }
    let is_complete = if manifest.manifests.is_empty() { labels.len() == count } else { !labels.is_empty() };
    if is_complete {
        store.label(digest, labels).await?;
    }
    Ok(is_complete && count > 0)
}

/// Hash that identifies the state of a file.
fn origin(archive: &Path) -> Result<String, Error> {
    let file = std::fs::metadata(archive).map_err(Error::Archive)?;
    let changed = file.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(digest(format!("{} {} {changed:?}", archive.display(), file.len()).as_bytes()))
}

async fn import_images(store: &Store, archive: &Path) -> Result<Vec<String>, Error> {
    let origin = origin(archive)?;
    let known = store.images(ORIGIN, &origin).await?;
    let is_complete = |count: &String| count.parse() == Ok(known.len());
    if known.iter().any(|(_, labels)| labels.get(COUNT).is_some_and(is_complete)) {
        return Ok(known.into_iter().map(|(name, _)| name).collect());
    }
    let contents = store_blobs(store, archive).await?;
    let mut images = images(store, &contents).await?;
    images.sort_by(|(_, a), (_, b)| a.cmp(b));
    images.dedup_by(|(_, a), (_, b)| a == b);
    for (target, name) in &images {
        if !link(store, &target.digest, DEPTH).await? {
            return Err(Error::Content(format!(
                "a part of {name} is missing; copy or save the archive again"
            )));
        }
    }
    let labels = VISIBLE_LABELS.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned()));
    let own = [(ORIGIN.to_owned(), origin), (COUNT.to_owned(), images.len().to_string())];
    let labels = labels.chain(own).collect();
    for (target, name) in &images {
        store.name(name, target, &labels).await?;
    }
    Ok(images.into_iter().map(|(_, name)| name).collect())
}

/// Imports the images of an archive into the containerd at `endpoint` (`unix:///path`) for use by the CRI; they
/// are excluded from garbage collection. Returns their names. An archive that is already imported is not read
/// again.
///
/// # Errors
/// When the archive is invalid or incomplete, or a call to containerd fails; no image has changed then.
pub fn import<'a>(endpoint: &'a str, archive: &'a Path) -> BoxFuture<'a, Result<Vec<String>, Error>> {
    Box::pin(async move {
        let store = Store::open(endpoint).await?;
        let result = import_images(&store, archive).await;
        store.close().await;
        result
    })
}

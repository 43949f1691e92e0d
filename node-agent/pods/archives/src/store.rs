//! Client of containerd's services. A lease keeps new blobs until an image refers to them.

use crate::Error;
use crate::model::Descriptor;
use bytes::Bytes;
use containerd_client::services::v1::{
    AbortRequest, AddResourceRequest, CreateImageRequest, CreateRequest, DeleteRequest, Image, Info,
    InfoRequest, ListImagesRequest, ReadContentRequest, Resource, UpdateImageRequest, UpdateRequest,
    WriteAction, WriteContentRequest, WriteContentResponse,
};
use containerd_client::types;
use futures::stream;
use prost_types::FieldMask;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::{Code, Request, Status};

/// containerd namespace of the CRI.
const NAMESPACE: &str = "k8s.io";
/// Lifetime of the lease, if an import is killed.
const LEASE: Duration = Duration::from_secs(24 * 3600);
/// Maximum size of a manifest.
const MAX_MANIFEST: i64 = 8 << 20;

/// Content and image store of containerd.
pub(crate) struct Store {
    client: containerd_client::Client,
    lease: String,
    writes: AtomicU64,
}

fn refused(what: &'static str) -> impl Fn(Status) -> Error {
    move |status| Error::Refused { what, why: status.message().to_owned() }
}

impl Store {
    /// Connects and creates a lease.
    pub(crate) async fn open(endpoint: &str) -> Result<Self, Error> {
        let path = Path::new(endpoint.strip_prefix("unix://").unwrap_or(endpoint));
        let client = containerd_client::Client::from_path(path)
            .await
            .map_err(|e| Error::Unreachable { socket: path.to_owned(), why: root_cause(&e) })?;
        let now = jiff::Timestamp::now();
        let lease = format!("skep-import-{}-{}", std::process::id(), now.as_nanosecond());
        let out = Self { client, lease, writes: AtomicU64::new(0) };
        let ends = (now + LEASE).to_string();
        let request = CreateRequest {
            id: out.lease.clone(),
            labels: HashMap::from([("containerd.io/gc.expire".to_owned(), ends)]),
        };
        out.client.leases().create(out.request(request)?).await.map_err(refused("create a lease"))?;
        Ok(out)
    }

    /// Deletes the lease; blobs that no image refers to may be collected.
    pub(crate) async fn close(self) {
        let request = DeleteRequest { id: self.lease.clone(), sync: false };
        if let Ok(request) = self.request(request) {
            let _ = self.client.leases().delete(request).await;
        }
    }

    fn request<T>(&self, message: T) -> Result<Request<T>, Error> {
        let mut request = Request::new(message);
        let bad = |_| Error::Refused { what: "name a lease", why: self.lease.clone() };
        request
            .metadata_mut()
            .insert("containerd-namespace", tonic::metadata::MetadataValue::from_static(NAMESPACE));
        request.metadata_mut().insert("containerd-lease", self.lease.parse().map_err(bad)?);
        Ok(request)
    }

    /// Starts writing a blob with this size and, if known, digest.
    pub(crate) fn write(&self, size: u64, expected: Option<&str>) -> Result<Writer, Error> {
        let number = self.writes.fetch_add(1, Ordering::Relaxed);
        let reference = format!("{}-{number}", self.lease);
        let (tx, mut rx) = mpsc::channel::<WriteContentRequest>(1);
        let request = self.request(stream::poll_fn(move |cx| rx.poll_recv(cx)))?;
        let mut content = self.client.content();
        let answers = tokio::spawn(async move {
            let mut answers = content.write(request).await?.into_inner();
            let mut last = WriteContentResponse::default();
            while let Some(answer) = answers.message().await? {
                last = answer;
            }
            Ok(last)
        });
        Ok(Writer {
            tx,
            answers,
            reference,
            size: i64::try_from(size).unwrap_or(i64::MAX),
            expected: expected.unwrap_or_default().to_owned(),
            written: 0,
        })
    }

    /// Completes a blob.
    pub(crate) async fn commit(&self, mut writer: Writer, digest: &str) -> Result<(), Error> {
        if writer.size == writer.written {
            digest.clone_into(&mut writer.expected);
            writer.send(WriteAction::Commit, Bytes::new()).await;
        }
        drop(writer.tx);
        let status = match writer.answers.await {
            Ok(Ok(answer)) if answer.action == i32::from(WriteAction::Commit) => return Ok(()),
            Ok(Ok(_)) => Status::data_loss("the blob is incomplete"),
            Ok(Err(status)) => status,
            Err(error) => Status::internal(error.to_string()),
        };
        if status.code() == Code::AlreadyExists {
            return self.add_to_lease(digest).await;
        }
        let abort = AbortRequest { r#ref: writer.reference };
        let _ = self.client.content().abort(self.request(abort)?).await;
        Err(refused("store a blob")(status))
    }

    /// Adds an existing blob to the lease.
    async fn add_to_lease(&self, digest: &str) -> Result<(), Error> {
        let resource = Resource { id: digest.to_owned(), r#type: "content".into() };
        let request = AddResourceRequest { id: self.lease.clone(), resource: Some(resource) };
        self.client.leases().add_resource(self.request(request)?).await.map_err(refused("keep a blob"))?;
        Ok(())
    }

    /// Stores a small blob; returns its digest.
    pub(crate) async fn put(&self, bytes: Vec<u8>) -> Result<String, Error> {
        let digest = crate::digest(&bytes);
        let mut writer = self.write(bytes.len() as u64, Some(&digest))?;
        writer.add(bytes.into()).await;
        self.commit(writer, &digest).await?;
        Ok(digest)
    }

    /// Whether a blob exists.
    pub(crate) async fn has(&self, digest: &str) -> Result<bool, Error> {
        let request = InfoRequest { digest: digest.to_owned() };
        match self.client.content().info(self.request(request)?).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::NotFound => Ok(false),
            Err(status) => Err(refused("look for a blob")(status)),
        }
    }

    /// Reads a small blob; `None` if it does not exist.
    pub(crate) async fn get(&self, digest: &str) -> Result<Option<Vec<u8>>, Error> {
        let request = ReadContentRequest { digest: digest.to_owned(), offset: 0, size: 0 };
        let read = async {
            let mut answers = self
                .client
                .content()
                .read(self.request(request).map_err(|_| Status::internal(""))?)
                .await?
                .into_inner();
            let mut out = Vec::new();
            while let Some(answer) = answers.message().await? {
                out.extend_from_slice(&answer.data);
                if out.len() as i64 > MAX_MANIFEST {
                    return Err(Status::out_of_range("a manifest is longer than 8 MiB"));
                }
            }
            Ok(out)
        };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(refused("read a blob")(status)),
        }
    }

    /// Sets labels of a blob.
    pub(crate) async fn label(&self, digest: &str, labels: BTreeMap<String, String>) -> Result<(), Error> {
        let paths = labels.keys().map(|key| format!("labels.{key}")).collect();
        let info =
            Info { digest: digest.to_owned(), labels: labels.into_iter().collect(), ..Info::default() };
        let request = UpdateRequest { info: Some(info), update_mask: Some(FieldMask { paths }) };
        self.client.content().update(self.request(request)?).await.map_err(refused("label a blob"))?;
        Ok(())
    }

    /// Creates an image, or updates an existing one with that name.
    pub(crate) async fn name(
        &self,
        name: &str,
        target: &Descriptor,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let image = Image {
            name: name.to_owned(),
            labels: labels.clone().into_iter().collect(),
            target: Some(types::Descriptor {
                media_type: target.media_type.clone(),
                digest: target.digest.clone(),
                size: target.size,
                annotations: HashMap::new(),
            }),
            ..Image::default()
        };
        let request = CreateImageRequest { image: Some(image.clone()), ..CreateImageRequest::default() };
        match self.client.images().create(self.request(request)?).await {
            Ok(_) => return Ok(()),
            Err(status) if status.code() == Code::AlreadyExists => {}
            Err(status) => return Err(refused("name an image")(status)),
        }
        let paths = ["target".to_owned()].into_iter().chain(labels.keys().map(|key| format!("labels.{key}")));
        let mask = FieldMask { paths: paths.collect() };
        let request =
            UpdateImageRequest { image: Some(image), update_mask: Some(mask), ..Default::default() };
        self.client.images().update(self.request(request)?).await.map_err(refused("name an image"))?;
        Ok(())
    }

    /// Names and labels of images with a label of that value.
    pub(crate) async fn images(
        &self,
        label: &str,
        value: &str,
    ) -> Result<Vec<(String, HashMap<String, String>)>, Error> {
        let filters = vec![format!("labels.\"{label}\"==\"{value}\"")];
        let request = self.request(ListImagesRequest { filters })?;
        let answer = self.client.images().list(request).await.map_err(refused("list images"))?;
        Ok(answer.into_inner().images.into_iter().map(|image| (image.name, image.labels)).collect())
    }
}

/// Message of the root cause.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut at = error;
    while let Some(next) = at.source() {
        at = next;
    }
    at.to_string()
}

/// A blob that is being written.
pub(crate) struct Writer {
    tx: mpsc::Sender<WriteContentRequest>,
    answers: JoinHandle<Result<WriteContentResponse, Status>>,
    reference: String,
    size: i64,
    expected: String,
    written: i64,
}

impl Writer {
    /// Sends a chunk. Errors, or that the blob already exists, are reported by [`Store::commit`].
    pub(crate) async fn add(&mut self, piece: Bytes) {
        let length = i64::try_from(piece.len()).unwrap_or(0);
        self.send(WriteAction::Write, piece).await;
        self.written += length;
    }

    async fn send(&self, action: WriteAction, piece: Bytes) {
        let message = WriteContentRequest {
            action: action.into(),
            r#ref: self.reference.clone(),
            total: self.size,
            expected: self.expected.clone(),
            offset: self.written,
            data: piece.into(),
            labels: HashMap::new(),
        };
        let _ = self.tx.send(message).await;
    }
}

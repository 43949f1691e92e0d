//! Requests to a bucket: `rusty-s3` signs them, and this module sends and repeats them. A signed URL grants access, so no error has one.

use crate::access::{Access, Location};
use anyhow::{Context, Result, anyhow, bail, ensure};
use backon::{ExponentialBuilder, Retryable as _};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::header::{CONTENT_RANGE, ETAG, RANGE};
use http::{Method, Request, Response, StatusCode};
use md5::{Digest, Md5};
use rusty_s3::actions::list_objects_v2::{ListObjectsContent, ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use skep_http_client::{Client, Error, Limits, Proxy, is_temporary};
use std::io::Write;
use std::time::Duration;
use url::Url;

/// Files are sent and fetched in parts of this size. S3 takes 10,000 of them.
pub(crate) const PART: usize = 8 << 20;
/// Time limit for a request with a part: enough at 30 KB/s.
const TIMEOUT: Duration = Duration::from_secs(300);
/// Time limit for other requests, for a connection, and for the beginning of a download.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a signature is valid.
const VALID: Duration = Duration::from_secs(3600);
const ATTEMPTS: usize = 5;
const RETRY: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(150))
    .with_jitter()
    .with_max_times(ATTEMPTS - 1);
/// Maximum number of pages of a list, each with up to 1,000 files.
const PAGES: usize = 1000;

/// A bucket.
pub(crate) struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    client: Client,
    /// Gets a line about each failed attempt that another one follows.
    pub(crate) on_retry: fn(&str),
}

/// The text of the first element with this name. Servers differ in the other elements and in the namespaces of such documents.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

/// Reads a page of a list in any XML namespace. The parser demands that of AWS, but Google Cloud Storage has another one.
fn parse_list(xml: &str) -> Option<ListObjectsV2Response> {
    let content = xml.split_once("<ListBucketResult")?.1.split_once('>')?.1;
    let xml = format!(r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{content}"#);
    ListObjectsV2::parse_response(&xml).ok()
}

fn text(response: &Response<Bytes>) -> &str {
    std::str::from_utf8(response.body()).unwrap_or_default()
}

fn header(response: &Response<Bytes>, name: impl http::header::AsHeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Whether a file ends before the requested part. An empty file has not even a first part.
fn is_past_end(response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::RANGE_NOT_SATISFIABLE
}

/// What to do about an error with this code of S3.
fn remedy(code: &str) -> &'static str {
    match code {
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken" => {
            "; check snapshot-s3-credentials-file"
        }
        "AccessDenied" => {
            "; check the credentials, their rights to list, get, put and delete, and this machine's clock"
        }
        "RequestTimeTooSkewed" => "; correct this machine's clock",
        "SecondLevelDomainForbidden" | "PathStyleDomainForbidden" => "; set snapshot-s3-bucket-lookup: dns",
        "NoSuchBucket" => "; create the bucket, or correct its name",
        "PermanentRedirect" | "AuthorizationQueryParametersError" | "AuthorizationHeaderMalformed" => {
            "; check snapshot-s3-region and snapshot-s3-endpoint"
        }
        "" => "; check snapshot-s3-endpoint",
        _ => "",
    }
}

/// A failed attempt.
struct Failure {
    error: anyhow::Error,
    /// The cause in a few words, if another attempt may succeed.
    temporary: Option<String>,
}

impl Bucket {
    pub(crate) fn open(location: &Location, access: &Access) -> Result<Bucket> {
        let endpoint = match &access.endpoint {
            Some(url) if url.contains("://") => url.clone(),
            Some(host) => format!("https://{host}"),
            None => format!("https://s3.{}.amazonaws.com", access.region),
        };
        const INVALID: &str =
            "snapshot-s3-endpoint must be a URL such as https://s3.example.org, without a login";
        let endpoint =
            Url::parse(&endpoint).ok().filter(|url| !url.authority().contains('@')).context(INVALID)?;
        // The certificates of AWS do not cover the names of buckets with dots.
        let is_in_host =
            access.is_bucket_in_host.unwrap_or(access.endpoint.is_none() && !location.bucket.contains('.'));
        ensure!(
            !is_in_host || endpoint.domain().is_some(),
            "snapshot-s3-bucket-lookup is dns, so snapshot-s3-endpoint needs a host name instead of an address"
        );
        let style = if is_in_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = rusty_s3::Bucket::new(endpoint, style, location.bucket.clone(), access.region.clone());
        let bucket = bucket.ok().context(INVALID)?;
        let (host, is_plain) =
            (bucket.base_url().host_str().unwrap_or_default(), bucket.base_url().scheme() == "http");
        let proxy = if is_plain { None } else { Proxy::of_environment(host)? };
        let tls = skep_tls::client(access.authorities()?)?.with_no_client_auth();
        let client = Client::new(Some(tls), proxy, |builder| builder.connect_timeout(SHORT_TIMEOUT))?;
        Ok(Bucket { bucket, credentials: access.credentials()?, client, on_retry: |_| () })
    }

    fn request<'a>(method: Method, action: &impl S3Action<'a>, body: Bytes) -> Result<Request<Bytes>> {
        // Without a body, some servers still demand its length.
        let length = (method == Method::POST).then_some(body.len());
        let mut request = Request::builder().method(method).uri(action.sign(VALID).as_str()).body(body)?;
        request.headers_mut().extend(length.map(|length| (http::header::CONTENT_LENGTH, length.into())));
        Ok(request)
    }

    /// A request whose body the server refuses unless it arrives unchanged.
    fn put_request<'a>(mut action: impl S3Action<'a>, body: Bytes) -> Result<Request<Bytes>> {
        let digest = STANDARD.encode(Md5::digest(&body));
        action.headers_mut().insert("content-md5", digest.clone());
        let mut request = Self::request(Method::PUT, &action, body)?;
        request.headers_mut().insert("content-md5", digest.try_into()?);
        Ok(request)
    }

    async fn attempt(&self, request: &Request<Bytes>) -> Result<Response<Bytes>, Failure> {
        let head = if request.body().is_empty() { SHORT_TIMEOUT } else { TIMEOUT };
        let whole = head + if request.headers().contains_key(RANGE) { TIMEOUT } else { SHORT_TIMEOUT };
        let sent = self.client.send(request.clone(), Limits { head, whole, size: PART }).await;
        let response = sent.map_err(|cause| {
            let is_distrusted = matches!(cause, Error::Tls(rustls::Error::InvalidCertificate(_)));
            let setting = if is_distrusted { "ca-file" } else { "endpoint and the network" };
            let server = self.bucket.base_url().authority();
            let error = anyhow!("cannot reach {server}: {cause}; check snapshot-s3-{setting}");
            Failure { error, temporary: Some(cause.to_string()) }
        })?;
        self.refusal(&response, request.method()).map_or(Ok(response), Err)
    }

    /// Sends a request, again after failures of the network or of the server.
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let mut attempts = 0;
        let report = |failure: &Failure, _| {
            attempts += 1;
            let cause = failure.temporary.as_deref().unwrap_or_default();
            (self.on_retry)(&format!("attempt {attempts} of {ATTEMPTS} at the S3 server: {cause}"));
        };
        let sent = (|| self.attempt(&request)).retry(RETRY).when(|failure| failure.temporary.is_some());
        sent.notify(report).await.map_err(|Failure { error, temporary }| match temporary {
            Some(_) => anyhow!("{error} (tried {ATTEMPTS} times)"),
            None => error,
        })
    }

    /// The error in a response.
    fn refusal(&self, response: &Response<Bytes>, method: &Method) -> Option<Failure> {
        let (status, xml) = (response.status(), text(response));
        // The completion of an upload can fail after its status was sent.
        let has_failed_late = method == Method::POST && xml.contains("<Error>");
        if (status.is_success() && !has_failed_late) || (method == Method::GET && is_past_end(response)) {
            return None;
        }
        let [code, message] = ["Code", "Message"].map(|name| element(xml, name).unwrap_or_default());
        let message = if message == code { "" } else { message };
        let mut said = format!("{} {code} {message}", status.as_u16());
        let secrets =
            [self.credentials.secret(), self.credentials.key()].into_iter().chain(self.credentials.token());
        secrets.for_each(|secret| said = said.replace(secret, "(hidden)"));
        let said: String =
            said.trim_end_matches([' ', '.']).chars().filter(|c| !c.is_control()).take(300).collect();
        let region = header(response, "x-amz-bucket-region").filter(|region| *region != self.bucket.region());
        let remedy =
            region.map_or(remedy(code).to_owned(), |region| format!("; set snapshot-s3-region: {region}"));
        let may_pass = is_temporary(status)
            || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::INTERNAL_SERVER_ERROR)
            || matches!(
                code,
                "RequestTimeout" | "InternalError" | "SlowDown" | "BadDigest" | "OperationAborted"
            );
        let error = anyhow!("the S3 server answers {said}{remedy}");
        Some(Failure { error, temporary: may_pass.then(|| status.to_string()) })
    }

    /// The files in a folder whose names begin with `start`. Their keys are these names.
    pub(crate) async fn list(&self, folder: &Location, start: &str) -> Result<Vec<ListObjectsContent>> {
        let (mut all, within) = (Vec::new(), folder.join("").path);
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(folder.join(start).path);
        action.with_delimiter("/");
        for _ in 0..PAGES {
            let response = self.send(Self::request(Method::GET, &action, Bytes::new())?).await?;
            let page = parse_list(text(&response))
                .context("the answer is no list of S3; check snapshot-s3-endpoint")?;
            all.extend(page.contents.into_iter().filter_map(|file| {
                Some(ListObjectsContent { key: file.key.strip_prefix(&within)?.to_owned(), ..file })
            }));
            let Some(token) = page.next_continuation_token else { return Ok(all) };
            action.with_continuation_token(token);
        }
        bail!("{folder} has too many files: use a folder for snapshots alone")
    }

    /// Writes a file, which appears only when it is complete. `next` returns its next [`PART`] bytes, or fewer at the end.
    pub(crate) async fn put<F>(&self, file: &Location, mut next: impl FnMut() -> F) -> Result<()>
    where
        F: Future<Output = Result<Vec<u8>>>,
    {
        let (credentials, key) = (Some(&self.credentials), file.path.as_str());
        let mut part = next().await?;
        if part.len() < PART {
            return self
                .send(Self::put_request(self.bucket.put_object(credentials, key), part.into())?)
                .await
                .map(drop);
        }
        let create =
            Self::request(Method::POST, &self.bucket.create_multipart_upload(credentials, key), Bytes::new());
        let created = self.send(create?).await?;
        let id = element(text(&created), "UploadId").context("the S3 server has not begun the upload")?;
        let sent = async {
            let mut tags = Vec::new();
            while !part.is_empty() {
                let action = self.bucket.upload_part(credentials, key, u16::try_from(tags.len() + 1)?, id);
                let response = self.send(Self::put_request(action, part.into())?).await?;
                tags.push(
                    header(&response, ETAG).context("the S3 server has not confirmed a part")?.to_owned(),
                );
                part = next().await?;
            }
            let complete = {
                let action = self.bucket.complete_multipart_upload(
                    credentials,
                    key,
                    id,
                    tags.iter().map(String::as_str),
                );
                Self::request(Method::POST, &action, action.clone().body().into())?
            };
            let completed = self.send(complete).await?;
            element(text(&completed), "ETag").map(drop).context("the S3 server has not confirmed the upload")
        };
        let sent = sent.await;
        if sent.is_err() {
            // Otherwise the parts stay until a lifecycle rule of the bucket removes them.
            let abort = self.bucket.abort_multipart_upload(credentials, key, id);
            let _ = self.attempt(&Self::request(Method::DELETE, &abort, Bytes::new())?).await;
        }
        sent
    }

    /// Reads a file. `progress` gets the number of bytes that have arrived, and that of all.
    pub(crate) async fn get(
        &self,
        file: &Location,
        mut to: impl Write,
        progress: impl Fn(u64, u64),
    ) -> Result<()> {
        let mut arrived = 0;
        loop {
            let action = self.bucket.get_object(Some(&self.credentials), &file.path);
            let mut request = Self::request(Method::GET, &action, Bytes::new())?;
            request
                .headers_mut()
                .insert(RANGE, format!("bytes={arrived}-{}", arrived + PART as u64 - 1).try_into()?);
            let response = self.send(request).await?;
            if is_past_end(&response) {
                // The decryption reports an incomplete file.
                return Ok(());
            }
            to.write_all(response.body())?;
            arrived += response.body().len() as u64;
            let size =
                header(&response, CONTENT_RANGE).and_then(|range| range.rsplit('/').next()?.parse().ok());
            let size = size.unwrap_or(arrived);
            progress(arrived, size);
            if arrived >= size {
                return Ok(());
            }
            ensure!(!response.body().is_empty(), "the S3 server sends only {arrived} of {size} bytes");
        }
    }

    pub(crate) async fn delete(&self, file: &Location) -> Result<()> {
        let action = self.bucket.delete_object(Some(&self.credentials), &file.path);
        self.send(Self::request(Method::DELETE, &action, Bytes::new())?).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_in_any_namespace() {
        for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
            let file = "<Contents><Key>a</Key><Generation>1</Generation><Size>7</Size></Contents>";
            let xml = format!("<?xml version='1.0'?><ListBucketResult{namespace}>{file}</ListBucketResult>");
            assert_eq!(parse_list(&xml).unwrap().contents[0].size, Some(7));
        }
        assert!(parse_list("<html></html>").is_none());
    }

    #[test]
    fn the_bucket_is_in_the_host_name_or_in_the_path() {
        let login = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&login, "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b").unwrap();
        let url = |endpoint: &str, is_bucket_in_host| {
            let (endpoint, credentials_file) = (Some(endpoint.to_owned()), Some(login.path().to_owned()));
            let access = Access { endpoint, credentials_file, is_bucket_in_host, ..Access::default() };
            Bucket::open(&"s3://b".parse().unwrap(), &access).map(|open| open.bucket.base_url().to_string())
        };
        assert_eq!(url("http://s3.test", None).unwrap(), "http://s3.test/b/");
        assert_eq!(url("http://s3.test", Some(true)).unwrap(), "http://b.s3.test/");
        assert!(url("http://127.0.0.1", Some(true)).unwrap_err().to_string().contains("needs a host name"));
    }
}

//! Compact lists and watches, by which thousands of nodes follow Nodes, Services and EndpointSlices: see [`skep_client::compact`].
//!
//! They are another encoding of the verbs `list` and `watch`, and need the same rights.

mod applied;
mod feed;
#[cfg(test)]
mod tests;

use applied::{Applied, Membership};
use bytes::{Bytes, BytesMut};
use feed::{Feed, Subscription};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use skep_auth::authz::node;
use skep_client::compact::{self, Kind, Line, PARAMETER, REPORTS};
use skep_object::{GroupResource, Object, Status};
use skep_registry::cache::{Cache, Caches};
use skep_registry::hooks::{Body, BodyError};
use skep_registry::request::{RequestInfo, UserInfo, is_true, param};
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// Number of objects in a frame of a list.
const CHUNK: usize = 64;

/// A request that gets a compact answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// All objects.
    List(Kind),
    /// All changes after a revision.
    Watch(Kind, u64),
}

impl Request {
    /// `None` if the answer is an ordinary one: the client has not asked for this format, or not for all objects of such a kind.
    pub(crate) fn of(info: &RequestInfo, query: &str) -> Option<Self> {
        let text = |name| param(query, name).unwrap_or_default();
        // First, since every request comes here.
        let version = param(query, PARAMETER.0)?;
        let is_known = |kind: &Kind| version == PARAMETER.1 || version == kind.version();
        let kind =
            Kind::ALL.into_iter().filter(is_known).find(|kind| kind.collection().path() == info.path)?;
        if ["labelSelector", "fieldSelector", "continue", "sendInitialEvents"]
            .iter()
            .any(|name| !text(name).is_empty())
        {
            return None;
        }
        match (info.verb.as_str(), text("resourceVersion").as_str()) {
            ("list", "") => Some(Request::List(kind)),
            ("watch", revision) => Some(Request::Watch(kind, revision.parse().ok().filter(|at| *at > 0)?)),
            _ => None,
        }
    }
}

/// The compact form of a version, which is made once.
struct Reduced(Bytes);

fn reduced(kind: Kind, object: &Object) -> Bytes {
    object.derived(|object| Reduced(kind.reduce(object))).0.clone()
}

fn cache_of(caches: &Caches, kind: Kind) -> Result<Arc<Cache>, Status> {
    let collection = kind.collection();
    let resource = GroupResource::new(collection.group_version.group, collection.resource);
    caches.cache(&resource).ok_or_else(Status::unknown_path)
}

/// The response with these lines.
fn response(lines: impl futures::Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let frames = futures::StreamExt::map(lines, |lines| Ok::<_, BodyError>(Frame::data(lines)));
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(compact::CONTENT_TYPE));
    response
}

/// Serves compact requests.
pub(crate) struct Compact {
    caches: Arc<Caches>,
    /// A feed exists while it has watchers.
    feeds: Mutex<HashMap<Kind, Weak<Feed>>>,
    /// The handler of [`compact::APPLIED`].
    pub(crate) applied: Arc<Applied>,
}

impl Compact {
    pub(crate) fn new(caches: Arc<Caches>) -> Self {
        Compact { applied: Arc::new(Applied::new(caches.clone())), caches, feeds: Mutex::default() }
    }

    /// The response to a list.
    pub(crate) async fn list(&self, kind: Kind) -> Result<Response<Body>, Status> {
        let reached = self.caches.fresh().await?;
        let view = cache_of(&self.caches, kind)?.view(reached, "", "", 0);
        let mut objects = view.items.into_iter();
        let chunks = std::iter::from_fn(move || {
            let mut out = BytesMut::new();
            for object in objects.by_ref().take(CHUNK) {
                Line::Object(object.revision(), &reduced(kind, &object)).write(&mut out);
            }
            (!out.is_empty()).then(|| out.freeze())
        });
        let (first, last) = (Line::List.to_bytes(), Line::Reached(view.revision).to_bytes());
        Ok(response(futures::stream::iter([first].into_iter().chain(chunks).chain([last]))))
    }

    /// The response to a watch. It lasts until `end` completes, possibly with an error for the client.
    pub(crate) fn watch(
        &self,
        (kind, revision): (Kind, u64),
        user: &UserInfo,
        query: &str,
        end: impl Future<Output = Option<Status>> + Send + 'static,
    ) -> Result<Response<Body>, Status> {
        let reports = kind == Kind::Slices && param(query, REPORTS).is_some_and(|text| is_true(&text));
        let watch = Watch {
            changes: self.feed(kind)?.subscribe(revision),
            member: node::name_of(user).filter(|_| reports).map(|node| self.applied.join(node)),
        };
        Ok(response(futures::stream::unfold(Some((watch, Box::pin(end))), |state| async move {
            let (mut watch, mut end) = state?;
            let next = tokio::select! {
                next = watch.next() => next,
                status = &mut end => Err(status?),
            };
            Some(match next {
                Ok(lines) => (lines, Some((watch, end))),
                Err(status) => (Line::Error(status.to_value().to_string().as_bytes()).to_bytes(), None),
            })
        })))
    }

    fn feed(&self, kind: Kind) -> Result<Arc<Feed>, Status> {
        let mut feeds = self.feeds.lock();
        if let Some(feed) = feeds.get(&kind).and_then(Weak::upgrade) {
            return Ok(feed);
        }
        let feed = Feed::start(kind, self.caches.clone(), cache_of(&self.caches, kind)?);
        feeds.insert(kind, Arc::downgrade(&feed));
        Ok(feed)
    }
}

/// A running watch.
struct Watch {
    changes: Subscription,
    /// Set if the client is an agent that reports its revision.
    member: Option<Membership>,
}

impl Watch {
    /// The next lines.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let Some(member) = &mut self.member else { return self.changes.next().await };
        tokio::select! {
            lines = self.changes.next() => {
                member.has_been_sent(self.changes.revision());
                lines
            }
            revision = member.asked() => Ok(Line::Report(revision).to_bytes()),
        }
    }
}

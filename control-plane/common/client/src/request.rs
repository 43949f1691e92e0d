//! Requests and their answers as values, so that a client which wraps another handles all verbs in one place.

use crate::{
    Collection, DeleteOptions, ListOptions, ObjectList, Patch, Target, WatchOptions, WatchStream,
    WriteOptions,
};
use futures::future::BoxFuture;
use http::Method;
use serde_json::Value;
use skep_object::{Object, Status};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A verb of [`Client`](crate::Client) with its arguments.
#[derive(Debug)]
pub enum Request<'a> {
    /// Answered with an object.
    Get(&'a Target),
    /// Answered with a list.
    List(&'a Collection, &'a ListOptions),
    /// Answered with a watch.
    Watch(&'a Collection, &'a WatchOptions),
    /// Answered with the created object.
    Create(&'a Collection, Value, &'a WriteOptions),
    /// Answered with the object that the subresource returns.
    CreateSubresource(&'a Target, Value, &'a WriteOptions),
    /// Answered with the written object.
    Update(&'a Target, Value, &'a WriteOptions),
    /// Answered with the written object.
    Patch(&'a Target, &'a Patch, &'a WriteOptions),
    /// Answered with the object if its deletion is pending, and otherwise with [`Answer::Deleted`].
    Delete(&'a Target, &'a DeleteOptions),
    /// Answered with [`Answer::Deleted`].
    DeleteCollection(&'a Collection, &'a ListOptions, &'a DeleteOptions),
}

impl Request<'_> {
    /// The HTTP method.
    pub fn method(&self) -> Method {
        match self {
            Request::Get(_) | Request::List(..) | Request::Watch(..) => Method::GET,
            Request::Create(..) | Request::CreateSubresource(..) => Method::POST,
            Request::Update(..) => Method::PUT,
            Request::Patch(..) => Method::PATCH,
            Request::Delete(..) | Request::DeleteCollection(..) => Method::DELETE,
        }
    }

    /// The collection that is addressed, or that of the object.
    pub fn collection(&self) -> &Collection {
        self.address().0
    }

    /// The URL path, without a query.
    pub fn path(&self) -> String {
        let (collection, target) = self.address();
        target.map_or_else(|| collection.path(), Target::path)
    }

    fn address(&self) -> (&Collection, Option<&Target>) {
        match *self {
            Request::List(collection, _)
            | Request::Watch(collection, _)
            | Request::Create(collection, ..)
            | Request::DeleteCollection(collection, ..) => (collection, None),
            Request::Get(target)
            | Request::CreateSubresource(target, ..)
            | Request::Update(target, ..)
            | Request::Patch(target, ..)
            | Request::Delete(target, _) => (&target.collection, Some(target)),
        }
    }
}

/// The result of a [`Request`] that has succeeded.
pub enum Answer {
    /// One object.
    Object(Arc<Object>),
    /// A list, or a page of it.
    List(ObjectList),
    /// A watch that has started.
    Watch(WatchStream),
    /// A deletion has no object to return.
    Deleted,
}

impl Answer {
    pub(crate) fn into_object(self) -> Option<Arc<Object>> {
        if let Answer::Object(object) = self { Some(object) } else { None }
    }

    pub(crate) fn into_list(self) -> Option<ObjectList> {
        if let Answer::List(list) = self { Some(list) } else { None }
    }

    pub(crate) fn into_watch(self) -> Option<WatchStream> {
        if let Answer::Watch(events) = self { Some(events) } else { None }
    }

    pub(crate) fn into_deletion(self) -> Option<Option<Arc<Object>>> {
        if let Answer::Deleted = self { Some(None) } else { self.into_object().map(Some) }
    }

    pub(crate) fn into_deleted(self) -> Option<()> {
        matches!(self, Answer::Deleted).then_some(())
    }
}

/// The future of a verb, which takes the verb's result out of the [`Answer`]. Unlike an async method of a trait, it needs no allocation
/// of its own.
#[must_use = "a request is sent only when it is awaited"]
pub struct AnswerFuture<'a, T> {
    answer: BoxFuture<'a, Result<Answer, Status>>,
    /// Returns none for an answer that belongs to another verb.
    take: fn(Answer) -> Option<T>,
}

impl<'a, T> AnswerFuture<'a, T> {
    pub(crate) fn new(answer: BoxFuture<'a, Result<Answer, Status>>, take: fn(Answer) -> Option<T>) -> Self {
        AnswerFuture { answer, take }
    }
}

impl<T> Future for AnswerFuture<'_, T> {
    type Output = Result<T, Status>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = std::task::ready!(self.answer.as_mut().poll(context));
        Poll::Ready(match answer {
            Ok(answer) => (self.take)(answer).ok_or_else(wrong_answer),
            Err(status) => Err(status),
        })
    }
}

fn wrong_answer() -> Status {
    Status::internal("the client's answer belongs to another verb")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use skep_macros::dyn_async;

    struct AlwaysDeleted;

    #[dyn_async]
    impl Client for AlwaysDeleted {
        async fn request(&self, _request: Request<'_>) -> Result<Answer, Status> {
            Ok(Answer::Deleted)
        }
    }

    #[tokio::test]
    async fn an_answer_to_another_verb_is_an_error() {
        let pod = Collection::core("pods").item("d", "a");
        assert!(AlwaysDeleted.delete(&pod, &DeleteOptions::default()).await.unwrap().is_none());
        assert_eq!(AlwaysDeleted.get(&pod).await.unwrap_err().code, 500);
    }
}

//! Texts that depend on the request, and the filters that use them.

use super::{Filter, Pattern, Sources};
use http::{HeaderName, StatusCode};
use std::sync::Arc;

/// A text, from its parts.
pub type Template = Box<[Part]>;

/// A part of a text. What a request lacks is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// This text.
    Text(String),
    /// `http` or `https`.
    Scheme,
    /// The method.
    Method,
    /// The host, with the port if the client has sent one.
    Authority,
    /// The host in lower case.
    Host,
    /// The port to which the client has connected.
    Port,
    /// The client's address.
    Client,
    /// Path and query as the client has sent them.
    Target,
    /// The same, percent-encoded as a value in a query.
    EscapedTarget,
    /// The path in its normal form.
    Path,
    /// The query.
    Query,
    /// This text, if there is a query.
    BeforeQuery(&'static str),
    /// The first value of a parameter in the query, as it was sent.
    Parameter(Box<str>),
    /// A header of the request.
    Header(HeaderName),
    /// A cookie.
    Cookie(Box<str>),
    /// A header of the response of the server of authentication.
    Verdict(HeaderName),
    /// A group of the last expression of a [`Test`] that has matched.
    Capture(usize),
}

/// Filters that apply together, and perhaps only to some requests.
#[derive(Clone, Debug, PartialEq)]
pub struct Block {
    /// None for all requests.
    pub test: Option<Test>,
    /// Whether the filters apply if the test fails instead.
    pub is_negated: bool,
    /// The filters.
    pub filters: Box<[Filter]>,
}

impl Block {
    /// One filter for several, which rules share instead of copies; none for none.
    pub(crate) fn of(filters: Vec<Filter>) -> Option<Filter> {
        (!filters.is_empty()).then(|| Block::filter(None, false, filters))
    }

    pub(crate) fn filter(test: Option<Test>, is_negated: bool, filters: Vec<Filter>) -> Filter {
        Filter::Block(Arc::new(Block { test, is_negated, filters: filters.into() }))
    }
}

/// A condition of a [`Block`].
#[derive(Clone, Debug, PartialEq)]
pub enum Test {
    /// The text is this one.
    Equals(Template, String),
    /// The expression matches the text.
    Matches(Template, Pattern),
    /// The client's address is admitted.
    From(Arc<Sources>),
}

/// An answer with a text.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    /// The status.
    pub status: StatusCode,
    /// The target of a redirect, or else the body.
    pub text: Template,
}

/// A header that is not about framing or the connection. An empty value is not sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Header {
    /// The name.
    pub name: HeaderName,
    /// The value.
    pub value: Template,
    /// Where it goes.
    pub place: HeaderTarget,
}

/// The message that gets a [`Header`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderTarget {
    /// The request, instead of the client's values.
    Request,
    /// The response, instead of the backend's values.
    Response,
    /// The response, after the backend's values.
    AnyResponse,
    /// The same, unless the status is that of an error.
    GoodResponse,
}

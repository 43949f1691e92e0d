//! Texts with parts of the request, and tests of them.

use super::filters::{Call, admits};
use crate::headers;
use crate::refusal::Refusal;
use crate::routing::AMBIGUOUS;
use http::{HeaderValue, StatusCode};
use skep_routes::table::{Part, Test};
use std::borrow::Cow;

/// The bytes that the variables in all texts of one request may have together.
const MAX_EXPANDED: usize = 256 << 10;

const TOO_LARGE: Refusal = Refusal::new(
    StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
    "the route would repeat more than 256 KiB of the request",
);

impl Call<'_> {
    /// A text for this request.
    pub(super) fn expand(&mut self, parts: &[Part]) -> Result<Vec<u8>, Refusal> {
        self.expand_with(parts, None)
    }

    /// The same as the value of a header.
    pub(super) fn expand_line(&mut self, parts: &[Part]) -> Result<HeaderValue, Refusal> {
        self.expand(parts)?
            .try_into()
            .map_err(|_| Refusal::bad_request("the route makes an invalid header of this request"))
    }

    /// With a `reading`, that stands for the path.
    fn expand_with(&mut self, parts: &[Part], reading: Option<&str>) -> Result<Vec<u8>, Refusal> {
        let mut text = Vec::new();
        for part in parts {
            let (start, value) = (text.len(), self.value(part, reading));
            text.extend_from_slice(&value);
            self.changes.expanded += if matches!(part, Part::Text(_)) { 0 } else { text.len() - start };
            if self.changes.expanded > MAX_EXPANDED {
                return Err(TOO_LARGE);
            }
        }
        Ok(text)
    }

    fn value<'b>(&'b self, part: &'b Part, reading: Option<&'b str>) -> Cow<'b, [u8]> {
        let target = || {
            let path = reading.unwrap_or(self.sent_path);
            self.query.map_or(path.to_owned(), |query| format!("{path}?{query}"))
        };
        let text = match part {
            Part::Text(text) => text,
            Part::Scheme => self.origin.scheme(),
            Part::Method => self.method.as_str(),
            Part::Authority => return self.authority.as_bytes().into(),
            Part::Host => self.host,
            Part::Port => return self.origin.port.to_string().into_bytes().into(),
            Part::Client => return self.origin.address.to_string().into_bytes().into(),
            Part::Target => return target().into_bytes().into(),
            Part::EscapedTarget => {
                return form_urlencoded::byte_serialize(target().as_bytes())
                    .collect::<String>()
                    .into_bytes()
                    .into();
            }
            Part::Path => reading.unwrap_or(self.path),
            Part::Query => self.query.unwrap_or_default(),
            Part::BeforeQuery(text) => self.query.filter(|query| !query.is_empty()).map_or("", |_| text),
            Part::Parameter(name) => {
                let mut pairs =
                    self.query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
                pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).unwrap_or_default().1
            }
            Part::Header(name) => return headers::joined(self.headers, name).unwrap_or_default(),
            Part::Cookie(name) => return headers::cookie(self.headers, name).unwrap_or_default().into(),
            Part::Verdict(name) => {
                return self
                    .changes
                    .verdict
                    .as_ref()
                    .and_then(|all| headers::joined(all, name))
                    .unwrap_or_default();
            }
            Part::Capture(group) => {
                return self.changes.captures.get(*group).map_or(&[][..], Vec::as_slice).into();
            }
        };
        text.as_bytes().into()
    }

    /// Whether a test holds.
    ///
    /// # Errors
    /// If that depends on how the path is read: the backend might read it as the test does not.
    pub(super) fn test(&mut self, test: &Test) -> Result<bool, Refusal> {
        let subject = match test {
            Test::From(sources) => return Ok(admits(sources, self.origin.address)),
            Test::Equals(subject, _) | Test::Matches(subject, _) => subject,
        };
        let holds = |text: &[u8]| match test {
            Test::Matches(_, pattern) => pattern.0.is_match(text),
            _ => matches!(test, Test::Equals(_, wanted) if wanted.as_bytes() == text),
        };
        let text = self.expand(subject)?;
        let (outcome, has_path) =
            (holds(&text), subject.iter().any(|part| matches!(part, Part::Path | Part::Target)));
        let other = Some(self.path).filter(|normal| *normal != self.sent_path);
        for reading in [other, self.lenient].into_iter().flatten().filter(|_| has_path) {
            if holds(&self.expand_with(subject, Some(reading))?) != outcome {
                return Err(AMBIGUOUS);
            }
        }
        if let (true, Test::Matches(_, pattern)) = (outcome, test)
            && let Some(groups) = pattern.0.captures(&text)
        {
            let groups = groups
                .iter()
                .take(10)
                .map(|group| group.map_or(Vec::new(), |group| group.as_bytes().to_vec()));
            self.changes.captures = groups.collect();
        }
        Ok(outcome)
    }
}

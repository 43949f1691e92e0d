//! The parameters of a request for a node's past: `/skep/flows?since=SECONDS`.

use std::fmt;
use std::str::FromStr;

use crate::filter::TrafficFilter;

/// The time that nodes keep, in seconds.
pub const WEEK: u32 = 7 * 24 * 3600;

/// A parameter that a node cannot use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidQuery {
    pub(crate) parameter: String,
    pub(crate) expected: &'static str,
}

impl fmt::Display for InvalidQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} must be {}", self.parameter, self.expected)
    }
}

impl std::error::Error for InvalidQuery {}

pub(crate) fn parse<T: FromStr>(
    parameter: &str,
    value: &str,
    expected: &'static str,
) -> Result<T, InvalidQuery> {
    value.parse().map_err(|_| InvalidQuery { parameter: parameter.to_owned(), expected })
}

/// The events that are asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Events {
    /// None.
    None,
    /// Failures and drops.
    #[default]
    Failures,
    /// Those, and the single successful connections that the node still has.
    All,
}

/// What a client asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryQuery {
    /// The length of the period in seconds.
    pub since: u32,
    /// Its end in seconds since 1970, by the node's clock; `None` for now.
    pub until: Option<u32>,
    /// Asks for the figures, in intervals that end at multiples of these seconds.
    pub step: Option<u32>,
    /// Leaves out the figures of requests and lookups.
    pub only_connections: bool,
    /// The events.
    pub events: Events,
    /// Nodes leave out what it [cannot admit](TrafficFilter::may_admit).
    pub filter: TrafficFilter,
}

impl HistoryQuery {
    /// `None` without the parameter `since`.
    ///
    /// # Errors
    /// When a value is not a number.
    pub fn parse(text: &str) -> Result<Option<Self>, InvalidQuery> {
        const SECONDS: &str = "a number of seconds, such as 600";
        let (mut query, mut since) = (Self::default(), None);
        for (name, value) in form_urlencoded::parse(text.as_bytes()) {
            match (&*name, &*value) {
                ("since", _) => since = Some(parse(&name, &value, SECONDS)?),
                ("until", _) => query.until = Some(parse(&name, &value, "the seconds since 1970")?),
                ("step", _) => query.step = Some(parse(&name, &value, SECONDS)?),
                ("figures", "connections") => query.only_connections = true,
                ("events", "none") => query.events = Events::None,
                ("events", "all") => query.events = Events::All,
                ("namespace", _) => query.filter.namespaces.push(value.into_owned()),
                ("peer", _) => query.filter.peers.push(value.into_owned()),
                ("port", _) => query.filter.ports.push(parse(&name, &value, "a port, such as 443")?),
                ("name", _) => query.filter.names.push(value.into_owned()),
                _ => {}
            }
        }
        Ok(since.map(|since| Self { since, ..query }))
    }
}

impl fmt::Display for HistoryQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TrafficFilter { namespaces, peers, ports, names } = &self.filter;
        let events = match self.events {
            Events::None => Some("none"),
            Events::Failures => None,
            Events::All => Some("all"),
        };
        let mut text = form_urlencoded::Serializer::new(String::new());
        text.append_pair("since", &self.since.to_string())
            .extend_pairs(self.step.map(|step| ("step", step.to_string())))
            .extend_pairs(self.until.map(|until| ("until", until.to_string())))
            .extend_pairs(self.only_connections.then_some(("figures", "connections")))
            .extend_pairs(events.map(|events| ("events", events)))
            .extend_pairs(ports.iter().map(|port| ("port", port.to_string())));
        for (name, values) in [("namespace", namespaces), ("peer", peers), ("name", names)] {
            text.extend_pairs(values.iter().map(|value| (name, value)));
        }
        f.write_str(&text.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_passes_through_its_text() {
        let odd = || vec!["a/b&since=1".to_owned(), "ä #".to_owned()];
        let filter = TrafficFilter { namespaces: odd(), peers: odd(), ports: vec![1, 2], names: odd() };
        let all = HistoryQuery {
            since: 9,
            until: Some(8),
            step: Some(7),
            only_connections: true,
            events: Events::All,
            filter,
        };
        for query in [HistoryQuery::default(), all] {
            assert_eq!(HistoryQuery::parse(&query.to_string()), Ok(Some(query)));
        }
        assert_eq!(HistoryQuery::parse("step=5"), Ok(None));
    }
}

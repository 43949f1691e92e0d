//! Snippets of nginx's configuration that set headers, deny requests or redirect them. Any other directive is an error, unless it is
//! known to have no bearing on access. Errors are phrases about the snippet.

mod syntax;

use super::template::{self, Variables};
use crate::table::{
    Answer, Block, Filter, Header, HeaderTarget, Part, PathMatch, Pattern, Sources, Template, Test,
    is_reserved, networks,
};
use http::{HeaderName, StatusCode};
use skep_base::cidr::IpNet;
use std::sync::Arc;
use syntax::Directive;

/// The regular expressions of one snippet.
const MAX_PATTERNS: usize = 32;

/// Directives that tune nginx, or ask for what the gateway does anyway.
const HARMLESS: &str = "access_log chunked_transfer_encoding client_body_buffer_size client_header_buffer_size default_type \
    error_log ignore_invalid_headers keepalive_requests keepalive_timeout large_client_header_buffers log_not_found \
    proxy_buffer_size proxy_buffering proxy_buffers proxy_busy_buffers_size proxy_cache_bypass proxy_headers_hash_bucket_size \
    proxy_headers_hash_max_size proxy_http_version proxy_max_temp_file_size proxy_next_upstream proxy_next_upstream_tries \
    proxy_no_cache proxy_pass_header rewrite_log sendfile server_tokens tcp_nodelay tcp_nopush underscores_in_headers";
/// The beginnings of directives that are not fulfilled, but restrict nothing.
const COSMETIC: &str = "brotli charset client_body_timeout client_header_timeout client_max_body_size error_page etag expires \
    grpc_read_timeout grpc_send_timeout gzip proxy_cache proxy_connect_timeout proxy_cookie_ proxy_ignore_headers \
    proxy_intercept_errors proxy_read_timeout proxy_redirect proxy_request_buffering proxy_send_timeout send_timeout sub_filter \
    subs_filter";

/// What a snippet asks for. nginx applies directives by their phase, not in their order.
#[derive(Debug, Default)]
pub(super) struct Snippet {
    /// The headers of responses, which those of the later filters get as well.
    responses: Vec<Filter>,
    /// `if`, `rewrite` and `return`.
    early: Vec<Filter>,
    /// `allow` and `deny`.
    access: Access,
    /// What follows authentication.
    pub(super) late: Vec<Filter>,
    pub(super) locations: Vec<Location>,
}

/// A `location` of a snippet, which answers all its requests itself.
#[derive(Debug, PartialEq)]
pub(crate) struct Location {
    pub(crate) path: PathMatch,
    /// Whether a prefix wins against regular expressions.
    pub(crate) is_preferred: bool,
    pub(crate) filters: Vec<Filter>,
}

#[derive(Debug, Default)]
struct Access {
    /// The networks in their order, each with whether it is allowed.
    networks: Vec<(IpNet, bool)>,
    /// What `allow all` or `deny all` says; later directives have no effect.
    admits_others: Option<bool>,
}

impl Access {
    /// The first network that has the client decides, so `allow` exempts its clients from all that follows.
    fn filters(self) -> Vec<Filter> {
        let networks = |run: &[(IpNet, bool)]| run.iter().map(|(network, _)| *network).collect::<Vec<_>>();
        let only = |allowed| Arc::new(Sources { allowed, denied: Vec::new() });
        let mut runs = self.networks.chunk_by(|one, next| one.1 == next.1).rev().peekable();
        let mut filters = Vec::new();
        if self.admits_others == Some(false) {
            runs.next_if(|run| !run[0].1);
            filters.push(match runs.next() {
                Some(run) => Filter::Sources(only(networks(run))),
                None => answer(StatusCode::FORBIDDEN, Template::default()),
            });
        }
        for run in runs {
            if !run[0].1 {
                filters.insert(
                    0,
                    Filter::Sources(Arc::new(Sources { allowed: Vec::new(), denied: networks(run) })),
                );
            } else if !filters.is_empty() {
                filters = vec![Block::filter(Some(Test::From(only(networks(run)))), true, filters)];
            }
        }
        filters
    }
}

impl Snippet {
    /// The filters that come before authentication.
    pub(super) fn take_guards(&mut self) -> Vec<Filter> {
        let access = std::mem::take(&mut self.access).filters();
        self.responses.drain(..).chain(self.early.drain(..)).chain(access).collect()
    }

    /// All its filters.
    pub(super) fn take_filters(&mut self) -> Vec<Filter> {
        [self.take_guards(), std::mem::take(&mut self.late)].concat()
    }
}

fn answer(status: StatusCode, text: Template) -> Filter {
    Filter::Answer(Arc::new(Answer { status, text }))
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}

/// Reads the snippets of one Ingress.
#[derive(Default)]
pub(super) struct Snippets {
    pub(super) variables: Variables,
    /// The names of the directives that are not fulfilled.
    pub(super) ignored: Vec<String>,
    patterns: usize,
}

impl Snippets {
    pub(super) fn read(&mut self, text: &str) -> Result<Snippet, String> {
        let directives = syntax::parse(text)?;
        self.patterns = 0;
        for directive in &directives {
            if let [name, variable, value] = &directive.words[..]
                && name == "auth_request_set"
            {
                let header = value.strip_prefix("$upstream_http_").and_then(template::header);
                let header =
                    header.ok_or("has auth_request_set with another value than $upstream_http_NAME")?;
                self.variables.0.insert(variable.trim_start_matches('$').to_owned(), Part::Verdict(header));
            }
        }
        self.block(&directives)
    }

    fn block(&mut self, directives: &[Directive]) -> Result<Snippet, String> {
        let mut snippet = Snippet::default();
        for Directive { words, block } in directives {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            match (&words[..], block) {
                (["location", place @ ..], Some(block)) => {
                    snippet.locations.extend(self.location(place, block)?)
                }
                (["if", condition @ ..], Some(block)) => {
                    let ((test, is_negated), mut inner) = (self.test(condition)?, self.block(block)?);
                    let has_verdict = inner
                        .late
                        .iter()
                        .any(|filter| !matches!(filter, Filter::Header(one) if !has_verdict(&one.value)));
                    if has_verdict || !inner.locations.is_empty() {
                        return Err("has a location, or a header from authentication, within `if`".to_owned());
                    }
                    snippet.early.push(Block::filter(Some(test), is_negated, inner.take_filters()));
                }
                (_, None) if self.directive(&words, &mut snippet)? => {}
                _ => {
                    return Err(format!(
                        "has `{}`, which is not supported and may restrict access",
                        words.join(" ")
                    ));
                }
            }
        }
        Ok(snippet)
    }

    /// Returns whether the directive is known.
    fn directive(&mut self, words: &[&str], snippet: &mut Snippet) -> Result<bool, String> {
        match *words {
            ["proxy_set_header" | "grpc_set_header", name, value] => {
                self.header(name, value, HeaderTarget::Request, snippet)?
            }
            ["add_header", name, value] => self.header(name, value, HeaderTarget::GoodResponse, snippet)?,
            ["add_header", name, value, "always"] => {
                self.header(name, value, HeaderTarget::AnyResponse, snippet)?
            }
            ["proxy_hide_header", name] => self.header(name, "", HeaderTarget::Response, snippet)?,
            [
                name @ ("more_set_headers"
                | "more_clear_headers"
                | "more_set_input_headers"
                | "more_clear_input_headers"),
                ref lines @ ..,
            ] if !lines
                .iter()
                .any(|line| line.starts_with('-') || line.ends_with('*') && !line.contains(':')) =>
            {
                let place =
                    if name.contains("input") { HeaderTarget::Request } else { HeaderTarget::Response };
                for line in lines {
                    let (header, value) = line.split_once(':').unwrap_or((line, ""));
                    self.header(
                        header.trim(),
                        if name.contains("clear") { "" } else { value.trim() },
                        place,
                        snippet,
                    )?;
                }
            }
            [name @ ("allow" | "deny"), source] if snippet.access.admits_others.is_none() => {
                match networks(source) {
                    _ if source == "all" => snippet.access.admits_others = Some(name == "allow"),
                    Some(all) => {
                        snippet.access.networks.extend(all.into_iter().map(|one| (one, name == "allow")))
                    }
                    None => return Ok(false),
                }
            }
            ["return", url] if is_url(url) => {
                snippet.early.push(answer(StatusCode::FOUND, self.variables.read_line(url)?))
            }
            ["return", code, ref text @ ..] if text.len() <= 1 => {
                // With 444, nginx closes the connection.
                let status = if code == "444" { "403" } else { code }.parse::<StatusCode>();
                let Some(status) = status.ok().filter(|status| !status.is_informational()) else {
                    return Ok(false);
                };
                snippet.early.push(answer(status, self.variables.read(&text.concat())?));
            }
            ["rewrite", pattern, target, ref flag @ ..] if flag.len() <= 1 => {
                let Some(filter) = self.rewrite(target, &flag.concat())? else { return Ok(false) };
                let test = Test::Matches([Part::Path].into(), self.pattern(pattern, false)?);
                snippet.early.push(Block::filter(Some(test), false, vec![filter]));
            }
            ["allow" | "deny", _] | ["proxy_intercept_errors" | "proxy_redirect" | "gzip", "off"] => {}
            ["auth_request_set", variable, _] => {
                return Ok(self.variables.0.contains_key(variable.trim_start_matches('$')));
            }
            [name, ..] if HARMLESS.split(' ').any(|known| known == name) => {}
            [name, ..] if COSMETIC.split(' ').any(|start| name.starts_with(start)) => {
                self.ignored.push(name.to_owned())
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn header(
        &self,
        name: &str,
        value: &str,
        place: HeaderTarget,
        snippet: &mut Snippet,
    ) -> Result<(), String> {
        let name: HeaderName = name.parse().map_err(|_| format!("has the invalid header {name:?}"))?;
        if is_reserved(&name) {
            match (place, name.as_str(), value) {
                (HeaderTarget::Request, "host", "$host" | "$http_host" | "$best_http_host")
                | (HeaderTarget::Request, "upgrade" | "connection", _) => {}
                (HeaderTarget::Request, "host", _) if !value.is_empty() && !value.contains('$') => {
                    snippet.late.push(Filter::RewriteHost(value.parse().map_err(|_| "has an invalid Host")?));
                }
                _ => return Err(format!("changes the header {name}, which the gateway writes itself")),
            }
            return Ok(());
        }
        let value = self.variables.read_line(value)?;
        let filters = if place == HeaderTarget::Request || has_verdict(&value) {
            &mut snippet.late
        } else {
            &mut snippet.responses
        };
        filters.push(Filter::Header(Arc::new(Header { name, value, place })));
        Ok(())
    }

    /// What `rewrite` does with a path that matches.
    fn rewrite(&self, target: &str, flag: &str) -> Result<Option<Filter>, String> {
        let (text, keeps_query) = target.strip_suffix('?').map_or((target, true), |text| (text, false));
        let mut parts = self.variables.read_line(text)?.into_vec();
        if keeps_query && !parts.contains(&Part::Target) {
            parts.extend([Part::BeforeQuery(if text.contains('?') { "&" } else { "?" }), Part::Query]);
        }
        // nginx would route the new path again, perhaps to a rule with other checks. So the client must not choose it.
        let is_fixed = !text.split('?').next().unwrap_or_default().contains('$');
        Ok(match flag {
            "permanent" => Some(answer(StatusCode::MOVED_PERMANENTLY, parts.into())),
            "" | "last" | "break" | "redirect" if flag == "redirect" || is_url(text) => {
                Some(answer(StatusCode::FOUND, parts.into()))
            }
            "" | "last" | "break" if flag == "break" || is_fixed => Some(Filter::RewriteTarget(parts.into())),
            _ => None,
        })
    }

    fn pattern(&mut self, text: &str, ignores_case: bool) -> Result<Pattern, String> {
        self.patterns += 1;
        if self.patterns > MAX_PATTERNS {
            return Err(format!("has more than {MAX_PATTERNS} regular expressions"));
        }
        let pattern = Pattern::new(&format!("{}{text}", if ignores_case { "(?i)" } else { "" }));
        pattern.map_err(|error| format!("has the regular expression {text:?}: {error}"))
    }

    /// The condition of `if`, and whether it is negated.
    fn test(&mut self, words: &[&str]) -> Result<(Test, bool), String> {
        let unknown = || format!("has the condition {}, which is not supported", words.join(" "));
        let [first, middle @ .., last] = words else {
            let only = words.concat();
            let variable =
                only.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).ok_or_else(unknown)?;
            return self.test(&["(", variable, ")"]);
        };
        let ends = first.strip_prefix('(').zip(last.strip_suffix(')')).ok_or_else(unknown)?;
        let [first, last] = [ends.0, ends.1].map(|word| Some(word).filter(|word| !word.is_empty()));
        let words: Vec<&str> = first.into_iter().chain(middle.iter().copied()).chain(last).collect();
        let variable = words.first().filter(|word| word.starts_with('$')).ok_or_else(unknown)?;
        let subject =
            Some(self.variables.read(variable)?).filter(|parts| !has_verdict(parts)).ok_or_else(unknown)?;
        match words[1..] {
            [] => Ok((Test::Matches(subject, self.pattern("^0?$", false)?), true)),
            [operator @ ("=" | "!="), text] if !text.contains('$') => {
                Ok((Test::Equals(subject, text.to_owned()), operator == "!="))
            }
            [operator @ ("~" | "~*" | "!~" | "!~*"), text] => Ok((
                Test::Matches(subject, self.pattern(text, operator.ends_with('*'))?),
                operator.starts_with('!'),
            )),
            _ => Err(unknown()),
        }
    }

    /// A location and those within it. Without a backend, nginx answers 404.
    fn location(&mut self, place: &[&str], block: &[Directive]) -> Result<Vec<Location>, String> {
        let text = place.concat();
        let at = text
            .find(|letter| !matches!(letter, '=' | '~' | '*') && (letter != '^' || !text.starts_with("^~")));
        let (modifier, text) = match place {
            [modifier, text] => (*modifier, *text),
            _ => text.split_at(at.unwrap_or_default()),
        };
        let spelled = || crate::path::of_rule(text).into();
        let path = match modifier {
            "=" => PathMatch::Exact(spelled()),
            "~" | "~*" => PathMatch::Pattern(self.pattern(text, modifier == "~*")?),
            "" | "^~" if text.starts_with('/') => PathMatch::Start(spelled()),
            _ => return Err(format!("has the location {}, which is not supported", place.join(" "))),
        };
        let is_static = |directive: &&Directive| {
            directive.words[0] == "try_files" && directive.words.last().is_some_and(|last| last == "=404")
        };
        let mut inner = match block {
            [only] if is_static(&only) => Snippet::default(),
            _ => self.block(block)?,
        };
        let mut filters = inner.take_guards();
        if filters.iter().any(|filter| filter.any(&|one| matches!(one, Filter::RewriteTarget(_))))
            || inner.locations.iter().any(|one| matches!(one.path, PathMatch::Pattern(_)))
        {
            return Err("has an internal rewrite or a regular expression within a location".to_owned());
        }
        filters.push(answer(StatusCode::NOT_FOUND, Template::default()));
        let is_preferred = modifier == "^~";
        inner.locations.iter_mut().for_each(|one| one.is_preferred |= is_preferred);
        inner.locations.push(Location { path, is_preferred, filters });
        Ok(inner.locations)
    }
}

fn has_verdict(parts: &[Part]) -> bool {
    parts.iter().any(|part| matches!(part, Part::Verdict(_)))
}

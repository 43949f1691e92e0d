//! Requests and responses, combined from tables.

use skep_testing::Random;

const METHODS: &[&str] =
    &["GET", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND", "M-SEARCH", "QUERY"];
const SEGMENTS: &[&str] = &[
    "a",
    "B.c",
    "",
    "%2F",
    "%2f",
    "%7E",
    "%2Emd",
    "caf%c3%a9",
    "a%20b",
    "%25",
    "a+b",
    "x;v=1",
    "@s",
    "a|b",
    "https:",
    "[1]",
    "{\"a\"}",
    "a\\b",
    "^",
    ".x",
    "<a>",
    "`",
    "\u{e9}",
    "\u{c3}\u{a9}",
    ".",
    "%zz",
];
const QUERIES: &[&str] = &[
    "",
    "",
    "?",
    "?a=1&a=2",
    "?a[]={x}|^`\\",
    "?n=100%",
    "?q=up{job=\"a\"}",
    "?s>5",
    "?n=\u{e9}",
    "?a=/../?",
    "?%00",
];
const VALUES: &[&str] = &["1", "", "a, b", "a\tb", "\"q\"", "\u{e9}", "x=1; y=2"];
const REQUEST_NAMES: &[&str] = &[
    "Accept",
    "SOAPAction",
    "x-lower",
    "X-UPPER",
    "X-Twice",
    "X-Twice",
    "X_Under",
    "x.dot",
    "Authorization",
    "Cookie",
    "User-Agent",
    "Content-Type",
    "Cache-Control",
    "Accept-Encoding",
    "Origin",
    "Sec-WebSocket-Key",
];
/// Lines for HTTP/1 only.
const CONNECTION_LINES: &[&str] = &[
    "",
    "",
    "",
    "",
    "",
    "",
    "Connection: close\r\n",
    "Connection: keep-alive\r\nKeep-Alive: 300\r\n",
    "Expect: 100-continue\r\n",
    "X-Folded: a\r\n b\r\n",
    "X-Space : a\r\n",
];
const UPGRADES: &[&str] = &["websocket", "WebSocket", "SPDY/3.1", "DERP", "tailscale-control-protocol"];
const STATUSES: &[&str] = &[
    "200 OK",
    "200 OK",
    "200 Fine",
    "200",
    "200 ",
    "201 Created",
    "204 No Content",
    "206 Partial Content",
    "299 Odd",
    "301 Moved",
    "304 Not Modified",
    "401 Unauthorized",
    "404 Nicht gefunden",
    "418 I'm a teapot",
    "500 Oops",
    "503 Service Unavailable",
    "999 No",
];
const RESPONSE_NAMES: &[&str] = &[
    "X-Mixed-Case",
    "x-lower",
    "ETag",
    "Etag2",
    "WWW-Authenticate",
    "Set-Cookie",
    "Set-Cookie",
    "X_Under",
    "Cache-Control",
    "Vary",
    "Content-Disposition",
    "Content-Encoding",
    "Link",
];
/// What old servers add.
const SLIPS: &[&str] = &[
    "",
    "",
    "",
    "",
    "",
    "",
    "",
    "",
    "X-Space : a\r\n",
    "no header\r\n",
    "X-Folded: a\r\n b\r\n",
    "Keep-Alive: timeout=5\r\n",
    "Location: /a//b\r\n",
    "Content-Type: text/html; charset=UTF-8\r\n",
    "Server: Old/1\r\n",
];
const SIZES: &[usize] = &[0, 1, 5, 5, 3000, 70_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Http10,
    Http11,
    Http2,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) protocol: Protocol,
    pub(super) method: &'static str,
    pub(super) target: String,
    pub(super) headers: Vec<(&'static str, String)>,
    /// Further lines of the head.
    pub(super) lines: String,
    pub(super) response: String,
    /// With whether its length is declared.
    pub(super) body: Option<(String, bool)>,
}

fn content(random: &mut Random) -> String {
    "ab\r\n0\u{ff}c".chars().cycle().take(random.pick(SIZES)).collect()
}

fn in_chunks(body: &str, extension: &str, end: &str) -> String {
    let letters: Vec<char> = body.chars().collect();
    let chunk = |part: &[char]| format!("{:X}{extension}{end}{}{end}", part.len(), String::from_iter(part));
    letters.chunks(2999).map(chunk).chain([format!("0{end}{end}")]).collect()
}

/// Up to three headers; only those that the table has twice are repeated.
fn headers(random: &mut Random, names: &[&'static str]) -> Vec<(&'static str, String)> {
    let first = random.below(names.len());
    let names = names[first..].iter().take(random.below(4));
    names.map(|name| (*name, random.pick(VALUES).to_owned())).collect()
}

fn lines(headers: impl IntoIterator<Item = (&'static str, String)>) -> String {
    headers.into_iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect()
}

fn response(random: &mut Random, is_for_head: bool) -> String {
    let (status, body, end) = (random.pick(STATUSES), content(random), random.pick(&["\r\n", "\r\n", "\n"]));
    let (mut version, length) = (random.pick(&["1.1", "1.1", "1.0"]), body.chars().count());
    let (framing, body) = match random.below(5) {
        0 => (String::new(), body),
        1 => {
            version = "1.1";
            ("Transfer-Encoding: chunked\r\n".to_owned(), in_chunks(&body, random.pick(&["", ";a=b"]), end))
        }
        _ => (format!("Content-Length: {length}\r\n"), body),
    };
    let own = lines(headers(random, RESPONSE_NAMES));
    let head =
        format!("HTTP/{version} {status}\r\n{own}{}{framing}Connection: close\r\n\r\n", random.pick(SLIPS));
    let has_body = !is_for_head && !status.starts_with("204") && !status.starts_with("304");
    head.replace("\r\n", end) + if has_body { &body } else { "" }
}

impl Case {
    pub(super) fn new(random: &mut Random) -> Self {
        let protocol = random.pick(&[Protocol::Http10, Protocol::Http11, Protocol::Http11, Protocol::Http2]);
        let target = loop {
            let path: String = (0..=random.below(3)).flat_map(|_| ["/", random.pick(SEGMENTS)]).collect();
            let target = path + random.pick(QUERIES);
            // The client's library sends no other.
            if protocol != Protocol::Http2 || target.is_ascii() && target.parse::<http::Uri>().is_ok() {
                break target;
            }
        };
        let method = random.pick(METHODS);
        let body = (random.below(2) == 0)
            .then(|| (content(random), protocol == Protocol::Http10 || random.below(2) == 0));
        let (headers, response) = (headers(random, REQUEST_NAMES), response(random, method == "HEAD"));
        let mut case = Case { protocol, method, target, headers, lines: String::new(), response, body };
        if protocol == Protocol::Http11 && case.body.is_none() && method != "HEAD" && random.below(6) == 0 {
            case.lines = format!("Connection: Upgrade\r\nUpgrade: {}\r\n", random.pick(UPGRADES));
            case.response = format!("HTTP/1.1 101 Switching Protocols\r\n{}\r\nfirst bytes", case.lines);
        } else if protocol != Protocol::Http2 {
            case.lines = random.pick(CONNECTION_LINES).to_owned();
        }
        case
    }

    pub(super) fn length(&self) -> Option<(&'static str, String)> {
        let (body, _) = self.body.as_ref().filter(|(_, is_declared)| *is_declared)?;
        Some(("Content-Length", body.chars().count().to_string()))
    }

    pub(super) fn in_http1(&self) -> String {
        let (version, host) = match self.protocol {
            Protocol::Http10 => ("1.0", if self.headers.is_empty() { "" } else { "Host: site\r\n" }),
            _ => ("1.1", "Host: Site:80\r\n"),
        };
        let body = match &self.body {
            Some((body, false)) => {
                format!("Transfer-Encoding: chunked\r\n\r\n{}", in_chunks(body, "", "\r\n"))
            }
            Some((body, true)) => format!("\r\n{body}"),
            None => "\r\n".to_owned(),
        };
        let own = lines(self.headers.iter().cloned().chain(self.length()));
        format!("{} {} HTTP/{version}\r\n{host}{own}{}{body}", self.method, self.target, self.lines)
    }
}

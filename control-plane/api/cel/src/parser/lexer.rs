//! The lexer.

use std::sync::Arc;

use crate::ast::{Issue, Literal};

/// A token.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Token {
    /// A literal; numbers are unsigned.
    Literal(Literal),
    /// 9223372036854775808, which is a valid int only after a minus.
    IntMinimum,
    /// An identifier.
    Ident(Arc<str>),
    /// An identifier in backticks, allowed only for fields.
    Quoted(Arc<str>),
    /// An operator or delimiter, including the keyword `in`.
    Symbol(&'static str),
    /// The end.
    End,
}

/// Symbols; those with a common prefix are sorted by descending length.
const SYMBOLS: &[&str] = &[
    "==", "!=", "<=", ">=", "&&", "||", "<", ">", "+", "-", "*", "/", "%", "!", "?", ":", ".", ",", "(", ")",
    "[", "]", "{", "}",
];

/// A token with its start and end offsets.
pub(crate) type SpannedToken = (Token, usize, usize);

/// Maximum number of errors, after which the rest of the text is not read.
const MAX_ISSUES: usize = 100;

/// Splits text into tokens, the last of which is [`Token::End`]. Text that is no token is reported and left out.
pub(crate) fn tokens(text: &str) -> (Vec<SpannedToken>, Vec<Issue>) {
    let mut lexer = Lexer { text, at: 0, issues: Vec::new() };
    let mut tokens = Vec::new();
    loop {
        lexer.skip_blank();
        let start = lexer.at;
        let next = if lexer.issues.len() < MAX_ISSUES { lexer.next() } else { Some(Token::End) };
        let Some(token) = next else { continue };
        let is_end = token == Token::End;
        tokens.push((token, start, lexer.at));
        if is_end {
            return (tokens, lexer.issues);
        }
    }
}

struct Lexer<'t> {
    text: &'t str,
    at: usize,
    issues: Vec<Issue>,
}

impl<'t> Lexer<'t> {
    fn rest(&self) -> &'t str {
        self.text.get(self.at..).unwrap_or("")
    }

    fn skip_blank(&mut self) {
        loop {
            let rest = self.rest();
            let blank = rest.len() - rest.trim_start_matches([' ', '\t', '\n', '\r', '\u{c}', '\u{b}']).len();
            self.at += blank;
            if !self.rest().starts_with("//") {
                return;
            }
            self.at += self.rest().find('\n').unwrap_or(self.rest().len());
        }
    }

    /// Reports a token with an invalid value, and returns one in its place.
    fn invalid(&mut self, offset: usize, why: &str) -> Literal {
        self.issues.push(Issue { offset, message: why.to_owned() });
        Literal::Null
    }

    /// Reports text that is no token and passes over it. It ends with the first wrong character, which `begun` bytes precede.
    fn unknown(&mut self, begun: usize) -> Option<Token> {
        let rest = self.rest();
        let wrong = rest[begun..].chars().next().map_or(0, char::len_utf8);
        let text = &rest[..begun + wrong];
        let message = format!("Syntax error: token recognition error at: '{text}'");
        self.issues.push(Issue { offset: self.at, message });
        self.at += text.len();
        None
    }

    /// The next token; `None` if there is none, which is reported.
    fn next(&mut self) -> Option<Token> {
        let rest = self.rest();
        let Some(first) = rest.chars().next() else { return Some(Token::End) };
        if let Some(literal) = self.text_literal() {
            return Some(Token::Literal(literal));
        }
        if matches!(first, '\'' | '"') {
            let wrong = end_of(&rest[1..], &rest[..1], false).err().unwrap_or_default();
            return self.unknown(1 + wrong);
        }
        let second_digit = rest[first.len_utf8()..].starts_with(|c: char| c.is_ascii_digit());
        if first.is_ascii_digit() || first == '.' && second_digit {
            return Some(self.number());
        }
        if first.is_ascii_alphabetic() || first == '_' {
            let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            self.at += end;
            return Some(match &rest[..end] {
                "true" => Token::Literal(Literal::Bool(true)),
                "false" => Token::Literal(Literal::Bool(false)),
                "null" => Token::Literal(Literal::Null),
                "in" => Token::Symbol("in"),
                name => Token::Ident(name.into()),
            });
        }
        if first == '`' {
            let inner = &rest[1..];
            let allowed = |c: char| c.is_ascii_alphanumeric() || "_.-/ ".contains(c);
            let end = inner.find(|c: char| !allowed(c)).unwrap_or(inner.len());
            if end == 0 || !inner[end..].starts_with('`') {
                return self.unknown(1 + end);
            }
            self.at += end + 2;
            return Some(Token::Quoted(inner[..end].into()));
        }
        match SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
            Some(symbol) => {
                self.at += symbol.len();
                Some(Token::Symbol(symbol))
            }
            None => self.unknown(usize::from(matches!(first, '=' | '&' | '|'))),
        }
    }

    fn number(&mut self) -> Token {
        let (rest, start) = (self.rest(), self.at);
        let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        if let Some(hex) = rest.strip_prefix("0x") {
            let end = hex.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(hex.len());
            if end > 0 {
                self.at += 2 + end;
                return self.integer(start, &hex[..end], 16);
            }
        }
        let whole = digits(rest);
        let mut end = whole;
        if rest[end..].starts_with('.') && digits(&rest[end + 1..]) > 0 {
            end += 1 + digits(&rest[end + 1..]);
        }
        let after = &rest[end..];
        if after.starts_with(['e', 'E']) {
            let sign = usize::from(after[1..].starts_with(['+', '-']));
            let exponent = digits(&after[1 + sign..]);
            if exponent > 0 {
                end += 1 + sign + exponent;
            }
        }
        self.at += end;
        if end == whole {
            return self.integer(start, &rest[..whole], 10);
        }
        Token::Literal(match rest[..end].parse::<f64>() {
            Ok(number) if number.is_finite() => Literal::Double(number),
            _ => self.invalid(start, "invalid double literal"),
        })
    }

    fn integer(&mut self, start: usize, digits: &str, radix: u32) -> Token {
        let number = u64::from_str_radix(digits, radix);
        if self.rest().starts_with(['u', 'U']) {
            self.at += 1;
            return Token::Literal(match number {
                Ok(number) => Literal::Uint(number),
                Err(_) => self.invalid(start, "invalid uint literal"),
            });
        }
        match number {
            Ok(number) if i64::try_from(number).is_ok() => Token::Literal(Literal::Int(number as i64)),
            Ok(number) if number == 1 << 63 => Token::IntMinimum,
            _ => Token::Literal(self.invalid(start, "invalid int literal")),
        }
    }

    /// Parses a string or bytes literal, if there is one.
    fn text_literal(&mut self) -> Option<Literal> {
        let (rest, start) = (self.rest(), self.at);
        let (mut raw, mut bytes) = (false, false);
        let mut body = rest;
        if let Some(inner) = body.strip_prefix(['b', 'B']) {
            (bytes, body) = (true, inner);
        }
        if let Some(inner) = body.strip_prefix(['r', 'R']) {
            (raw, body) = (true, inner);
        }
        // Three quotes without an end are an empty literal and the start of another.
        let (content, length) = ["'''", "\"\"\"", "'", "\""].into_iter().find_map(|quote| {
            let inner = body.strip_prefix(quote)?;
            let end = end_of(inner, quote, raw).ok()?;
            Some((&inner[..end], end + 2 * quote.len()))
        })?;
        self.at += rest.len() - body.len() + length;
        let content = if raw { Ok(content.into()) } else { unescape(content, bytes) };
        Some(match content {
            Ok(content) if bytes => Literal::Bytes(content.into()),
            Ok(content) => Literal::String(String::from_utf8_lossy(&content).into()),
            Err(why) => self.invalid(start, why),
        })
    }
}

/// The offset of the closing quote; as an error, that of the first wrong character.
fn end_of(inner: &str, quote: &str, raw: bool) -> Result<usize, usize> {
    let mut at = 0;
    while let Some(c) = inner[at..].chars().next() {
        if inner[at..].starts_with(quote) {
            return Ok(at);
        }
        at += match c {
            '\\' if !raw => 1 + escape_length(&inner[at + 1..]).map_err(|wrong| at + 1 + wrong)?,
            '\n' | '\r' if quote.len() == 1 => return Err(at),
            _ => c.len_utf8(),
        };
    }
    Err(inner.len())
}

/// The length of an escape sequence after its backslash; as an error, the offset of the first wrong character.
fn escape_length(text: &str) -> Result<usize, usize> {
    let (digits, radix) = match text.chars().next() {
        Some('a' | 'b' | 'f' | 'n' | 'r' | 't' | 'v' | '\\' | '\'' | '"' | '`' | '?') => return Ok(1),
        Some('x' | 'X') => (2, 16),
        Some('u') => (4, 16),
        Some('U') => (8, 16),
        Some('0'..='3') => (2, 8),
        _ => return Err(0),
    };
    let valid = text[1..].chars().take(digits).take_while(|c| c.is_digit(radix)).count();
    if valid == digits { Ok(1 + digits) } else { Err(1 + valid) }
}

/// Replaces the escape sequences of a literal, which have the right form.
fn unescape(content: &str, bytes: bool) -> Result<Vec<u8>, &'static str> {
    const INVALID: &str = "unable to unescape string";
    let mut out = Vec::with_capacity(content.len());
    let mut rest = content;
    while let Some(at) = rest.find('\\') {
        out.extend_from_slice(&rest.as_bytes()[..at]);
        let length = escape_length(&rest[at + 1..]).map_err(|_| INVALID)?;
        let (sequence, after) = rest[at + 1..].split_at(length);
        rest = after;
        let code = match sequence {
            "a" => Ok(7),
            "b" => Ok(8),
            "f" => Ok(12),
            "n" => Ok(10),
            "r" => Ok(13),
            "t" => Ok(9),
            "v" => Ok(11),
            _ if bytes && sequence.starts_with(['u', 'U']) => return Err(INVALID),
            _ if sequence.starts_with(['x', 'X', 'u', 'U']) => u32::from_str_radix(&sequence[1..], 16),
            _ if length > 1 => u32::from_str_radix(sequence, 8),
            _ => Ok(u32::from(sequence.as_bytes()[0])),
        };
        let code = code.map_err(|_| INVALID)?;
        if bytes {
            out.push(u8::try_from(code).map_err(|_| INVALID)?);
        } else {
            let c = char::from_u32(code).ok_or("invalid unicode code point")?;
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
    out.extend_from_slice(rest.as_bytes());
    Ok(out)
}

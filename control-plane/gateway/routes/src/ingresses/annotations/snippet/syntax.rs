//! The syntax of nginx's configuration.

use std::iter::Peekable;
use std::str::Chars;

/// Limits of one snippet: its bytes, its directives, and how deeply its blocks are nested.
const MAX_BYTES: usize = 32 << 10;
const MAX_DIRECTIVES: usize = 100;
const MAX_DEPTH: usize = 3;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Directive {
    /// Its name and its arguments, without quotes.
    pub(super) words: Vec<String>,
    pub(super) block: Option<Vec<Directive>>,
}

/// Errors are phrases about the snippet.
pub(super) fn parse(text: &str) -> Result<Vec<Directive>, String> {
    if text.len() > MAX_BYTES {
        return Err("is longer than 32 KiB".to_owned());
    }
    block(&mut text.chars().peekable(), 0, &mut 0)
}

fn block(text: &mut Peekable<Chars<'_>>, depth: usize, count: &mut usize) -> Result<Vec<Directive>, String> {
    let (mut directives, mut words) = (Vec::new(), Vec::new());
    loop {
        match text.next() {
            None if depth == 0 && words.is_empty() => return Ok(directives),
            Some('}') if depth > 0 && words.is_empty() => return Ok(directives),
            Some('#') => _ = text.find(|letter| *letter == '\n'),
            Some(end @ (';' | '{')) if !words.is_empty() => {
                *count += 1;
                if *count > MAX_DIRECTIVES || end == '{' && depth == MAX_DEPTH {
                    return Err(format!("has more than {MAX_DIRECTIVES} directives or {MAX_DEPTH} levels"));
                }
                let block = (end == '{').then(|| block(text, depth + 1, count)).transpose()?;
                directives.push(Directive { words: std::mem::take(&mut words), block });
            }
            None | Some(';' | '{' | '}') => {
                return Err("lacks a semicolon or a brace, or has one too many".to_owned());
            }
            Some(space) if space.is_ascii_whitespace() => {}
            Some(first) => words.push(word(first, text).ok_or("lacks a closing quote")?),
        }
    }
}

fn word(first: char, text: &mut Peekable<Chars<'_>>) -> Option<String> {
    let quote = matches!(first, '"' | '\'').then_some(first);
    let (mut word, mut next) = (String::new(), if quote.is_some() { text.next() } else { Some(first) });
    while next != quote {
        match next? {
            '\\' => match text.next()? {
                same @ ('"' | '\'' | '\\') => word.push(same),
                'n' => word.push('\n'),
                'r' => word.push('\r'),
                't' => word.push('\t'),
                other => word.extend(['\\', other]),
            },
            letter => word.push(letter),
        }
        let ends = |letter: &char| {
            letter.is_ascii_whitespace() || *letter == ';' || *letter == '{' && !word.ends_with('$')
        };
        next = text.next_if(|letter| quote.is_some() || !ends(letter));
    }
    Some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_comments_and_blocks_are_read_as_by_nginx() {
        let parsed = parse("a \"b;\\\"\" '#' c#d ${e} \\.f; # g;\nh{i '';}").unwrap();
        assert_eq!(parsed[0].words, ["a", "b;\"", "#", "c#d", "${e}", "\\.f"]);
        let inner = Directive { words: vec!["i".to_owned(), String::new()], block: None };
        assert_eq!(parsed[1..], [Directive { words: vec!["h".to_owned()], block: Some(vec![inner]) }]);
        for text in ["a", "a; }", "a { b;", ";", "a 'b;", "a{a{a{a{}}}}", &"a;".repeat(101)] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}

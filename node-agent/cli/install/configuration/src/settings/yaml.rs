//! Reads a YAML file as a mapping from keys to strings, lists and mappings of strings, with the line of each key.

use granit_parser::{Event, Options, Parser, ScalarStyle, StrInput};
use std::collections::HashMap;

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// Nothing, or `null`.
    Null,
    /// Any scalar, as text.
    Scalar(String),
    /// A sequence.
    List(Vec<Value>),
    /// A mapping.
    Map(Vec<(String, Value)>),
}

/// One key of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) line: usize,
    pub(super) value: Value,
}

/// Limits recursion; settings are two levels deep.
const MAX_DEPTH: usize = 4;

/// Reads the text of a file. Errors have a line and a message.
pub(super) fn read(text: &str) -> Result<Vec<Entry>, (usize, String)> {
    let mut options = Options::default();
    options.set_emit_comments(false);
    let parser = Parser::new_from_str_with_options(text, options);
    let mut reader = Reader { parser, line: 1 };
    let mut entries = Vec::new();
    let mut has_document = false;
    loop {
        match reader.next()? {
            Event::StreamEnd => return Ok(entries),
            Event::StreamStart | Event::DocumentStart(..) | Event::DocumentEnd => {}
            // Templates write `---` also where nothing precedes or follows it.
            Event::Scalar(text, ScalarStyle::Plain, ..) if is_null(&text) => {}
            _ if has_document => {
                return reader.fail("there is a second YAML document: settings must be in one");
            }
            Event::MappingStart(..) => {
                entries = reader.entries(0)?;
                has_document = true;
            }
            _ => return reader.fail("settings are lines of the form `key: value`"),
        }
    }
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
}

impl<'a> Reader<'a> {
    fn fail<T>(&self, what: impl Into<String>) -> Result<T, (usize, String)> {
        Err((self.line, what.into()))
    }

    fn next(&mut self) -> Result<Event<'a>, (usize, String)> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                let what = format!(
                    "this is not valid YAML ({}): check the indentation, and put values with characters such as : [ {{ * or @ into quotes",
                    error.info()
                );
                Err((error.marker().line(), what))
            }
            None => Ok(Event::StreamEnd),
        }
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, (usize, String)> {
        let (mut entries, mut lines) = (Vec::new(), HashMap::new());
        loop {
            let event = self.next()?;
            let line = self.line;
            let key = match event {
                Event::MappingEnd => return Ok(entries),
                Event::Scalar(text, ..) => text.into_owned(),
                _ => return self.fail("a key must be a string"),
            };
            if let Some(first) = lines.insert(key.clone(), line) {
                return self.fail(format!("{key} is already set in line {first}"));
            }
            let event = self.next()?;
            let value = self.value(event, depth + 1)?;
            entries.push(Entry { key, line, value });
        }
    }

    fn value(&mut self, event: Event<'a>, depth: usize) -> Result<Value, (usize, String)> {
        if depth > MAX_DEPTH {
            return self.fail("the value is nested too deeply");
        }
        match event {
            Event::Scalar(text, ScalarStyle::Plain, ..) if is_null(&text) => Ok(Value::Null),
            Event::Scalar(text, ..) => Ok(Value::Scalar(text.into_owned())),
            Event::SequenceStart(..) => {
                let mut list = Vec::new();
                loop {
                    match self.next()? {
                        Event::SequenceEnd => return Ok(Value::List(list)),
                        event => list.push(self.value(event, depth + 1)?),
                    }
                }
            }
            Event::MappingStart(..) => {
                let entries = self.entries(depth)?;
                Ok(Value::Map(entries.into_iter().map(|entry| (entry.key, entry.value)).collect()))
            }
            Event::Alias(_) => {
                self.fail("aliases (`*name`) are not supported in settings: write the value again")
            }
            _ => self.fail("the file ends within a value"),
        }
    }
}

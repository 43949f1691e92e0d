//! Turns what only the YAML library of kubectl accepts into standard YAML with the same meaning and lines; pure.

use granit_parser::{ErrorKind, Options, Parser, ScanError};

/// Each correction parses the document again, so their number is limited, and so are the bytes that all of them parse.
const MAX_CORRECTIONS: usize = 1000;
const MAX_PARSED: usize = 32 << 20;
/// Larger documents are no objects.
const MAX_DOCUMENT: usize = 3 << 20;

/// The document, corrected up to its first error that kubectl has, too.
pub(crate) fn standard(document: &str) -> String {
    let mut text = document.to_owned();
    for done in 0..MAX_CORRECTIONS {
        if text.len() > MAX_DOCUMENT || done * text.len() > MAX_PARSED || correct(&mut text).is_none() {
            break;
        }
    }
    text
}

fn first_error(text: &str) -> Option<ScanError> {
    let mut options = Options::default();
    options.set_emit_comments(false);
    Parser::new_from_str_with_options(text, options).find_map(Result::err)
}

/// Corrects the first error, if that is possible.
fn correct(text: &mut String) -> Option<()> {
    let error = first_error(text)?;
    let at = error.marker().byte_offset()?;
    let (before, rest) = text.split_at_checked(at)?;
    match error.kind() {
        ErrorKind::CommentNotSeparated => text.insert(at, ' '),
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            text.replace_range(at..=at, "'-'")
        }
        ErrorKind::UnknownQuotedScalarEscape => {
            let mut characters = rest.char_indices().skip(1);
            let backslash = loop {
                match characters.next()? {
                    (_, '"') => return None,
                    (index, '\\') if characters.next()?.1 == '\'' => break index,
                    _ => {}
                }
            };
            text.remove(at + backslash);
        }
        ErrorKind::InvalidQuotedScalarIndent
        | ErrorKind::TabInIndentation
        | ErrorKind::TabInBlockIndentation => {
            // Indentation means nothing between quotes or brackets.
            let line = before.rfind('\n')? + 1;
            // A line end would cause the same error again; a space is valid also after a backslash.
            let above = format!("{} ", before[..line].trim_end());
            let open = first_error(&above).filter(|open| {
                matches!(
                    open.kind(),
                    ErrorKind::UnclosedQuotedScalar | ErrorKind::UnclosedFlowCollection { .. }
                )
            })?;
            text.insert_str(line, &" ".repeat(open.marker().col() + 1));
        }
        _ => return None,
    }
    Some(())
}

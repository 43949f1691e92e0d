//! The syntax tree of an expression with expanded macros.

use std::sync::Arc;

/// Identifies a node: an index into [`Source::offsets`] and into the checker's results.
pub(crate) type Id = usize;

/// A literal value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Literal {
    /// `null`
    Null,
    /// `true` or `false`
    Bool(bool),
    /// `-1`
    Int(i64),
    /// `1u`
    Uint(u64),
    /// `1.5`
    Double(f64),
    /// `'text'`
    String(Arc<str>),
    /// `b'text'`
    Bytes(Arc<[u8]>),
}

/// A node.
#[derive(Clone, Debug)]
pub(crate) struct Expr {
    /// Its identifier.
    pub id: Id,
    /// The height of the subtree, including this node.
    pub depth: u16,
    /// Its kind.
    pub kind: Kind,
}

impl Expr {
    /// The direct parts of the expression.
    pub(crate) fn parts(&self) -> Vec<&Expr> {
        match &self.kind {
            Kind::Literal(_) | Kind::Ident(_) => Vec::new(),
            Kind::Select { operand, .. } => vec![&**operand],
            Kind::Call(call) => call.target.as_deref().into_iter().chain(&call.args).collect(),
            Kind::List(list) => list.iter().map(|(element, _)| element).collect(),
            Kind::Map(entries) => entries.iter().flat_map(|entry| [&entry.key, &entry.value]).collect(),
            Kind::Struct { fields, .. } => fields.iter().map(|field| &field.value).collect(),
            Kind::Fold(fold) => vec![&fold.range, &fold.init, &fold.condition, &fold.step, &fold.result],
        }
    }
}

/// The kind of a node.
#[derive(Clone, Debug)]
pub(crate) enum Kind {
    /// A literal.
    Literal(Literal),
    /// An identifier.
    Ident(Arc<str>),
    /// `operand.field`, or `has(operand.field)`.
    Select {
        /// The operand.
        operand: Box<Expr>,
        /// The field.
        field: Arc<str>,
        /// Whether only the presence is tested (`has`).
        test: bool,
    },
    /// A call of a function or operator.
    Call(Call),
    /// `[a, ?b]`, with whether each item is optional.
    List(Vec<(Expr, bool)>),
    /// `{a: b, ?c: d}`.
    Map(Vec<Entry>),
    /// `name{field: value}`.
    Struct {
        /// The type's name.
        name: Arc<str>,
        /// Its fields.
        fields: Vec<Initializer>,
    },
    /// A comprehension.
    Fold(Box<Fold>),
}

/// A call of a function or operator.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// Its name: that of a function, or of an operator as in `_+_`.
    pub function: Arc<str>,
    /// The receiver of a member function.
    pub target: Option<Box<Expr>>,
    /// Its arguments.
    pub args: Vec<Expr>,
}

/// An entry of a map literal.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// The key.
    pub key: Expr,
    /// The value.
    pub value: Expr,
    /// Whether the value is an optional; the entry is omitted if it is empty.
    pub optional: bool,
}

/// A field of an object that is constructed.
#[derive(Clone, Debug)]
pub(crate) struct Initializer {
    /// Its name.
    pub name: Arc<str>,
    /// Its value.
    pub value: Expr,
    /// Whether the value is an optional; the field is omitted if it is empty.
    pub optional: bool,
}

/// A comprehension: for each item of `range`, while `condition` holds, the accumulator becomes `step`; the value is `result`.
#[derive(Clone, Debug)]
pub(crate) struct Fold {
    /// The list or map to iterate over.
    pub range: Expr,
    /// The variable for the item or map key; with a second variable, for the index or key.
    pub var: Arc<str>,
    /// The variable for the value.
    pub var2: Option<Arc<str>>,
    /// The accumulator variable.
    pub accu: Arc<str>,
    /// The initial value of the accumulator.
    pub init: Expr,
    /// Whether to continue.
    pub condition: Expr,
    /// The next value of the accumulator.
    pub step: Expr,
    /// The final value.
    pub result: Expr,
}

impl Fold {
    /// Whether this only binds a variable (`optMap`, `sortBy`), without iteration.
    pub(crate) fn is_bind(&self) -> bool {
        matches!(&self.range.kind, Kind::List(list) if list.is_empty())
            && matches!(self.condition.kind, Kind::Literal(Literal::Bool(false)))
            && &*self.accu != ACCUMULATOR
    }
}

/// The accumulator of macros; not an identifier, so expressions cannot refer to it.
pub(crate) const ACCUMULATOR: &str = "@result";

/// The text of an expression, and the position of each node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Source {
    /// The text.
    pub text: String,
    /// Byte offset of each node.
    pub offsets: Vec<u32>,
}

impl Source {
    /// Line and column of a byte offset, starting at 1; the column is in characters.
    pub(crate) fn position(&self, offset: usize) -> (usize, usize) {
        let before = self.text.get(..offset).unwrap_or(&self.text);
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().unwrap_or("").chars().count() + 1;
        (line, column)
    }
}

/// An error in an expression and its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Issue {
    /// Byte offset.
    pub offset: usize,
    /// The message.
    pub message: String,
}

/// Maximum length in bytes of a source line that is shown with an error.
const MAX_LINE: usize = 16_384;
/// Length of the whole text from which on errors are shown without their lines, since each could have the longest one.
const MAX_LINES: usize = 16 * MAX_LINE;

/// The errors in an expression, formatted as by upstream's compiler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issues(pub String);

impl Issues {
    /// Sorts the errors by position and formats them with the source lines.
    pub(crate) fn new(source: &Source, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.offset);
        issues.dedup();
        let mut shown = String::new();
        for issue in &issues {
            if !shown.is_empty() {
                shown.push('\n');
            }
            let max_line = if shown.len() < MAX_LINES { MAX_LINE } else { 0 };
            shown.push_str(&show(source, issue, max_line));
        }
        Issues(shown)
    }
}

/// An error with its position and, unless that is too long, its line and a mark below the place.
fn show(source: &Source, issue: &Issue, max_line: usize) -> String {
    if source.text.is_empty() {
        return format!("ERROR: <input>:1:0: {}", issue.message);
    }
    let (line, column) = source.position(issue.offset);
    let head = format!("ERROR: <input>:{line}:{column}: {}", issue.message);
    let text = source.text.split('\n').nth(line - 1).unwrap_or("");
    if text.len() > max_line {
        return head;
    }
    // Characters of several bytes count as wide.
    let mut wide = text.chars().map(|c| c.len_utf8() > 1);
    let dots: String =
        wide.by_ref().take(column - 1).map(|wide| if wide { '\u{ff0e}' } else { '.' }).collect();
    let mark = if wide.next() == Some(true) { '\u{ff3e}' } else { '^' };
    format!("{head}\n | {}\n | {dots}{mark}", text.replace('\t', " "))
}

impl std::fmt::Display for Issues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Issues {}

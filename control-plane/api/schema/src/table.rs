//! Tables for `kubectl get` (`metav1.Table`): columns, cells and ages.

use serde_json::Value;
use skep_object::group::Str;
use skep_object::json;
use skep_object::validation::At;
use std::fmt;

/// A column of `kubectl get`: its header (`metav1.TableColumnDefinition`), and how its cells are made.
pub struct Column {
    /// Header.
    pub name: Str,
    /// OpenAPI type: `string`, `integer`, `date`, `boolean`, `number`.
    pub kind: Str,
    /// OpenAPI format; `name` marks the primary column.
    pub format: Str,
    /// Description for users.
    pub description: Str,
    /// 0 is always shown, others only with `-o wide`.
    pub priority: i32,
    /// What it shows of an object.
    pub cell: Cell,
}

impl Column {
    /// A column with a format, which is always shown.
    pub const fn new(
        name: &'static str,
        kind: &'static str,
        format: &'static str,
        description: &'static str,
        cell: Cell,
    ) -> Column {
        Column {
            name: Str::Borrowed(name),
            kind: Str::Borrowed(kind),
            format: Str::Borrowed(format),
            description: Str::Borrowed(description),
            priority: 0,
            cell,
        }
    }

    /// The same column, only shown with `-o wide`.
    pub const fn wide(mut self) -> Column {
        self.priority = 1;
        self
    }
}

impl fmt::Debug for Column {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Column({})", self.name)
    }
}

/// A function from an object and the current time to a cell.
pub type CellFn = dyn Fn(&Value, jiff::Timestamp) -> Value + Send + Sync;

/// How a column gets its cell from an object. Paths are those of [`json::at`].
pub enum Cell {
    /// The value at a path, whatever its type; an empty string if there is none.
    Raw(&'static str),
    /// The string at a path; empty if there is none.
    Text(&'static str),
    /// The string at a path, or the second text if it is absent or empty.
    TextOr(&'static str, &'static str),
    /// The integer at a path; 0 if there is none.
    Int(&'static str),
    /// The number of entries of the list or map at a path.
    Len(&'static str),
    /// Whether the value at a path is `true`.
    IsTrue(&'static str),
    /// A function of the value at a path, which may be absent.
    Field(&'static str, fn(&At<'_, '_>) -> Value),
    /// A function of the whole object.
    Whole(fn(&Value) -> Value),
    /// A function of the whole object and the current time.
    Timed(fn(&Value, jiff::Timestamp) -> Value),
    /// A printer column of a CustomResourceDefinition.
    Custom(Box<CellFn>),
}

impl Cell {
    /// The cell of an object.
    pub fn of(&self, object: &Value, now: jiff::Timestamp) -> Value {
        let root = At::root(object);
        let field = |path: &str| root.with_value(json::at(object, path).filter(|value| !value.is_null()));
        match self {
            Cell::Raw(path) => json::at(object, path).cloned().unwrap_or_else(|| "".into()),
            Cell::Text(path) => field(path).text().into(),
            Cell::TextOr(path, other) => text_or(field(path).text(), other),
            Cell::Int(path) => field(path).int().unwrap_or(0).into(),
            Cell::Len(path) => field(path).len().into(),
            Cell::IsTrue(path) => field(path).is_true().into(),
            Cell::Field(path, cell) => cell(&field(path)),
            Cell::Whole(cell) => cell(object),
            Cell::Timed(cell) => cell(object, now),
            Cell::Custom(cell) => cell(object, now),
        }
    }
}

/// A column that is always shown. One that is called `Name` is the primary column.
pub const fn column(name: &'static str, kind: &'static str, description: &'static str, cell: Cell) -> Column {
    let format = if matches!(name.as_bytes(), b"Name") { "name" } else { "" };
    Column::new(name, kind, format, description, cell)
}

/// The primary column, with this cell.
pub const fn name_column(cell: Cell) -> Column {
    column("Name", "string", "Name must be unique within a namespace.", cell)
}

/// The primary column of most kinds.
pub const NAME: Column = name_column(Cell::Whole(name));

/// Name and age: the columns of kinds that define none.
pub const DEFAULT_COLUMNS: &[Column] =
    &[NAME, column("Age", "date", "Time since the object was created.", Cell::Timed(age))];

/// A text, or `other` if it is empty.
pub fn text_or(text: &str, other: &str) -> Value {
    if text.is_empty() { other.into() } else { text.into() }
}

/// `metadata.name`.
pub fn name(object: &Value) -> Value {
    object.pointer("/metadata/name").cloned().unwrap_or_else(|| "".into())
}

/// The time since creation in kubectl's format; `<unknown>` if it has none.
pub fn age(object: &Value, now: jiff::Timestamp) -> Value {
    since(object.pointer("/metadata/creationTimestamp").and_then(Value::as_str), now).into()
}

/// The time since an RFC 3339 timestamp.
pub fn since(at: Option<&str>, now: jiff::Timestamp) -> String {
    match at.and_then(|text| text.parse::<jiff::Timestamp>().ok()) {
        Some(at) => human_duration(now.as_second() - at.as_second()),
        None => "<unknown>".into(),
    }
}

/// `k8s.io/apimachinery/pkg/util/duration.HumanDuration`: one or two units, depending on the length.
pub fn human_duration(seconds: i64) -> String {
    let two = |big: i64, unit: &str, small: i64, small_unit: &str| {
        if small == 0 { format!("{big}{unit}") } else { format!("{big}{unit}{small}{small_unit}") }
    };
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    match seconds {
        i64::MIN..=-2 => "<invalid>".into(),
        -1 => "0s".into(),
        0..=119 => format!("{seconds}s"),
        _ if minutes < 10 => two(minutes, "m", seconds % 60, "s"),
        _ if minutes < 180 => format!("{minutes}m"),
        _ if hours < 8 => two(hours, "h", minutes % 60, "m"),
        _ if hours < 48 => format!("{hours}h"),
        _ if hours < 192 => two(days, "d", hours % 24, "h"),
        _ if days < 730 => format!("{days}d"),
        _ if days < 2920 => two(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_formatted_like_kubectl() {
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (125, "2m5s"),
            (599, "9m59s"),
            (600, "10m"),
            (10_799, "179m"),
            (10_800, "3h"),
            (11_100, "3h5m"),
            (28_800, "8h"),
            (172_799, "47h"),
            (172_800, "2d"),
            (176_400, "2d1h"),
            (691_200, "8d"),
            (63_072_000, "2y"),
            (63_158_400, "2y1d"),
        ] {
            assert_eq!(human_duration(seconds), text, "{seconds}");
        }
    }
}

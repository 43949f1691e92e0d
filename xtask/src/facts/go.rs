//! Pure: reads the declarations of types and constants from Go files as `gofmt` writes them.

use std::collections::BTreeMap;

/// The type of a field, or the one that a declaration names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Type {
    /// `string`, `int32` and the like.
    Basic(String),
    /// `[]byte`.
    Bytes,
    /// The import path of a package, and a name in it.
    Named(String, String),
    Pointer(Box<Type>),
    List(Box<Type>),
    Map(Box<Type>, Box<Type>),
}

/// The lines of comments that begin with `+`, without that sign.
#[derive(Clone, Debug, Default)]
pub(super) struct Markers(Vec<String>);

impl Markers {
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|marker| marker == name)
    }

    /// The values of all markers `+name=value`.
    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        self.0.iter().filter_map(|marker| marker.strip_prefix(name)?.strip_prefix('=')).collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).first().copied()
    }
}

/// A field of a structure.
#[derive(Clone, Debug)]
pub(super) struct Field {
    /// Its name in Go; for an embedded structure, that of the type.
    pub(super) name: String,
    pub(super) of: Type,
    pub(super) markers: Markers,
    tags: String,
}

impl Field {
    /// The value of a tag such as `json:"name,omitempty"`.
    pub(super) fn tag(&self, name: &str) -> Option<&str> {
        let (_, rest) = self.tags.split_once(&format!("{name}:\""))?;
        rest.split('"').next()
    }

    /// Its name in JSON; empty if its fields are those of the outer structure.
    pub(super) fn json_name(&self) -> &str {
        self.tag("json").and_then(|tag| tag.split(',').next()).unwrap_or(&self.name)
    }

    pub(super) fn omits_empty(&self) -> bool {
        self.tag("json").is_some_and(|tag| tag.split(',').skip(1).any(|option| option == "omitempty"))
    }

    pub(super) fn protobuf_number(&self) -> Option<u32> {
        self.tag("protobuf")?.split(',').nth(1)?.parse().ok()
    }
}

/// What follows `type NAME`.
#[derive(Clone, Debug)]
pub(super) enum Body {
    Struct(Vec<Field>),
    Other(Type),
    /// `type NAME = OTHER`.
    Alias(Type),
}

/// A declared type.
#[derive(Clone, Debug)]
pub(super) struct Declaration {
    pub(super) markers: Markers,
    pub(super) body: Body,
}

/// A declared constant.
#[derive(Clone, Debug)]
pub(super) struct Constant {
    /// The name of its type; empty if it has none.
    pub(super) of: String,
    pub(super) value: Value,
}

/// The value of a constant.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Text(String),
    /// Another constant, whose name is read as that of a type.
    Other(Type),
}

/// The declarations of a package, by name.
#[derive(Debug, Default)]
pub(super) struct Package {
    pub(super) types: BTreeMap<String, Declaration>,
    pub(super) constants: BTreeMap<String, Constant>,
}

impl Package {
    /// Adds the declarations in one file of the package whose import path is `path`.
    pub(super) fn read(&mut self, path: &str, text: &str) {
        let file = File { path, imports: imports(text) };
        let (mut lines, mut markers) = (without_block_comments(text), Markers::default());
        let constant = |line| file.constant(line);
        while let Some(line) = lines.next() {
            if is_comment(line, &mut markers) {
                continue;
            }
            let markers = std::mem::take(&mut markers);
            if line == "const (" {
                self.constants.extend(lines.by_ref().take_while(|line| *line != ")").filter_map(constant));
            } else if let Some(rest) = line.strip_prefix("const ") {
                self.constants.extend(constant(rest));
            } else if let Some((name, rest)) = line.strip_prefix("type ").and_then(|l| l.split_once(' ')) {
                let body = match without_comment(rest) {
                    "struct {" => Body::Struct(file.fields(lines.by_ref().take_while(|line| *line != "}"))),
                    "struct{}" => Body::Struct(Vec::new()),
                    other => match other.strip_prefix("= ") {
                        Some(alias) => Body::Alias(file.parse(alias)),
                        None => Body::Other(file.parse(other)),
                    },
                };
                self.types.insert(name.to_owned(), Declaration { markers, body });
            }
        }
    }
}

/// Whether the line is empty or a comment; adds its marker.
fn is_comment(line: &str, markers: &mut Markers) -> bool {
    let comment = line.trim().strip_prefix("//");
    markers.0.extend(comment.and_then(|comment| comment.trim().strip_prefix('+')).map(str::to_owned));
    comment.is_some() || line.trim().is_empty()
}

fn without_block_comments(text: &str) -> impl Iterator<Item = &str> {
    let mut is_within = false;
    text.lines().filter(move |line| {
        let is_comment = is_within || line.trim().starts_with("/*");
        is_within = is_comment && !line.contains("*/");
        !is_comment
    })
}

fn without_comment(line: &str) -> &str {
    line.split(" //").next().unwrap_or_default().trim()
}

/// The paths of the imported packages, by the names under which the file uses them.
fn imports(text: &str) -> BTreeMap<&str, &str> {
    let block = text.lines().skip_while(|line| *line != "import (").skip(1).take_while(|line| *line != ")");
    let single = text.lines().filter_map(|line| line.strip_prefix("import "));
    let named = block.chain(single).filter_map(|line| {
        let (name, path) = line.split_once('"')?;
        let path = path.split('"').next()?;
        Some((if name.trim().is_empty() { path.rsplit('/').next()? } else { name.trim() }, path))
    });
    named.collect()
}

struct File<'a> {
    path: &'a str,
    imports: BTreeMap<&'a str, &'a str>,
}

impl File<'_> {
    /// Reads `NAME [TYPE] = VALUE` and `NAME = TYPE(VALUE)`.
    fn constant(&self, line: &str) -> Option<(String, Constant)> {
        let (left, right) =
            without_comment(line).split_once(" = ").filter(|(left, _)| !left.contains("//"))?;
        let converted = right.strip_suffix(')').and_then(|call| call.split_once('('));
        let (conversion, value) = converted.unwrap_or(("", right));
        let value = match value.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
            Some(text) => Value::Text(text.to_owned()),
            None => Value::Other(self.parse(value)),
        };
        let mut words = left.split_whitespace();
        let name = words.next()?.to_owned();
        Some((name, Constant { of: words.next().unwrap_or(conversion).to_owned(), value }))
    }

    fn fields<'a>(&self, lines: impl Iterator<Item = &'a str>) -> Vec<Field> {
        let (mut fields, mut markers) = (Vec::new(), Markers::default());
        for line in lines {
            if is_comment(line, &mut markers) {
                continue;
            }
            let (declaration, tags) = without_comment(line).split_once('`').unwrap_or((line, ""));
            let mut words = declaration.split_whitespace();
            let first = words.next().unwrap_or_default();
            fields.push(Field {
                name: first.rsplit(['.', '*']).next().unwrap_or_default().to_owned(),
                of: self.parse(words.next().unwrap_or(first)),
                markers: std::mem::take(&mut markers),
                tags: tags.to_owned(),
            });
        }
        fields
    }

    fn parse(&self, text: &str) -> Type {
        let inner = |text| Box::new(self.parse(text));
        if text == "[]byte" {
            Type::Bytes
        } else if let Some(rest) = text.strip_prefix('*') {
            Type::Pointer(inner(rest))
        } else if let Some(rest) = text.strip_prefix("[]") {
            Type::List(inner(rest))
        } else if let Some((key, value)) = text.strip_prefix("map[").and_then(|rest| rest.split_once(']')) {
            Type::Map(inner(key), inner(value))
        } else if let Some((package, name)) = text.split_once('.') {
            Type::Named((*self.imports.get(package).unwrap_or(&package)).to_owned(), name.to_owned())
        } else if text.starts_with(char::is_uppercase) {
            Type::Named(self.path.to_owned(), text.to_owned())
        } else {
            Type::Basic(text.to_owned())
        }
    }
}

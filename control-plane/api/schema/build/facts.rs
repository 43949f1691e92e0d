//! Parses the tables in `facts/`: facts about the API that k8s-openapi lacks.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

/// Facts about a field or type that k8s-openapi lacks.
#[derive(Default)]
pub(crate) struct Fact {
    pub(crate) list: Option<String>,
    pub(crate) keys: Vec<String>,
    pub(crate) map: Option<String>,
    pub(crate) patch: Vec<String>,
    pub(crate) merge_key: Option<String>,
    pub(crate) unions: Option<String>,
    pub(crate) value: bool,
    pub(crate) pointer: bool,
    pub(crate) optional: bool,
    pub(crate) required: bool,
    /// Name of its Go type, if that has a special JSON form.
    pub(crate) go: Option<String>,
    /// The embedded Go structure that declares the field.
    pub(crate) inline: Option<String>,
    /// Its default in the published schema.
    pub(crate) published_default: Option<String>,
    /// The value that defaulting sets.
    pub(crate) default: Option<String>,
    /// The values that the published schema lists, separated by commas.
    pub(crate) values: Option<String>,
    /// The Rust expression for its `Availability`, unless it is always served.
    pub(crate) availability: Option<String>,
}

impl Fact {
    pub(crate) fn availability(&self) -> &str {
        self.availability.as_deref().unwrap_or("Availability::Always")
    }
}

pub(crate) struct Facts(pub(crate) BTreeMap<String, Fact>);

impl Facts {
    pub(crate) fn read(dir: &Path) -> Result<Self, Box<dyn Error>> {
        let mut rows: BTreeMap<String, Fact> = BTreeMap::new();
        let texts =
            ["fields.txt", "go.txt", "additions.txt"].map(|name| std::fs::read_to_string(dir.join(name)));
        let texts = texts.into_iter().collect::<Result<Vec<_>, _>>()?;
        for row in texts.iter().flat_map(|text| lines(text)) {
            let mut words = row.split(' ');
            let name = words.next().unwrap_or_default();
            let fact = rows.entry(name.to_owned()).or_default();
            for word in words {
                match word.split_once('=').unwrap_or((word, "")) {
                    ("list", v) => fact.list = Some(v.to_owned()),
                    ("keys", v) => fact.keys = v.split(',').map(str::to_owned).collect(),
                    ("map", v) => fact.map = Some(v.to_owned()),
                    ("patch", v) => fact.patch = v.split(',').map(str::to_owned).collect(),
                    ("mergeKey", v) => fact.merge_key = Some(v.to_owned()),
                    ("unions", v) => fact.unions = Some(v.to_owned()),
                    ("value", "") => fact.value = true,
                    ("pointer", "") => fact.pointer = true,
                    ("optional", "") => fact.optional = true,
                    ("required", "") => fact.required = true,
                    ("go", v) => fact.go = Some(v.to_owned()),
                    ("inline", v) => fact.inline = Some(v.to_owned()),
                    ("default", v) => fact.published_default = Some(v.to_owned()),
                    _ => return Err(format!("facts: {name} has the unknown attribute {word:?}").into()),
                }
            }
        }
        let mut read = |file: &str, set: fn(&mut Fact, String)| -> Result<(), Box<dyn Error>> {
            for row in lines(&std::fs::read_to_string(dir.join(file))?) {
                let (name, text) =
                    row.split_once(' ').ok_or_else(|| format!("facts/{file}: {row:?} has no value"))?;
                set(rows.entry(name.to_owned()).or_default(), text.to_owned());
            }
            Ok(())
        };
        read("defaults.txt", |fact, text| fact.default = Some(text))?;
        read("enums.txt", |fact, text| fact.values = Some(text))?;
        read("since.txt", |fact, minor| fact.availability = Some(format!("Availability::Since({minor})")))?;
        read("off.txt", |fact, _gate| fact.availability = Some("Availability::Off".to_owned()))?;
        Ok(Facts(rows))
    }
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

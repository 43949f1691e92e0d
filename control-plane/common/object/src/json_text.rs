//! Finds parts of JSON without parsing them. The text must be valid and without whitespace, as `serde_json` writes it. For other text the
//! results are arbitrary.

/// The length of the string with which `json` begins.
fn string_len(json: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        let rest = json.get(at..)?;
        // Most strings are shorter than is worth a search by blocks.
        let short = rest.iter().take(16).position(|byte| matches!(byte, b'"' | b'\\'));
        at += short.or_else(|| memchr::memchr2(b'"', b'\\', rest))?;
        if json.get(at) == Some(&b'"') {
            return Some(at + 1);
        }
        at += 2;
    }
}

/// The length of the value with which `json` begins.
fn value_len(json: &[u8]) -> Option<usize> {
    let (mut at, mut depth) = (0, 0_usize);
    loop {
        match json.get(at) {
            Some(b',' | b':' | b'}' | b']') | None if depth == 0 => return (at > 0).then_some(at),
            Some(b'"') => at += string_len(json.get(at..)?)? - 1,
            Some(b'{' | b'[') => depth += 1,
            Some(b'}' | b']') => depth -= 1,
            Some(_) => {}
            None => return None,
        }
        at += 1;
    }
}

/// The values in a list, or the names and values in an object; none unless `json` begins with `open`.
fn parts(json: &[u8], open: u8) -> impl Iterator<Item = &[u8]> {
    let mut rest = json.strip_prefix(&[open]).unwrap_or_default();
    std::iter::from_fn(move || {
        let (part, behind) = rest.split_at_checked(value_len(rest)?)?;
        rest = behind.strip_prefix(b",").or_else(|| behind.strip_prefix(b":")).unwrap_or_default();
        Some(part)
    })
}

/// The items of a list.
pub fn items(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    parts(json, b'[')
}

/// The members of an object. Their names have quotes and escapes.
pub fn members(json: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut parts = parts(json, b'{');
    std::iter::from_fn(move || Some((parts.next()?, parts.next()?)))
}

/// The value at a path of names that need no escapes.
pub fn find<'a>(json: &'a [u8], path: &[&str]) -> Option<&'a [u8]> {
    path.iter().try_fold(json, |json, wanted| {
        let is_wanted = |name: &[u8]| name.get(1..name.len() - 1) == Some(wanted.as_bytes());
        members(json).find(|(name, _)| is_wanted(name)).map(|(_, value)| value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_testing::Random;

    fn text(random: &mut Random) -> String {
        (0..random.below(30)).map(|_| random.pick(&['a', '"', '\\', '{', ']', ',', ':', 'é', '\n'])).collect()
    }

    fn tree(random: &mut Random, depth: u32) -> Value {
        match random.below(if depth == 0 { 2 } else { 4 }) {
            0 => text(random).into(),
            1 => random.pick(&[json!(null), json!(true), json!(-1.5e30), json!(7)]),
            2 => (0..random.below(4)).map(|_| tree(random, depth - 1)).collect(),
            _ => (0..random.below(4)).map(|_| (text(random), tree(random, depth - 1))).collect(),
        }
    }

    fn assemble(json: &[u8]) -> Value {
        match json[0] {
            b'[' => items(json).map(assemble).collect(),
            b'{' => members(json)
                .map(|(name, value)| (serde_json::from_slice::<String>(name).unwrap(), assemble(value)))
                .collect(),
            _ => serde_json::from_slice(json).unwrap(),
        }
    }

    #[test]
    fn parts_are_those_that_a_parser_finds() {
        let mut random = Random::new(1);
        for _ in 0..2000 {
            let tree = tree(&mut random, 4);
            let json = tree.to_string().into_bytes();
            assert_eq!(assemble(&json), tree);
            let cut = &json[..random.below(json.len())];
            assert!(items(cut).count() + members(cut).count() <= 4);
        }
    }

    #[test]
    fn a_path_leads_only_through_objects() {
        let json = br#"{"a":{"b":[{"c":1}],"bb":"x"},"b":2}"#;
        assert_eq!(find(json, &["a", "bb"]), Some(&br#""x""#[..]));
        assert_eq!(find(json, &["b"]), Some(&b"2"[..]));
        assert_eq!([find(json, &["a", "b", "c"]), find(json, &["c"]), find(json, &["b", "a"])], [None; 3]);
    }
}

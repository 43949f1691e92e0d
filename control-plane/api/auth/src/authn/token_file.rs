//! Static tokens, in the file format of kube-apiserver's `--token-auth-file`.

use super::with_authenticated_group;
use ring::digest::{SHA256, digest};
use skep_registry::request::UserInfo;
use std::collections::HashMap;
use std::path::Path;

/// The users by the digests of their tokens, so that the time of a lookup reveals nothing about a token.
#[derive(Default)]
pub(super) struct TokenFile(HashMap<Vec<u8>, UserInfo>);

fn key(token: &str) -> Vec<u8> {
    digest(&SHA256, token.as_bytes()).as_ref().to_vec()
}

/// The fields of a line, if Go's `encoding/csv` accepts it: quotes enclose a whole field, and are doubled within it.
fn fields(line: &str) -> Option<Vec<String>> {
    let mut is_quoted = false;
    let fields = line.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let unquoted = |field: &str| match field.strip_prefix('"') {
        Some(rest) => {
            let inner = rest.strip_suffix('"').filter(|inner| !inner.replace("\"\"", "").contains('"'));
            inner.map(|inner| inner.replace("\"\"", "\""))
        }
        None => (!field.contains('"')).then(|| field.to_owned()),
    };
    fields.map(unquoted).collect()
}

impl TokenFile {
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        let text = skep_client::text::read(path).map_err(|why| why.to_string());
        text.and_then(|text| Self::parse(&text))
            .map_err(|why| format!("token-auth-file {}: {why}", path.display()))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let entry = |(index, line): (usize, &str)| {
            let fields = fields(line).unwrap_or_default();
            let [token, name, uid, rest @ ..] = &fields[..] else {
                // The line may have a secret.
                return Err(format!(
                    "write line {} as TOKEN,USER,UID,\"GROUP,GROUP\", without spaces beside the quotes",
                    index + 1
                ));
            };
            let groups =
                rest.iter().take(1).flat_map(|list| list.split(',')).filter(|group| !group.is_empty());
            let (name, uid, groups) =
                (name.as_str().into(), uid.as_str().into(), groups.map(Into::into).collect());
            Ok((key(token), with_authenticated_group(UserInfo { name, uid, groups, ..UserInfo::default() })))
        };
        let lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
        lines.map(entry).collect::<Result<_, _>>().map(Self)
    }

    /// The user of a token. Of several lines with one token, the last one counts.
    pub(super) fn user(&self, token: &str) -> Option<UserInfo> {
        self.0.get(&key(token)).filter(|_| !token.is_empty()).cloned()
    }
}

/// Reads a file with tokens without using it.
///
/// # Errors
/// As at the server's start.
pub fn check_token_file(path: &Path) -> Result<(), String> {
    TokenFile::open(path).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_tokens_name_a_user_and_an_error_shows_no_token() {
        let file =
            TokenFile::parse("one,old,1\r\n\n,nobody,2\none,ann,3,\"a,b\",ignored\ntwo,bob,\n").unwrap();
        let user =
            |token| file.user(token).map(|user| format!("{} {} {:?}", user.name, user.uid, user.groups));
        assert_eq!(user("one").unwrap(), r#"ann 3 ["a", "b", "system:authenticated"]"#);
        assert_eq!(user("two").unwrap(), r#"bob  ["system:authenticated"]"#);
        assert_eq!(["", "on", "one,", "ann"].map(user), [None, None, None, None]);
        assert_eq!(fields(r#""a""b","",c d"#).unwrap(), ["a\"b", "", "c d"]);
        for wrong in ["ann", r#"ann,1,"a"#, r#"ann,1,"a,b" "#, r#" ann, 1, "a,b""#, r#"ann,1,"a"b"c""#] {
            let error = TokenFile::parse(&format!("a,b,c\nsecret,{wrong}")).err().unwrap();
            assert!(error.contains("line 2") && !error.contains("secret"), "{error}");
        }
    }
}

//! Pure: the users of basic authentication in a Secret, for the controller and the gateway's pods alike.

use std::collections::BTreeMap;

/// The usual keys of a file of htpasswd in ingress-nginx and Traefik. Traefik also accepts any key that is the only one.
const FILES: [&str; 2] = ["auth", "users"];
/// The beginnings of the hashes that the pods can check.
const HASHES: [&str; 6] = ["{SHA}", "$apr1$", "$1$", "$2a$", "$2b$", "$2y$"];
/// The type of a Secret with one user.
const BASIC_AUTH: &str = "kubernetes.io/basic-auth";

/// What a Secret has for a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Password<'a> {
    /// The rest of a line of htpasswd.
    Hashed(&'a str),
    /// The password itself.
    Plain(&'a str),
}

/// The users in a Secret of a type, by its decoded data.
pub fn of_secret<'a>(kind: &str, data: &'a BTreeMap<String, String>) -> Vec<(&'a str, Password<'a>)> {
    let has_file = FILES.iter().any(|key| data.contains_key(*key));
    if kind == BASIC_AUTH && !has_file {
        // A password that is not UTF-8 has lost bytes in decoding, and would be easier to guess.
        let text = |key: &str| {
            data.get(key).filter(|text| !text.is_empty() && !text.contains(char::REPLACEMENT_CHARACTER))
        };
        let user = text("username").zip(text("password"));
        return Vec::from_iter(user.map(|(name, password)| (name.as_str(), Password::Plain(password))));
    }
    let files = data.iter().filter(|(key, _)| data.len() == 1 || FILES.contains(&key.as_str()));
    let lines = files.flat_map(|(_, file)| file.lines()).filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, hash)| (name, Password::Hashed(hash.trim())))
        .collect()
}

/// What is wrong with such a Secret.
pub(crate) fn fault(kind: &str, data: &BTreeMap<String, String>) -> Option<&'static str> {
    let is_known = |hash: &str| HASHES.iter().any(|start| hash.starts_with(start));
    match &of_secret(kind, data)[..] {
        [] if kind == BASIC_AUTH => Some("needs text in the keys username and password"),
        [] if data.contains_key("password") => Some("needs the type kubernetes.io/basic-auth"),
        [] => Some("needs a file of htpasswd in the key auth or users"),
        all => all
            .iter()
            .any(|user| matches!(user.1, Password::Hashed(hash) if !is_known(hash)))
            .then_some("needs hashes of `htpasswd -B`, MD5 or SHA-1 for all users"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_has_a_user_or_a_fault() {
        let (plain, hashed) = (Some(Password::Plain("a:b")), Some(Password::Hashed("{SHA}a")));
        for (kind, pairs, password) in [
            (BASIC_AUTH, "username=ann password=a:b", plain),
            (BASIC_AUTH, "username=bob password=b auth=ann:{SHA}a", hashed),
            (BASIC_AUTH, "username=ann password=", None),
            (BASIC_AUTH, "username=ann password=\u{fffd}", None),
            (BASIC_AUTH, "password=a:b", None),
            ("Opaque", "username=ann password=a:b", None),
            ("Opaque", "htpasswd=ann:{SHA}a", hashed),
            ("Opaque", "users=ann:{SHA}a former=bob:{SHA}a", hashed),
        ] {
            let data = pairs.split(' ').filter_map(|pair| pair.split_once('='));
            let data = data.map(|(key, text)| (key.to_owned(), text.to_owned())).collect();
            assert_eq!(of_secret(kind, &data), Vec::from_iter(password.map(|it| ("ann", it))), "{pairs}");
            assert_eq!(fault(kind, &data).is_some(), password.is_none(), "{pairs}");
        }
    }
}

//! The token of k3s, which may be any words, as a bootstrap token.

use anyhow::{Context, Result, anyhow};
use ring::pbkdf2;
use skep_configuration::{Paths, files, text};
use skep_foreign_flags::Translation;
use skep_local_node::api;
use skep_setup::bootstrap_token::Token;
use std::num::NonZeroU32;
use std::time::Duration;

/// Where a server of k3s has its own token, and that for agents.
const FILES: [&str; 3] = [
    "/var/lib/rancher/k3s/server/token",
    "/var/lib/rancher/k3s/server/node-token",
    "/var/lib/rancher/k3s/server/agent-token",
];
/// `cluster-info` shows a signature made with the token to anybody, so the derivation must be slow enough to hinder guessing.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).unwrap();

/// What the words are as the token for agents, and as the server's. The IDs are always the same, so that new words replace the former ones.
fn derive(words: &str) -> Result<[Token; 2]> {
    let mut bytes = [0; 16];
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ROUNDS,
        b"skep join token",
        words.trim().as_bytes(),
        &mut bytes,
    );
    let secret: String = bytes.iter().filter_map(|byte| char::from_digit(u32::from(byte % 32), 32)).collect();
    let token = |id: &str| format!("{id}.{secret}").parse().map_err(|error: String| anyhow!(error));
    Ok([token("k3s000")?, token("k3s001")?])
}

/// The words of a flag, or of the file that `FLAG-file` names. Another container may have yet to write that file.
fn given(paths: &Paths, translation: &Translation, flag: &str) -> Result<Option<String>> {
    let Some(file) = translation.k3s_value(&format!("{flag}-file")) else {
        return Ok(translation.k3s_value(flag).map(str::to_owned));
    };
    let read = || text::read(&paths.at(file)).map_err(|error| format!("{error:#}"));
    let filled = || {
        read().and_then(
            |words| if words.trim().is_empty() { Err(format!("{file} is empty")) } else { Ok(words) },
        )
    };
    api::wait("the token", Duration::from_secs(120), filled).map(Some)
}

/// The tokens with one of which an agent joins.
pub(super) fn of_agent(paths: &Paths, translation: &Translation) -> Result<[Token; 2]> {
    derive(&given(paths, translation, "token")?.context("an agent needs the server's token: set K3S_TOKEN")?)
}

/// The tokens that a server accepts: that for agents, and its own. Without given words, it makes some at its first start.
pub(super) fn of_server(paths: &Paths, translation: &Translation) -> Result<[Token; 2]> {
    let former = || text::read(&paths.at(FILES[0])).ok().filter(|words| !words.trim().is_empty());
    let words =
        given(paths, translation, "token")?.or_else(former).map_or_else(crate::prepare::random_id, Ok)?;
    let of_agents = given(paths, translation, "agent-token")?.unwrap_or_else(|| words.clone());
    for (file, words) in FILES.iter().zip([&words, &of_agents, &of_agents]) {
        files::replace(&paths.at(file), format!("{}\n", words.trim()).as_bytes(), 0o600)?;
    }
    let mut tokens = derive(&of_agents)?;
    if words != of_agents {
        [_, tokens[1]] = derive(&words)?;
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_keeps_a_token_of_its_own_until_it_is_given_one() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let with = |name: &str, value: &str| {
            let mut translation = Translation::default();
            translation.k3s_flag(name, value);
            translation
        };
        let own = of_server(&paths, &Translation::default()).unwrap();
        assert_eq!(of_server(&paths, &Translation::default()).unwrap(), own);
        assert_eq!(of_agent(&paths, &with("token-file", FILES[1])).unwrap(), own);
        let given = of_server(&paths, &with("token", "any words")).unwrap();
        assert!(given != own && given[0].id == own[0].id);
        let both = of_server(&paths, &with("agent-token", "other words")).unwrap();
        let [of_server, _, of_agents] =
            FILES.map(|file| of_agent(&paths, &with("token-file", file)).unwrap());
        assert!(
            both[0] == of_agents[0] && both[1] == of_server[1] && of_server == given && of_agents != given
        );
        assert!(of_agent(&paths, &Translation::default()).unwrap_err().to_string().contains("K3S_TOKEN"));
    }
}

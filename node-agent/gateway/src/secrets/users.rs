//! The users of basic authentication. Hashes are slow by design, so they are computed beside the workers, and once for each valid password.

use super::password;
use crate::refusal::Refusal;
use http::StatusCode;
use ring::digest::{Context, SHA256};
use skep_routes::users::Password;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use subtle::ConstantTimeEq as _;
use tokio::sync::Semaphore;

/// So many checks of one Secret may wait.
const MAX_WAITING: usize = 32;
/// The cost of MD5 crypt grows with the password.
const MAX_PASSWORD: usize = 256;

/// One check runs at a time, so wrong passwords occupy one CPU at most.
static TURN: Semaphore = Semaphore::const_new(1);

pub(crate) struct Users {
    by_name: HashMap<Box<[u8]>, User>,
    waiting: Semaphore,
}

struct User {
    hash: String,
    /// A fast hash of the valid password, once a client has sent that.
    known: OnceLock<Vec<u8>>,
}

impl Users {
    /// From names and passwords; a comment may follow a hash after a colon.
    pub(super) fn new<'a>(all: impl Iterator<Item = (&'a str, Password<'a>)>) -> Arc<Self> {
        let user = |(name, given): (&str, Password<'_>)| {
            let hash = match given {
                Password::Hashed(line) => line.split(':').next().unwrap_or_default().trim().to_owned(),
                Password::Plain(text) => password::hash(text),
            };
            (name.as_bytes().into(), User { hash, known: OnceLock::new() })
        };
        let by_name = all.map(user).collect();
        Arc::new(Users { by_name, waiting: Semaphore::new(MAX_WAITING) })
    }

    /// Whether a user has this password.
    ///
    /// # Errors
    /// If too many checks wait, or the hash is of an unknown kind.
    pub(crate) async fn verify(&self, name: &[u8], password: &[u8]) -> Result<bool, Refusal> {
        const BUSY: Refusal =
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too many passwords are being checked");
        const UNKNOWN: Refusal = Refusal::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the password's hash is unsupported: use `htpasswd -B` with a cost of at most 12",
        );
        let Some(user) = self.by_name.get(name).filter(|_| password.len() <= MAX_PASSWORD) else {
            return Ok(false);
        };
        let mut fast = Context::new(&SHA256);
        [user.hash.as_bytes(), password].iter().for_each(|part| fast.update(part));
        let fast = fast.finish();
        let is_known = || user.known.get().is_some_and(|known| known.ct_eq(fast.as_ref()).into());
        if is_known() {
            return Ok(true);
        }
        let _waiting = self.waiting.try_acquire().map_err(|_| BUSY)?;
        let turn = TURN.acquire().await;
        if is_known() {
            return Ok(true);
        }
        let (password, hash) = (password.to_vec(), user.hash.clone());
        // The check keeps the turn, since it goes on when the client leaves.
        let check = tokio::task::spawn_blocking(move || (password::verify(&password, &hash), drop(turn)).0);
        let is_valid = check.await.ok().flatten().ok_or(UNKNOWN)?;
        if is_valid {
            user.known.get_or_init(|| fast.as_ref().to_vec());
        }
        Ok(is_valid)
    }
}

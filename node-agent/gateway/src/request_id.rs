//! Values of `X-Request-ID`: 32 hexadecimal digits, as those of nginx.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use skep_routes::pod::REQUEST_ID;
use std::hash::{BuildHasher as _, RandomState};

const DIGITS: usize = 32;
/// So many IDs share one allocation, which lasts until the last of their requests ends.
const BATCH: usize = 32;

/// The IDs of one worker. They are hashes of a counter under a random key, so they need no system call.
#[derive(Default)]
pub(crate) struct RequestIds {
    key: RandomState,
    counter: u64,
    unused: Bytes,
}

impl RequestIds {
    /// Gives a request an ID, unless the client has sent one.
    pub(crate) fn provide(&mut self, headers: &mut HeaderMap) {
        if headers.get(REQUEST_ID).is_some_and(|own| !own.is_empty()) {
            return;
        }
        if self.unused.is_empty() {
            self.refill();
        }
        if let Ok(id) = HeaderValue::from_maybe_shared(self.unused.split_to(DIGITS)) {
            headers.insert(REQUEST_ID, id);
        }
    }

    fn refill(&mut self) {
        let mut digits = Vec::with_capacity(BATCH * DIGITS);
        while digits.len() < BATCH * DIGITS {
            self.counter += 1;
            let bits = self.key.hash_one(self.counter);
            digits.extend((0..16).map(|place| b"0123456789abcdef"[(bits >> (4 * place)) as usize & 15]));
        }
        self.unused = digits.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_between_batches_and_workers() {
        let mut seen = std::collections::BTreeSet::new();
        for mut ids in [RequestIds::default(), RequestIds::default()] {
            for _ in 0..3 * BATCH {
                let mut headers = HeaderMap::new();
                ids.provide(&mut headers);
                let id = headers[REQUEST_ID].to_str().unwrap();
                assert!(id.len() == 32 && seen.insert(u128::from_str_radix(id, 16).unwrap()), "{id}");
            }
        }
    }
}

//! Pure: checks passwords against the hashes that `htpasswd` and `openssl passwd` write.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use ring::digest;
use subtle::ConstantTimeEq as _;

/// A check with a higher cost would occupy a CPU for seconds.
const MAX_BCRYPT_COST: u32 = 12;
/// The digits of crypt's base 64.
const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A hash for [`verify`]. A slow one would protect nothing, because the Secret has the password itself.
pub(super) fn hash(password: &str) -> String {
    let sum = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes());
    format!("{{SHA}}{}", STANDARD.encode(sum))
}

/// Whether a password has this hash; `None` if the hash is of an unsupported kind.
pub(crate) fn verify(password: &[u8], hash: &str) -> Option<bool> {
    let equal = |one: &[u8], other: &[u8]| Some(bool::from(one.ct_eq(other)));
    if let Some(encoded) = hash.strip_prefix("{SHA}") {
        let sum = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, password);
        return equal(sum.as_ref(), &STANDARD.decode(encoded).ok()?);
    }
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", kind @ ("apr1" | "1"), salt, sum] => {
            equal(&md5_crypt(password, kind, salt.as_bytes()), sum.as_bytes())
        }
        ["", "2a" | "2b" | "2y", cost, _] if cost.parse::<u32>().ok()? <= MAX_BCRYPT_COST => {
            bcrypt::verify(password, hash).ok()
        }
        _ => None,
    }
}

/// The hash of FreeBSD's MD5 crypt (kind `1`), which Apache uses with the kind `apr1`.
fn md5_crypt(password: &[u8], kind: &str, salt: &[u8]) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let filler: Vec<u8> = md5(&[password, salt, password]).into_iter().cycle().take(password.len()).collect();
    let bits = (0..usize::BITS - password.len().leading_zeros()).map(|bit| password.len() >> bit & 1);
    let bits: Vec<u8> = bits.map(|bit| if bit == 1 { 0 } else { password[0] }).collect();
    let mut sum = md5(&[password, b"$", kind.as_bytes(), b"$", salt, &filler, &bits]);
    for round in 0..1000 {
        let (first, last) = if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let unless = |divisor, part| if round % divisor == 0 { &[][..] } else { part };
        sum = md5(&[first, unless(3, salt), unless(7, password), last]);
    }
    let groups: [&[usize]; 6] = [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let digits = |group: &[usize]| {
        let number = group.iter().fold(0, |number, at| number << 8 | usize::from(sum[*at]));
        (0..=group.len()).map(move |digit| DIGITS[number >> (6 * digit) & 63])
    };
    groups.into_iter().flat_map(digits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_of_other_programs_are_verified() {
        for hash in [
            "$apr1$G3Mq7Lif$yqdJVBkwMl8zaWUMC6ibN/",
            "$1$RVoMw.NY$xWbsrT4VaZtAfAmLnDwea1",
            "{SHA}iJxPUx0LsSE3D7sGF9S6E7+xoCk=",
            "$2y$04$abcdefghijklmnopqrstuuT5hffMfPG.NQtAQVdOEEdxxCKuQ7Cf6",
        ] {
            assert_eq!(verify(b"a password of 23 bytes.", hash), Some(true), "{hash}");
            assert_eq!((verify(b"another", hash), verify(b"", hash)), (Some(false), Some(false)), "{hash}");
        }
        for hash in ["", "plain", "$6$salt$sum", "$2y$31$saltandsum", "$2y$04$short"] {
            assert_eq!(verify(hash.as_bytes(), hash), None, "{hash}");
        }
    }
}

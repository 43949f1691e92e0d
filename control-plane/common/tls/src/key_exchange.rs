//! ECDHE with the curve P-521, which Go's client offers and ring lacks.

use p521::elliptic_curve::sec1::ToSec1Point;
use p521::elliptic_curve::zeroize::Zeroizing;
use p521::{PublicKey, Sec1Point, SecretKey};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::crypto::{ActiveKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved};

/// The first byte of an uncompressed point, the only form in TLS.
const UNCOMPRESSED: u8 = 4;

#[derive(Debug)]
pub(crate) struct P521;

struct Exchange(SecretKey, Sec1Point);

impl SupportedKxGroup for P521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut random = Zeroizing::new([0; 66]);
        SystemRandom::new().fill(&mut *random).map_err(|_| Error::FailedToGetRandomBytes)?;
        // Of the numbers with 521 bits, one in 2^260 is no key.
        random[0] &= 1;
        let secret = SecretKey::from_slice(&*random).map_err(|_| Error::FailedToGetRandomBytes)?;
        let point = secret.public_key().to_sec1_point(false);
        Ok(Box::new(Exchange(secret, point)))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, point: &[u8]) -> Result<SharedSecret, Error> {
        let peer = PublicKey::from_sec1_bytes(point).ok().filter(|_| point.first() == Some(&UNCOMPRESSED));
        let shared = self.0.diffie_hellman(&peer.ok_or(PeerMisbehaved::InvalidKeyShare)?);
        Ok(SharedSecret::from(&shared.raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        self.1.as_bytes()
    }

    fn group(&self) -> NamedGroup {
        P521.name()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_uncompressed_points_of_the_curve_are_accepted() {
        let point = P521.start().unwrap().pub_key().to_vec();
        let (mut beside, mut compressed) = (point.clone(), point[..67].to_vec());
        (beside[132], compressed[0]) = (beside[132] ^ 1, 2);
        let points = [point, beside, compressed, vec![0], vec![]];
        let accepted = points.map(|point| P521.start().unwrap().complete(&point).is_ok());
        assert_eq!(accepted, [true, false, false, false, false]);
    }
}

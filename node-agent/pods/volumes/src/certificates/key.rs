//! Private keys of pods, and the PKCS #10 requests that prove their possession.

use crate::pem;
use crypto_primes::hazmat::SmallFactorsSieve;
use crypto_primes::{Flavor, is_prime};
use p521::ecdsa::signature::Signer;
use p521::elliptic_curve::bigint::{U1536, U2048, U4096, Uint};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaKeyPair};
use rustls_pki_types::{AlgorithmIdentifier, alg_id};
use std::num::NonZeroU32;
use tokio::sync::Semaphore;
use yasna::{DERWriter, Tag, construct_der};

/// The public exponent of RSA keys.
const EXPONENT: u32 = 65_537;
/// An RSA key takes seconds of CPU time, so the node generates one at a time.
static RSA_TURN: Semaphore = Semaphore::const_new(1);

/// A value of `keyType`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyType {
    Rsa3072,
    Rsa4096,
    P256,
    P384,
    P521,
    Ed25519,
}

impl KeyType {
    pub(super) fn parse(name: &str) -> Result<Self, String> {
        match name {
            "RSA3072" => Ok(Self::Rsa3072),
            "RSA4096" => Ok(Self::Rsa4096),
            "ECDSAP256" => Ok(Self::P256),
            "ECDSAP384" => Ok(Self::P384),
            "ECDSAP521" => Ok(Self::P521),
            "ED25519" => Ok(Self::Ed25519),
            _ => Err(format!(
                "this node cannot generate keys of the type {name:?}: use another keyType, such as ECDSAP256"
            )),
        }
    }
}

/// A key pair. It does not implement `Debug`, so that it cannot reach a log.
pub(super) struct Key {
    /// The private key, as PKCS #8 in PEM.
    pub(super) private: String,
    /// The public key, as in the bit string of a SubjectPublicKeyInfo.
    pub(super) public: Vec<u8>,
    /// A signed PKCS #10 request without subject and attributes, in DER.
    pub(super) request: Vec<u8>,
}

impl Key {
    /// Generates a key on a thread that may block.
    pub(super) async fn generate(kind: KeyType) -> Result<Self, String> {
        let is_rsa = matches!(kind, KeyType::Rsa3072 | KeyType::Rsa4096);
        let turn = if is_rsa { RSA_TURN.acquire().await.ok() } else { None };
        let generated = tokio::task::spawn_blocking(move || {
            // The thread continues when the pod is deleted meanwhile.
            let _turn = turn;
            match kind {
                KeyType::Rsa3072 => rsa::<{ U1536::LIMBS }>(),
                KeyType::Rsa4096 => rsa::<{ U2048::LIMBS }>(),
                KeyType::P256 => ecdsa(
                    &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
                    [alg_id::ECDSA_P256, alg_id::ECDSA_SHA256],
                ),
                KeyType::P384 => ecdsa(
                    &signature::ECDSA_P384_SHA384_ASN1_SIGNING,
                    [alg_id::ECDSA_P384, alg_id::ECDSA_SHA384],
                ),
                KeyType::P521 => ecdsa_p521(),
                KeyType::Ed25519 => ed25519(),
            }
        });
        generated.await.ok().flatten().ok_or_else(|| format!("cannot generate a key of the type {kind:?}"))
    }

    /// A key from its PKCS #8 form, and the algorithms of the key and of the signatures that `sign` makes.
    fn new(
        private: &[u8],
        public: &[u8],
        [of_key, of_signature]: [AlgorithmIdentifier; 2],
        sign: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
    ) -> Option<Self> {
        // CertificationRequestInfo of RFC 2986.
        let info = construct_der(|out| {
            out.write_sequence(|info| {
                info.next().write_u8(0);
                info.next().write_sequence(|_subject| {});
                info.next().write_sequence(|key| {
                    write_algorithm(key.next(), of_key);
                    write_bits(key.next(), public);
                });
                info.next().write_tagged_implicit(Tag::context(0), |all| all.write_set_of(|_attributes| {}));
            });
        });
        let signature = sign(&info)?;
        let request = construct_der(|out| {
            out.write_sequence(|request| {
                request.next().write_der(&info);
                write_algorithm(request.next(), of_signature);
                write_bits(request.next(), &signature);
            });
        });
        Some(Self { private: pem::block("PRIVATE KEY", private), public: public.to_vec(), request })
    }
}

fn write_algorithm(out: DERWriter<'_>, algorithm: AlgorithmIdentifier) {
    out.write_sequence(|parts| parts.next().write_der(&algorithm));
}

fn write_bits(out: DERWriter<'_>, bytes: &[u8]) {
    out.write_bitvec_bytes(bytes, bytes.len() * 8);
}

/// PrivateKeyInfo of RFC 5208.
fn pkcs8(algorithm: AlgorithmIdentifier, key: impl FnOnce(DERWriter<'_>)) -> Vec<u8> {
    construct_der(|out| {
        out.write_sequence(|info| {
            info.next().write_u8(0);
            write_algorithm(info.next(), algorithm);
            info.next().write_bytes(&construct_der(key));
        });
    })
}

fn random(length: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

fn ed25519() -> Option<Key> {
    let seed = random(32)?;
    let pair = Ed25519KeyPair::from_seed_unchecked(&seed).ok()?;
    // ring would write version 2 of PKCS #8, which many libraries do not read.
    let private = pkcs8(alg_id::ED25519, |out| out.write_bytes(&seed));
    let sign = |message: &[u8]| Some(pair.sign(message).as_ref().to_vec());
    Key::new(&private, pair.public_key().as_ref(), [alg_id::ED25519; 2], sign)
}

fn ecdsa(curve: &'static EcdsaSigningAlgorithm, algorithms: [AlgorithmIdentifier; 2]) -> Option<Key> {
    let random = SystemRandom::new();
    let private = EcdsaKeyPair::generate_pkcs8(curve, &random).ok()?;
    let pair = EcdsaKeyPair::from_pkcs8(curve, private.as_ref(), &random).ok()?;
    let sign = |message: &[u8]| Some(pair.sign(&random, message).ok()?.as_ref().to_vec());
    Key::new(private.as_ref(), pair.public_key().as_ref(), algorithms, sign)
}

/// ring lacks this curve.
fn ecdsa_p521() -> Option<Key> {
    // 521 bits, which exceed the order of the group with a probability below 2^-256.
    let mut scalar = random(66)?;
    *scalar.first_mut()? &= 1;
    let pair = p521::ecdsa::SigningKey::from_slice(&scalar).ok()?;
    let point = pair.verifying_key().to_sec1_point(false);
    // ECPrivateKey of RFC 5915.
    let private = pkcs8(alg_id::ECDSA_P521, |out| {
        out.write_sequence(|key| {
            key.next().write_u8(1);
            key.next().write_bytes(&scalar);
            key.next().write_tagged(Tag::context(1), |public| write_bits(public, point.as_bytes()));
        });
    });
    let sign = |message: &[u8]| {
        let signature: p521::ecdsa::DerSignature = pair.try_sign(message).ok()?;
        Some(signature.as_bytes().to_vec())
    };
    Key::new(&private, point.as_bytes(), [alg_id::ECDSA_P521, alg_id::ECDSA_SHA512], sign)
}

/// A random prime for an RSA key. Its two highest bits are set, so that the product of two such primes has the full length.
fn prime<const LIMBS: usize>() -> Option<U2048> {
    let mut start = random(Uint::<LIMBS>::BYTES)?;
    *start.first_mut()? |= 0b1100_0000;
    let (start, bits) = (Uint::<LIMBS>::from_be_slice(&start), NonZeroU32::new(Uint::<LIMBS>::BITS)?);
    let exponent = Uint::<1>::from_u32(EXPONENT).to_nz().into_option()?;
    // The exponent is prime, so it has an inverse unless it divides p - 1.
    let fits = |p: &Uint<LIMBS>| p.rem(&exponent) != Uint::ONE && is_prime(Flavor::Any, p);
    Some(SmallFactorsSieve::new(start, bits, false).ok()?.find(fits)?.resize())
}

/// An RSA key from two primes with this many limbs. ring does not generate such keys, but checks the result and signs with it.
fn rsa<const LIMBS: usize>() -> Option<Key> {
    let (p, q) = (prime::<LIMBS>()?, prime::<LIMBS>()?);
    let [below_p, below_q] = [p, q].map(|prime| prime.wrapping_sub(&Uint::ONE));
    let (n, e): (U4096, _) = (p.concatenating_mul(&q), U4096::from_u32(EXPONENT));
    let d = e.invert_mod(&below_p.lcm(&below_q).to_nz().into_option()?).into_option()?;
    let reduced = |modulus: U2048| Some(d.rem(&modulus.to_nz().into_option()?).resize());
    let coefficient = q.invert_odd_mod(&p.to_odd().into_option()?).into_option()?;
    // RSAPrivateKey of RFC 8017.
    let numbers =
        [n, e, d, p.resize(), q.resize(), reduced(below_p)?, reduced(below_q)?, coefficient.resize()];
    let private = pkcs8(alg_id::RSA_ENCRYPTION, |out| {
        out.write_sequence(|key| {
            key.next().write_u8(0);
            for number in numbers {
                key.next().write_bigint_bytes(&number.to_be_bytes(), true);
            }
        });
    });
    let pair = RsaKeyPair::from_pkcs8(&private).ok()?;
    let sign = |message: &[u8]| {
        let mut signature = vec![0; pair.public().modulus_len()];
        pair.sign(&signature::RSA_PKCS1_SHA256, &SystemRandom::new(), message, &mut signature).ok()?;
        Some(signature)
    };
    Key::new(&private, pair.public_key().as_ref(), [alg_id::RSA_ENCRYPTION, alg_id::RSA_PKCS1_SHA256], sign)
}

#[cfg(test)]
mod tests {
    use super::*;
    use p521::elliptic_curve::bigint::U1024;
    use std::process::Command;

    /// OpenSSL accepts the key and its request, and finds the same public key in both. Returns its description of the key.
    fn check(key: &Key) -> String {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key"), &key.private).unwrap();
        std::fs::write(dir.path().join("request"), &key.request).unwrap();
        let openssl = |arguments: &str| {
            let output =
                Command::new("openssl").args(arguments.split(' ')).current_dir(&dir).output().unwrap();
            let [text, errors] =
                [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
            assert!(output.status.success() && !errors.contains("fail"), "{arguments}: {errors}");
            text
        };
        openssl("pkey -in key -check -noout");
        openssl("req -inform DER -in request -verify -noout");
        assert_eq!(openssl("req -inform DER -in request -pubkey -noout"), openssl("pkey -in key -pubout"));
        openssl("pkey -in key -text_pub -noout")
    }

    #[tokio::test]
    async fn openssl_accepts_keys_and_requests() {
        let mut rows = vec![
            ("ECDSAP256", "P-256"),
            ("ECDSAP384", "P-384"),
            ("ECDSAP521", "P-521"),
            ("ED25519", "ED25519"),
        ];
        // Without optimization, the search for these primes takes about half a minute.
        if skep_testing::run::is_long() {
            rows.extend([("RSA3072", "(3072 bit"), ("RSA4096", "(4096 bit")]);
        }
        for (name, description) in rows {
            let key = Key::generate(KeyType::parse(name).unwrap()).await.unwrap();
            assert!(check(&key).contains(description), "{name}");
        }
    }

    #[test]
    fn openssl_accepts_a_short_rsa_key() {
        assert!(check(&rsa::<{ U1024::LIMBS }>().unwrap()).contains("(2048 bit"));
    }
}

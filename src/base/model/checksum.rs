//! The checksum of a repository's refs, used to compare replicas.
//!
//! Each ref is one line. Each line is hashed with BLAKE3 under the fleet's key, and the digests are
//! added modulo 2^256. The sum is independent of order, and a push updates it by subtracting old
//! lines and adding new ones. XOR is not used because it is linear, and the hash is keyed so that a
//! client cannot search for collisions. Users see only a hash of the sum
//! ([`Checksum::display_hash`]). Test vectors are in `docs/reference/checksum.md`.

use crate::object_format::ObjectFormat;
use serde::{Deserialize, Serialize};

/// The fleet's secret key for ref checksums, with its ID.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ChecksumKey {
    /// Identifies the key and the format. Checksums with different IDs are never compared.
    pub id: i64,
    /// 32 secret bytes, serialized as base64.
    #[serde(with = "base64_bytes")]
    #[schema(value_type = String)]
    pub secret: [u8; 32],
}

impl std::fmt::Debug for ChecksumKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ChecksumKey {{ id: {}, secret: … }}", self.id)
    }
}

/// A digest of all refs of a replica, with the ID of the key used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Checksum {
    pub key: i64,
    /// The sum, little-endian.
    #[serde(with = "base64_bytes")]
    pub sum: [u8; 32],
}

impl Checksum {
    /// Returns the display form: the first 16 bytes of a hash of the sum, in hexadecimal.
    pub fn display_hash(&self) -> String {
        let digest = blake3::hash(&self.sum);
        digest.to_hex()[..32].to_owned()
    }

    /// Builds a checksum from a raw sum. Returns `None` unless it is 32 bytes long.
    pub fn from_bytes(key: i64, sum: &[u8]) -> Option<Self> {
        Some(Self { key, sum: sum.try_into().ok()? })
    }
}

/// The target of `HEAD` or a ref.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RefTarget {
    /// An object ID in hexadecimal.
    #[serde(rename = "oid")]
    Object(String),
    /// The full name of another ref.
    #[serde(rename = "ref")]
    Symbolic(String),
}

/// Computes a checksum incrementally by adding and removing refs.
#[derive(Debug, Clone)]
pub struct ChecksumBuilder {
    key: ChecksumKey,
    sum: [u64; 4],
}

impl ChecksumBuilder {
    /// Starts a checksum with the object format line.
    pub fn new(key: &ChecksumKey, format: ObjectFormat) -> Self {
        let mut builder = Self::difference(key);
        builder.sum = builder.digest(&[b"objectformat ", format.as_str().as_bytes()]);
        builder
    }

    /// Starts a set of changes, which [`Self::apply`] makes to a checksum without hashing again.
    pub fn difference(key: &ChecksumKey) -> Self {
        Self { key: key.clone(), sum: [0; 4] }
    }

    pub fn apply(&mut self, difference: &Self) {
        self.sum = wrapping_add(self.sum, difference.sum);
    }

    /// Resumes from an existing checksum. Returns `None` if it uses a different key.
    pub fn resume(key: &ChecksumKey, from: &Checksum) -> Option<Self> {
        (from.key == key.id).then(|| Self { key: key.clone(), sum: limbs(&from.sum) })
    }

    pub fn add_head(&mut self, head: &RefTarget) {
        self.sum = wrapping_add(self.sum, self.head_digest(head));
    }

    pub fn remove_head(&mut self, head: &RefTarget) {
        self.sum = wrapping_sub(self.sum, self.head_digest(head));
    }

    /// Adds a ref. Names are bytes because Git allows almost any byte in them.
    pub fn add_ref(&mut self, name: &[u8], target: &RefTarget) {
        self.sum = wrapping_add(self.sum, self.ref_digest(name, target));
    }

    pub fn remove_ref(&mut self, name: &[u8], target: &RefTarget) {
        self.sum = wrapping_sub(self.sum, self.ref_digest(name, target));
    }

    pub fn finish(&self) -> Checksum {
        let mut sum = [0; 32];
        for (chunk, limb) in sum.chunks_exact_mut(8).zip(self.sum) {
            chunk.copy_from_slice(&limb.to_le_bytes());
        }
        Checksum { key: self.key.id, sum }
    }

    fn head_digest(&self, head: &RefTarget) -> [u64; 4] {
        match head {
            RefTarget::Symbolic(target) => self.digest(&[b"HEAD ref:", target.as_bytes()]),
            RefTarget::Object(oid) => self.digest(&[b"HEAD ", oid.as_bytes()]),
        }
    }

    fn ref_digest(&self, name: &[u8], target: &RefTarget) -> [u64; 4] {
        match target {
            RefTarget::Symbolic(to) => self.digest(&[b"ref:", to.as_bytes(), b" ", name]),
            RefTarget::Object(oid) => self.digest(&[oid.as_bytes(), b" ", name]),
        }
    }

    fn digest(&self, parts: &[&[u8]]) -> [u64; 4] {
        let mut hasher = blake3::Hasher::new_keyed(&self.key.secret);
        for part in parts {
            hasher.update(part);
        }
        limbs(hasher.finalize().as_bytes())
    }
}

/// Splits a 256-bit little-endian number into 64-bit words, least significant first.
fn limbs(bytes: &[u8; 32]) -> [u64; 4] {
    let mut limbs = [0; 4];
    for (limb, chunk) in limbs.iter_mut().zip(bytes.chunks_exact(8)) {
        let mut buffer = [0; 8];
        buffer.copy_from_slice(chunk);
        *limb = u64::from_le_bytes(buffer);
    }
    limbs
}

/// Adds two 256-bit numbers modulo 2^256.
fn wrapping_add(left: [u64; 4], right: [u64; 4]) -> [u64; 4] {
    let mut carry = false;
    let mut out = [0; 4];
    for limb in 0..4 {
        let (partial, limbs_overflowed) = left[limb].overflowing_add(right[limb]);
        let (sum, carry_overflowed) = partial.overflowing_add(u64::from(carry));
        out[limb] = sum;
        carry = limbs_overflowed || carry_overflowed;
    }
    out
}

/// Subtracts `right` from `left` modulo 2^256.
fn wrapping_sub(left: [u64; 4], right: [u64; 4]) -> [u64; 4] {
    let mut borrow = false;
    let mut out = [0; 4];
    for limb in 0..4 {
        let (partial, limbs_underflowed) = left[limb].overflowing_sub(right[limb]);
        let (difference, borrow_underflowed) = partial.overflowing_sub(u64::from(borrow));
        out[limb] = difference;
        borrow = limbs_underflowed || borrow_underflowed;
    }
    out
}

/// Serializes 32 bytes as base64.
mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(bytes: &[u8; 32], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<[u8; 32], D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = STANDARD.decode(&text).map_err(D::Error::custom)?;
        bytes.try_into().map_err(|_| D::Error::custom("expected 32 bytes encoded as base64"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key() -> ChecksumKey {
        ChecksumKey { id: 1, secret: [7; 32] }
    }

    fn object(byte: u8) -> RefTarget {
        RefTarget::Object(format!("{byte:02x}").repeat(20))
    }

    proptest! {
        #[test]
        fn checksum_is_order_independent(
            mut names in prop::collection::vec("refs/[a-z]{1,8}", 1..20),
            seed in 0u8..255,
        ) {
            let sum = |names: &[String]| {
                let mut builder = ChecksumBuilder::new(&key(), ObjectFormat::Sha1);
                for name in names { builder.add_ref(name.as_bytes(), &object(seed)); }
                builder.finish()
            };
            let one = sum(&names);
            names.reverse();
            prop_assert_eq!(one, sum(&names));
        }

        #[test]
        fn removing_ref_undoes_adding_it(name in "refs/[a-z]{1,8}", seed in 0u8..255) {
            let mut builder = ChecksumBuilder::new(&key(), ObjectFormat::Sha1);
            let before = builder.finish();
            builder.add_ref(name.as_bytes(), &object(seed));
            prop_assert_ne!(before, builder.finish());
            builder.remove_ref(name.as_bytes(), &object(seed));
            prop_assert_eq!(before, builder.finish());
        }
    }

    // The test vectors are read from the documentation.
    const CHECKSUM_DOC: &str = include_str!("../../../docs/reference/checksum.md");

    fn target(text: &str) -> RefTarget {
        text.strip_prefix("ref:")
            .map_or_else(|| RefTarget::Object(text.into()), |to| RefTarget::Symbolic(to.into()))
    }

    /// Returns the documented and the computed values, each as the sum and its display form.
    fn compare(vector: &str) -> ([String; 2], [String; 2]) {
        let secret = std::array::from_fn(|index| u8::try_from(index).unwrap());
        let key = ChecksumKey { id: 1, secret };
        let mut builder = None;
        let mut documented = [String::new(), String::new()];
        for line in vector.lines() {
            let (first, rest) = line.split_once(' ').unwrap();
            match first {
                "objectformat" => {
                    builder =
                        Some(ChecksumBuilder::new(&key, rest.parse::<ObjectFormat>().unwrap()));
                }
                "HEAD" => builder.as_mut().unwrap().add_head(&target(rest)),
                "sum" => documented[0] = rest.to_owned(),
                "shown" => documented[1] = rest.to_owned(),
                to => builder.as_mut().unwrap().add_ref(rest.as_bytes(), &target(to)),
            }
        }
        let checksum = builder.unwrap().finish();
        (documented, [hex::encode(checksum.sum), checksum.display_hash()])
    }

    #[test]
    fn matches_documented_test_vectors() {
        let vectors: Vec<_> = CHECKSUM_DOC
            .split("```vector\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .collect();
        assert_eq!(vectors.len(), 4);
        let (documented, computed): (Vec<_>, Vec<_>) = vectors.into_iter().map(compare).unzip();
        assert_eq!(documented, computed);
    }
}

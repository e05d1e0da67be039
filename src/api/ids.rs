//! Object IDs: 25 lower-case base-36 characters with about 129 bits of randomness.
//!
//! IDs come from an OS-seeded generator and are not checked for collisions. The store accepts any
//! string as an ID; use [`is_valid_id`] where input must have the generated format.

use rand::Rng;

pub(crate) const ID_LEN: usize = 25;

/// The shortest ID prefix that names a node. With shorter ones, hostnames such as `db` would often
/// be ambiguous by chance.
pub const ID_PREFIX_LEN_MIN: usize = 4;

/// Returns whether `reference` is a long enough prefix of `id` to name its object.
pub fn has_id_prefix(id: &str, reference: &str) -> bool {
    reference.len() >= ID_PREFIX_LEN_MIN && id.starts_with(reference)
}

/// Random bytes that go into one ID.
const RANDOM_BYTES: usize = 17;

/// Base-36 digits of a 136-bit number whose top bit is set: 36^26 < 2^135 and 2^136 < 36^27.
const DIGITS: usize = 27;

/// Digits produced per division: 36^6 is the largest power of 36 that fits in 32 bits.
const CHUNK_DIGITS: usize = 6;

const ALPHABET: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

pub fn new_id() -> String {
    let mut bytes = [0u8; RANDOM_BYTES];
    rand::rng().fill_bytes(&mut bytes);
    #[cfg(test)]
    crate::testutil::determinism::replace_id(&mut bytes);
    id_from_bytes(bytes)
}

/// Encodes random bytes, read as a big-endian number, as an ID.
///
/// Setting the top bit fixes the digit count. The first digit then has little entropy, so it is
/// dropped and the next [`ID_LEN`] are kept.
fn id_from_bytes(mut bytes: [u8; RANDOM_BYTES]) -> String {
    bytes[0] |= 0x80;
    to_base36(&bytes, DIGITS)[1..=ID_LEN].to_owned()
}

/// Encodes a big-endian number in lowercase base 36, zero-padded to `width` digits.
pub(crate) fn to_base36(number: &[u8], width: usize) -> String {
    // A limb is one 32-bit digit of the number.
    let limb = |part: &[u8]| {
        part.iter()
            .fold(0, |limb, byte| limb << 8 | u32::from(*byte))
    };
    let mut limbs: Vec<u32> = number.rchunks(4).rev().map(limb).collect();

    let mut digits = vec![0; width];
    for part in digits.rchunks_mut(CHUNK_DIGITS) {
        let mut remainder = divide(&mut limbs);
        for digit in part.iter_mut().rev() {
            *digit = ALPHABET[(remainder % 36) as usize];
            remainder /= 36;
        }
    }
    digits.into_iter().map(char::from).collect()
}

/// Divides a big-endian number by 36^[`CHUNK_DIGITS`] in place and returns the remainder.
fn divide(number: &mut [u32]) -> u32 {
    const DIVISOR: u64 = 36u64.pow(CHUNK_DIGITS as u32);
    let mut remainder = 0;
    for limb in number {
        let value = remainder << 32 | u64::from(*limb);
        // The remainder was below the divisor, so the quotient fits into a limb.
        *limb = (value / DIVISOR) as u32;
        remainder = value % DIVISOR;
    }
    remainder as u32
}

/// Returns true if `id` has the format that [`new_id`] generates.
pub(crate) fn is_valid_id(id: &str) -> bool {
    id.len() == ID_LEN
        && id
            .bytes()
            .all(|b| b.is_ascii_digit() || b.is_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    // 2^135 and 2^136 - 1 in base 36, without the first and the last digit.
    const ALL_ZEROS_ID: &str = "hvy0lj3x0b883f8e30fyp2172";
    const ALL_ONES_ID: &str = "zrw1727u0mgg6ugs60vxe42e4";

    #[test]
    fn known_vectors() {
        assert_eq!(id_from_bytes([0; RANDOM_BYTES]), ALL_ZEROS_ID);
        assert_eq!(id_from_bytes([0xff; RANDOM_BYTES]), ALL_ONES_ID);
    }

    #[test]
    fn new_ids_are_valid_and_differ() {
        let ids: std::collections::BTreeSet<String> = (0..1000).map(|_| new_id()).collect();
        assert_eq!(ids.len(), 1000);
        assert!(ids.iter().all(|id| is_valid_id(id)));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        for id in [
            "",
            "abc",
            "0123456789ABCDEFGHIJKLMNO",
            "0123456789abcdefghijklmn-",
            "0123456789abcdefghijklmnop",
        ] {
            assert!(!is_valid_id(id), "{id}");
        }
    }
}

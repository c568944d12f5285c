//! Allocation-free parsing and formatting of unsigned decimals.

/// Digits of the longest `u64`.
pub(super) const MAX_DIGITS: usize = 20;

/// Parses the leading digits and returns the number and the rest. Allows leading zeros. Returns
/// `None` if there are no digits or on overflow.
#[inline]
pub(super) fn split(text: &[u8]) -> Option<(u64, &[u8])> {
    if text.len() < MAX_DIGITS {
        // Too short to overflow.
        split_with(text, |n, scale, more| Some(n.wrapping_mul(scale) + more))
    } else {
        split_with(text, |n, scale, more| {
            n.checked_mul(scale)?.checked_add(more)
        })
    }
}

/// `join(n, scale, more)` computes `n * scale + more`.
#[inline]
fn split_with(text: &[u8], join: impl Fn(u64, u64, u64) -> Option<u64>) -> Option<(u64, &[u8])> {
    let mut n = 0u64;
    let mut rest = text;
    while let Some(head) = rest.first_chunk() {
        let (count, value) = leading_digits(*head);
        n = join(n, POWERS[count], value)?;
        rest = &rest[count..];
        if count < head.len() {
            return (rest.len() < text.len()).then_some((n, rest));
        }
    }

    while let [digit @ b'0'..=b'9', tail @ ..] = rest {
        n = join(n, 10, u64::from(digit - b'0'))?;
        rest = tail;
    }
    (rest.len() < text.len()).then_some((n, rest))
}

/// Like [`split`], but the number must span all of `text`.
#[inline]
pub(crate) fn parse(text: &[u8]) -> Option<u64> {
    let (n, rest) = split(text)?;
    rest.is_empty().then_some(n)
}

/// Parses a number of entries. Redis counts them in a signed integer, and adding to a larger number could overflow.
pub(crate) fn parse_count(text: &[u8]) -> Option<u64> {
    parse(text).filter(|n| i64::try_from(*n).is_ok())
}

/// Powers of ten from 10^0 to 10^8.
const POWERS: [u64; 9] = {
    let mut powers = [1; 9];
    let mut i = 1;
    while i < powers.len() {
        powers[i] = 10 * powers[i - 1];
        i += 1;
    }
    powers
};

/// Returns the count and value of the leading digits, processing all eight bytes at once (SWAR).
#[inline]
fn leading_digits(text: [u8; 8]) -> (usize, u64) {
    let n = values(text);
    let count = non_digit_mask(n).trailing_zeros() / 8;
    // Shift out the non-digits, leaving leading zeros.
    let n = n.checked_shl(64 - 8 * count).unwrap_or(0);
    (count as usize, combine_digits(n))
}

/// Parses the last `digits` bytes (1 to 8).
#[inline]
fn last_digits(text: [u8; 8], digits: usize) -> Option<u64> {
    let skipped_bits = 64 - 8 * digits as u32;
    // Zero the preceding bytes.
    let n = values(text) >> skipped_bits << skipped_bits;
    (non_digit_mask(n) == 0).then(|| combine_digits(n))
}

const fn splat(byte: u8) -> u64 {
    u64::from_le_bytes([byte; 8])
}

/// Maps each byte to its digit value. Non-digits map to values above 9.
#[inline]
fn values(text: [u8; 8]) -> u64 {
    u64::from_le_bytes(text) ^ splat(b'0')
}

/// Sets the top bit of each non-digit byte. Bytes after the first non-digit may be false positives.
#[inline]
fn non_digit_mask(values: u64) -> u64 {
    // A byte above 9 has its top bit set, either already or after adding 0x76. Carries affect only
    // later bytes.
    (values | values.wrapping_add(splat(0x76))) & splat(0x80)
}

/// Combines eight digit values into pairs, then groups of four, then one number.
#[inline]
fn combine_digits(n: u64) -> u64 {
    let n = (n * 10 + (n >> 8)) & 0x00ff_00ff_00ff_00ff;
    let n = (n * 100 + (n >> 16)) & 0x0000_ffff_0000_ffff;
    (n * 10_000 + (n >> 32)) & 0xffff_ffff
}

/// Digits of a time in milliseconds between 2001 and 2286.
const TIMESTAMP_DIGITS: usize = 13;

/// Fast path for stream IDs with a 13-digit timestamp and up to 8 sequence digits. Returns `None`
/// for anything else.
#[inline]
pub(super) fn parse_id_fast(text: &[u8]) -> Option<(u64, u64)> {
    let digits = text.len().checked_sub(TIMESTAMP_DIGITS + 1)?;
    if !(1..=8).contains(&digits) || text[TIMESTAMP_DIGITS] != b'-' {
        return None;
    }
    let head = text.first_chunk()?;
    let tail = text[..TIMESTAMP_DIGITS].last_chunk()?;
    let first = last_digits(*head, 8)?;
    let last = last_digits(*tail, TIMESTAMP_DIGITS - 8)?;
    let seq = last_digits(*text.last_chunk()?, digits)?;
    Some((first * POWERS[TIMESTAMP_DIGITS - 8] + last, seq))
}

/// Returns the number of decimal digits in `n`.
pub(super) fn width(n: u64) -> usize {
    n.checked_ilog10().map_or(1, |log| log as usize + 1)
}

/// Writes `n` at `buf[at..]` and returns the end offset. Panics if `buf` is too short.
pub(super) fn write(buf: &mut [u8], at: usize, mut n: u64) -> usize {
    let end = at + width(n);
    for slot in buf[at..end].iter_mut().rev() {
        *slot = b'0' + (n % 10) as u8;
        n /= 10;
    }
    end
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_u64_decimals_are_accepted() {
        for (text, n) in [
            ("0", 0),
            ("7", 7),
            ("007", 7),
            ("0000000000000000000000000000007", 7),
            ("18446744073709551615", u64::MAX),
            ("0018446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse(text.as_bytes()), Some(n), "{text}");
        }

        for text in [
            "",
            " 1",
            "1 ",
            "+1",
            "-1",
            "1.0",
            "1e3",
            "0x1",
            "18446744073709551616",
            "99999999999999999999",
            "100000000000000000000000000000",
            "/",
            ":",
            "1234567/",
            "1234567:",
            "1234567\u{b0}",
            "12345678-",
            "١",
        ] {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn numbers_round_trip(n in any::<u64>(), shift in 0u32..64) {
            let n = n >> shift;
            let mut buf = [b'x'; MAX_DIGITS + 1];
            let end = write(&mut buf, 1, n);
            let text = n.to_string();
            prop_assert_eq!(&buf[1..end], text.as_bytes());
            prop_assert_eq!(buf[0], b'x');
            prop_assert_eq!(width(n), text.len());
            prop_assert_eq!(parse(&buf[1..end]), Some(n));
        }

        #[test]
        fn parsing_stops_at_first_non_digit(n: u64, zeros in 0usize..20, rest: Vec<u8>) {
            let rest = &rest[rest.iter().take_while(|b| b.is_ascii_digit()).count()..];
            let text = [format!("{}{n}", "0".repeat(zeros)).as_bytes(), rest].concat();
            prop_assert_eq!(split(&text), Some((n, rest)));
            prop_assert_eq!(split(rest), None);
        }

        #[test]
        fn id_fast_path_matches_general_parser(text in "[0-9]{12,14}[-.0][0-9]{0,9}|[0-9]{13}-[0-9/:-]{1,3}") {
            let halves = text.split_once('-').filter(|(ms, seq)| ms.len() == TIMESTAMP_DIGITS && seq.len() <= 8);
            let expected = halves.and_then(|(ms, seq)| {
                Some((parse(ms.as_bytes())?, parse(seq.as_bytes())?))
            });
            prop_assert_eq!(parse_id_fast(text.as_bytes()), expected);
        }

        #[test]
        fn parser_matches_standard_library(text in "[0-9]{0,24}|[+0-9a-]{0,4}") {
            let plain = text.bytes().all(|b| b.is_ascii_digit());
            let expected = text.parse::<u64>().ok().filter(|_| plain);
            prop_assert_eq!(parse(text.as_bytes()), expected);
        }
    }
}

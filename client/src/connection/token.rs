//! Encodes messages as single tokens that people can paste into terminals and chats. A token is a prefix that
//! identifies its type, followed by base32.
//!
//! The token ends with a CRC, so a truncated or mistyped token is not mistaken for a different token.

use data_encoding::BASE32_NOPAD;
use eggs_proto::{Message, pb};

use crate::error::{ClientError, Result};

const CRC_BYTES: usize = 4;
/// Characters that shells, chats and editors put around a token: quotes, and a byte-order mark.
const AROUND: [char; 8] = ['\'', '"', '`', '‘', '’', '“', '”', '\u{feff}'];

/// A message that can be encoded as a token for pasting.
pub(crate) trait PasteableToken: Message {
    const PREFIX: &'static str;
    /// The name of the token type, for error messages.
    const NAME: &'static str;
}

impl PasteableToken for pb::Login {
    const PREFIX: &'static str = "eggs-login-";
    const NAME: &'static str = "a login";
}

impl PasteableToken for pb::Invitation {
    const PREFIX: &'static str = "eggs-invite-";
    const NAME: &'static str = "an invitation";
}

pub(crate) fn write<M: PasteableToken>(message: &M) -> String {
    let mut bytes = message.encode_to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    format!("{}{}", M::PREFIX, encode(&bytes))
}

/// Parses the output of [`write`]. Spaces, line breaks and quotes are ignored anywhere, because terminals and
/// mail programs add them. The same token twice in a row is accepted, because people who cannot see their
/// input often paste it twice.
pub(crate) fn read<M: PasteableToken>(text: &str) -> Result<M> {
    let word: String =
        text.chars().filter(|letter| !letter.is_whitespace() && !AROUND.contains(letter)).collect();
    let name = M::NAME;
    let Some(digits) = word.strip_prefix(M::PREFIX) else {
        let why = format!("this is not {name}, which begins with {}", M::PREFIX);
        return Err(ClientError::Invalid(why));
    };
    let digits = match digits.split_once(M::PREFIX) {
        Some((first, second)) if first == second => first,
        _ => digits,
    };
    let message = decode(digits).and_then(|bytes| {
        let (message, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
        let is_whole = crc32fast::hash(message) == u32::from_le_bytes(*crc);
        M::decode_slice(message).ok().filter(|_| is_whole)
    });
    message.ok_or_else(|| {
        ClientError::Invalid(format!("this is {name}, but it is truncated or mistyped: copy all of it again"))
    })
}

/// Converts a token's field to an array of 32 bytes.
pub(crate) fn array<M: PasteableToken>(bytes: &[u8]) -> Result<[u8; 32]> {
    let wrong = |_| ClientError::Invalid(format!("this is {} from a different EggsFS version", M::NAME));
    <[u8; 32]>::try_from(bytes).map_err(wrong)
}

/// Encodes bytes as lowercase base32 (RFC 4648).
fn encode(bytes: &[u8]) -> String {
    BASE32_NOPAD.encode(bytes).to_ascii_lowercase()
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE32_NOPAD.decode(text.to_ascii_uppercase().as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login() -> pb::Login {
        pb::Login {
            addresses: vec!["10.0.0.1:5000".to_owned()],
            authority: vec![1; 32].into(),
            name: "ann".to_owned(),
            secret: vec![2; 32].into(),
        }
    }

    #[test]
    fn base32_matches_rfc_4648() {
        for (bytes, text) in
            [("", ""), ("f", "my"), ("fo", "mzxq"), ("foo", "mzxw6"), ("foobar", "mzxw6ytboi")]
        {
            assert_eq!(encode(bytes.as_bytes()), text);
            assert_eq!(decode(text).as_deref(), Some(bytes.as_bytes()), "{text}");
        }
        for wrong in ["m", "mz", "mzx", "my1", "m y", "é"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn mistyped_or_truncated_token_is_rejected() {
        let word = write(&login());
        assert_eq!(read::<pb::Login>(&word).unwrap(), login());
        for at in 0..word.len() {
            assert!(read::<pb::Login>(&word[..at]).is_err(), "{at}");
            let other = if word.as_bytes()[at] == b'x' { "y" } else { "x" };
            let mut changed = word.clone();
            changed.replace_range(at..=at, other);
            assert!(read::<pb::Login>(&changed).is_err(), "{changed}");
        }
        assert!(read::<pb::Login>(&format!("{word}a")).is_err());
        assert!(read::<pb::Invitation>(&word).unwrap_err().to_string().contains("eggs-invite-"));
    }

    #[test]
    fn pasted_token_may_contain_whitespace_and_quotes() {
        let word = write(&login());
        let (one, two) = word.split_at(70);
        for pasted in [
            format!("  {word}\n"),
            format!("{one}\r\n{two}\r\n"),
            format!("\n\t{one} {two}"),
            format!("\u{feff}{word}\n"),
            format!("'{word}'"),
            format!("“{word}”"),
            format!("{word}{word}\n"),
            format!("\"{word}\"\n\"{word}\"\n"),
        ] {
            assert_eq!(read::<pb::Login>(&pasted).unwrap(), login(), "{pasted:?}");
        }
        assert!(read::<pb::Login>(&format!("{one}{word}")).is_err());
        let words = read::<pb::Invitation>(&word).unwrap_err().to_string();
        assert!(words.contains("is not an invitation"), "{words}");
    }
}

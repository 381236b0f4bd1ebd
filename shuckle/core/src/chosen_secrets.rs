//! Encrypts the chosen secrets of access keys with the cluster secret, so that no row, log or backup reveals
//! them (RG-36).
//!
//! The construction is a synthetic IV (as in RFC 5297) made from keyed BLAKE3. The stored value is a tag over
//! the id and the secret, followed by the secret XORed with a key stream that depends on that tag. This needs
//! no randomness, so a repeated request results in the same command.

use eggs_proto::names::{self, CHOSEN_KEY_BYTES_MAX, CHOSEN_SECRET_BYTES_MIN};
use eggs_proto::{RegistryError, ServiceError, pb};

/// Encrypts the chosen secret in a request to add a key. Returns the secret that the new key will have,
/// whether it is chosen or derived.
///
/// # Errors
/// If the chosen secret is not valid.
pub fn seal_access_key(cluster_secret: &[u8; 32], key: &mut pb::AccessKey) -> Result<String, pb::Error> {
    if key.chosen_secret.is_empty() {
        return Ok(crate::access_key_secret(cluster_secret, &key.id));
    }
    let secret = std::str::from_utf8(&key.chosen_secret).ok().filter(|secret| names::chosen_secret(secret));
    let Some(secret) = secret.map(str::to_owned) else {
        let message = format!(
            "a secret must have {CHOSEN_SECRET_BYTES_MIN} to {CHOSEN_KEY_BYTES_MAX} bytes of text, without control characters"
        );
        return Err(pb::Error { message, ..RegistryError::Malformed.bare() });
    };
    let tag = tag(cluster_secret, &key.id, secret.as_bytes());
    let encrypted = with_key_stream(cluster_secret, tag.as_bytes(), secret.as_bytes());
    key.chosen_secret = [&tag.as_bytes()[..], &encrypted].concat().into();
    Ok(secret)
}

/// Decrypts a stored secret. Returns `None` if it was encrypted for another key or another cluster.
pub(crate) fn unseal(cluster_secret: &[u8; 32], key: &pb::AccessKey) -> Option<String> {
    let (stored_tag, encrypted) = key.chosen_secret.split_first_chunk()?;
    let secret = with_key_stream(cluster_secret, stored_tag, encrypted);
    let is_intact = tag(cluster_secret, &key.id, &secret) == *stored_tag;
    String::from_utf8(secret).ok().filter(|_| is_intact)
}

fn tag(cluster_secret: &[u8; 32], id: &str, secret: &[u8]) -> blake3::Hash {
    let key = blake3::derive_key("EggsFS 2027-01-05 tags of chosen secrets", cluster_secret);
    blake3::Hasher::new_keyed(&key).update(id.as_bytes()).update(b"\0").update(secret).finalize()
}

fn with_key_stream(cluster_secret: &[u8; 32], tag: &[u8; 32], bytes: &[u8]) -> Vec<u8> {
    let key = blake3::derive_key("EggsFS 2027-01-05 key streams of chosen secrets", cluster_secret);
    let mut stream = vec![0; bytes.len()];
    blake3::Hasher::new_keyed(&key).update(tag).finalize_xof().fill(&mut stream);
    stream.iter().zip(bytes).map(|(mask, byte)| mask ^ byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_secret_opens_only_for_its_key_and_cluster() {
        let asked = |secret: &'static str| pb::AccessKey {
            id: "app".to_owned(),
            chosen_secret: secret.into(),
            ..Default::default()
        };
        let mut key = asked("passphrase");
        assert_eq!(seal_access_key(&[1; 32], &mut key).unwrap(), "passphrase");
        assert!(!key.chosen_secret.ends_with(b"passphrase"));
        assert_eq!(unseal(&[1; 32], &key).as_deref(), Some("passphrase"));
        assert_eq!(unseal(&[2; 32], &key), None);
        assert_eq!(unseal(&[1; 32], &pb::AccessKey { id: "other".to_owned(), ..key }), None);
        assert!(seal_access_key(&[1; 32], &mut asked("short")).is_err());
    }
}

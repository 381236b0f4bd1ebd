//! The key of encrypted buckets. It comes from the environment, like the cloud's credentials, and no message
//! quotes it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::io::Read as _;
use std::path::Path;

use data_encoding::HEXLOWER_PERMISSIVE;

pub(crate) const KEY: &str = "EGGS_BUCKET_KEY";
const KEY_FILE: &str = "EGGS_BUCKET_KEY_FILE";
const GENERATE_HINT: &str = "generate one with `openssl rand -hex 32`";
const FILE_BYTES_MAX: u64 = 4096;
/// Minimum numbers of distinct hex digits and distinct bytes in a key. A random key falls below them with a
/// probability of less than 1 in 10^11.
const DIGITS_MIN: usize = 10;
const BYTES_MIN: usize = 17;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct BucketKey(pub(super) [u8; 32]);

/// Omits the key from the output.
impl fmt::Debug for BucketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BucketKey")
    }
}

impl BucketKey {
    /// Reads the key from the environment. Returns `None` if no key is set. Errors are human-readable.
    pub fn from_environment() -> Result<Option<BucketKey>, String> {
        BucketKey::find(&|name| std::env::var_os(name))
    }

    fn find(environment: &dyn Fn(&str) -> Option<OsString>) -> Result<Option<BucketKey>, String> {
        // An empty key is refused, because a script that failed to fetch the key must not create an
        // unencrypted bucket.
        let (source, text) = match (environment(KEY), environment(KEY_FILE)) {
            (None, None) => return Ok(None),
            (Some(_), Some(_)) => return Err(format!("set only one of {KEY} and {KEY_FILE}")),
            (Some(text), None) => (KEY.to_owned(), text.into_encoded_bytes()),
            // Do not quote the file name either, since it may be a key that was put in the wrong variable.
            (None, Some(path)) => {
                let source = format!("the file specified by {KEY_FILE}");
                let text =
                    read(Path::new(&path)).map_err(|error| format!("cannot read {source}: {error}"))?;
                (source, text)
            }
        };
        BucketKey::parse(&text).map(Some).map_err(|why| format!("the key in {source} {why}: {GENERATE_HINT}"))
    }

    pub(super) fn parse(text: &[u8]) -> Result<BucketKey, &'static str> {
        let bytes = HEXLOWER_PERMISSIVE.decode(text.trim_ascii()).ok();
        let bytes = bytes.and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
        let bytes = bytes.ok_or("must have 64 hexadecimal digits")?;
        let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]).collect::<Vec<_>>();
        if variety(&digits, 0xf) < DIGITS_MIN || variety(&bytes, 0xff) < BYTES_MIN {
            return Err("is not random, and could be guessed");
        }
        Ok(BucketKey(bytes))
    }
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut text = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

/// Measures how random a key looks. Returns the number of distinct values, or of distinct differences between
/// neighbouring values if that is smaller.
fn variety(values: &[u8], mask: u8) -> usize {
    let steps = values.windows(2).map(|pair| pair[1].wrapping_sub(pair[0]) & mask);
    BTreeSet::from_iter(values).len().min(steps.collect::<BTreeSet<_>>().len())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub const GOOD: &str = "9f3c1a7be2d04856c7a91e03b56df8246a0e5d92c3b7f14808d7e6a1295cb4f3";

    fn find(variables: &[(&str, &str)]) -> Result<Option<BucketKey>, String> {
        BucketKey::find(&|name| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, text)| text.into())
        })
    }

    #[test]
    fn a_key_comes_from_a_variable_or_a_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), GOOD.to_uppercase() + "\n").unwrap();
        let path = file.path().to_str().unwrap();
        let key = find(&[(KEY, GOOD)]).unwrap().unwrap();
        assert_eq!(key.0[..2], [0x9f, 0x3c]);
        assert_eq!(find(&[(KEY_FILE, path)]), Ok(Some(key)));
        assert_eq!(find(&[]), Ok(None));
        assert!(find(&[(KEY, GOOD), (KEY_FILE, path)]).unwrap_err().contains("only one"));
        let misplaced = find(&[(KEY_FILE, GOOD)]).unwrap_err();
        assert!(misplaced.contains("cannot read") && !misplaced.contains(GOOD), "{misplaced}");
    }

    #[test]
    fn a_weak_key_is_refused_and_not_quoted() {
        let counted: String = (0..32).map(|byte| format!("{byte:02x}")).collect();
        for weak in [
            String::new(),
            "correct horse battery staple".to_owned(),
            GOOD[..62].to_owned(),
            "0".repeat(64),
            "deadbeef".repeat(8),
            "0123456789abcdef".repeat(4),
            GOOD[..32].repeat(2),
            counted,
        ] {
            let said = find(&[(KEY, &weak)]).unwrap_err();
            assert!(
                said.contains(GENERATE_HINT) && (weak.is_empty() || !said.contains(&weak)),
                "{weak}: {said}"
            );
        }
        for n in 0..1000_u32 {
            assert!(BucketKey::parse(blake3::hash(&n.to_le_bytes()).to_hex().as_bytes()).is_ok(), "{n}");
        }
    }
}

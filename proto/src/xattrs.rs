//! Rules for extended attributes: names must be valid, the total size is bounded, and attributes are sorted
//! by name. The coordinator that logs a new directory and the shard that creates it apply the same rules.

use crate::limits::{XATTR_BYTES_MAX, XATTR_NAME_BYTES_MAX};
use crate::pb::ExtendedAttribute;

/// The reason why a set of extended attributes is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum XattrError {
    #[error(
        "extended attribute without a name, or with more than {XATTR_NAME_BYTES_MAX} bytes or a zero in it"
    )]
    Name,
    #[error("extended attributes of more than {XATTR_BYTES_MAX} bytes")]
    TooLarge,
}

/// Builds the attributes of a new inode, keeping one value per name.
///
/// # Errors
/// See [`XattrError`].
pub fn of_new(given: &[ExtendedAttribute]) -> Result<Vec<ExtendedAttribute>, XattrError> {
    let mut xattrs = Vec::new();
    set(&mut xattrs, given)?;
    Ok(xattrs)
}

/// Adds attributes to a sorted list, replacing any with the same name.
///
/// # Errors
/// See [`XattrError`]. Some attributes may already have been set when an error is returned.
pub fn set(xattrs: &mut Vec<ExtendedAttribute>, new: &[ExtendedAttribute]) -> Result<(), XattrError> {
    let size = |xattr: &ExtendedAttribute| xattr.name.len() + xattr.value.len();
    let mut bytes: usize = xattrs.iter().map(size).sum();
    for new in new {
        if new.name.is_empty() || new.name.len() > XATTR_NAME_BYTES_MAX || new.name.contains(&0) {
            return Err(XattrError::Name);
        }
        bytes += size(new);
        match find(xattrs, &new.name) {
            Ok(at) => bytes -= size(&std::mem::replace(&mut xattrs[at], new.clone())),
            Err(at) => xattrs.insert(at, new.clone()),
        }
        if bytes > XATTR_BYTES_MAX {
            return Err(XattrError::TooLarge);
        }
    }
    Ok(())
}

/// Returns the index of an attribute in a sorted list.
///
/// # Errors
/// Returns the insertion index if the attribute is missing.
pub fn find(xattrs: &[ExtendedAttribute], name: &[u8]) -> Result<usize, usize> {
    xattrs.binary_search_by(|xattr| xattr.name[..].cmp(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn xattr(name: &str, bytes: usize) -> ExtendedAttribute {
        ExtendedAttribute { name: name.to_owned().into(), value: vec![1; bytes].into() }
    }

    #[test]
    fn attributes_are_sorted_and_deduplicated() {
        let given = [xattr("b", 1), xattr("a", 2), xattr("b", 3)];
        assert_eq!(of_new(&given), Ok(vec![xattr("a", 2), xattr("b", 3)]));
    }

    #[test]
    fn name_and_size_limits_are_enforced() {
        let long = "x".repeat(XATTR_NAME_BYTES_MAX);
        assert!(of_new(&[xattr(&long, 0)]).is_ok());
        for name in ["", "a\0b", &format!("{long}x")] {
            assert_eq!(of_new(&[xattr(name, 0)]), Err(XattrError::Name));
        }
        let half = XATTR_BYTES_MAX / 2 - 1;
        let mut all = of_new(&[xattr("a", half), xattr("b", half)]).unwrap();
        assert_eq!(set(&mut all.clone(), &[xattr("c", 0)]), Err(XattrError::TooLarge));
        set(&mut all, &[xattr("a", 0), xattr("c", half - 1)]).unwrap();
    }
}

//! Fuzz target for the packed rows of a group's state. Their CRC is checked before they are parsed, so the
//! target starts after that check.

use std::collections::BTreeMap;

use crate::Target;
use crate::leaf::{Leaf, LeafLayout, PackedRows};

/// The input is parsed both as a page and as uncompressed rows.
pub const PAGE: Target = Target { name: "page", check, seeds };

fn check(input: &[u8]) -> bool {
    let of_page = PackedRows::from_page(input).inspect(|rows| {
        assert_eq!((rows.bytes().len() as u32).to_le_bytes(), input[..4], "the page states another length");
    });
    let found = of_page.into_iter().chain(PackedRows::parse(input.to_vec())).collect::<Vec<_>>();
    let is_valid = !found.is_empty();
    found.into_iter().for_each(check_rows);
    is_valid
}

fn check_rows(rows: PackedRows) {
    let mut again = PackedRows::default();
    rows.iter().for_each(|(key, value)| again.push(key, value));
    assert_eq!(again.bytes(), rows.bytes());
    assert_eq!(again.count(), rows.count());
    assert_eq!(PackedRows::from_page(&rows.to_page()).unwrap().bytes(), rows.bytes());

    // A leaf is sorted and must behave like a map, including for missing keys. The row values serve as
    // missing keys.
    let mut model = rows.iter().collect::<BTreeMap<_, _>>();
    let mut leaf = Leaf { layout: LeafLayout::default(), rows: PackedRows::default() };
    model.iter().for_each(|(key, value)| leaf.rows.push(key, value));
    for (key, other) in rows.iter().take(4) {
        for wanted in [key, other] {
            assert_eq!(leaf.get(wanted).as_deref(), model.get(wanted).copied());
        }
        leaf = leaf.with_loose(key, None).with_loose(other, Some(key));
        model.remove(key);
        model.insert(other, key);
        assert!(leaf.rows.iter().eq(model.clone()));
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let mut rows = PackedRows::default();
    rows.push(b"", b"empty key");
    rows.push(b"a", b"");
    rows.push(b"ab", &[7; 300]);
    rows.push(b"b", b"ab");
    vec![rows.to_page(), rows.bytes().to_vec()]
}

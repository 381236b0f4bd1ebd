//! Tests of what patterns match, and which patterns are rejected.

use eggs_glob::Pattern;

#[test]
fn patterns_match_characters() {
    for (text, name, matches) in [
        ("*.gz", &b"a.gz"[..], true),
        ("*.gz", b"a.gzip", false),
        ("a?c", b"abc", true),
        ("[ab]*", b"bravo", true),
        ("{one,two}", b"two", true),
        ("*/x", b"a/b/x", false),
        ("**/x", b"a/b\n/x", true),
        ("gr?n", "grün".as_bytes(), true),
        ("gr??n", "grün".as_bytes(), false),
        ("?", "🥚".as_bytes(), true),
        ("[äö]", "ö".as_bytes(), true),
        ("[äö]*", "ü".as_bytes(), false),
        ("[!ä]", "ö".as_bytes(), true),
        ("[а-я]", "ж".as_bytes(), true),
        ("[а-я]", "Ж".as_bytes(), false),
        (r"\\xc3ü", r"\xc3ü".as_bytes(), true),
        ("*", b"\xff\xfe", true),
        ("a??", b"a\xe2\x82", true),
        ("?ü", b"\xff\xc3\xbc", true),
    ] {
        assert_eq!(Pattern::typed(text).unwrap().matches(name), matches, "{text}");
    }
    assert!(Pattern::in_any_case("Ä*.GZ").unwrap().matches("ära.gz".as_bytes()));
    assert!(Pattern::across_slashes("?*x").unwrap().matches("ä/b/x".as_bytes()));
}

#[test]
fn bad_patterns_are_refused() {
    assert!(Pattern::typed("[a").unwrap_err().contains("unclosed"));
    assert!(Pattern::typed(&"?".repeat(100_000)).unwrap_err().contains("too large"));
}

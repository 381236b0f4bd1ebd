//! Rewrites the XML that `s3s` 0.17 would misread. It skips CDATA, which turns one key into another, and
//! refuses most references to characters beyond U+FFFF.

use crate::refusal::{Result, refuse};

/// Maximum length of a character reference's digits, including its `x` and `;`.
const REFERENCE_BYTES_MAX: usize = 16;

/// Returns an equivalent document without CDATA sections, comments, processing instructions or references
/// beyond U+FFFF. The result is at most five times as long.
pub fn plain(xml: &[u8]) -> Result<String> {
    let Ok(mut rest) = std::str::from_utf8(xml) else { refuse!(MalformedXML, "the XML is not UTF-8") };
    let mut plain = String::with_capacity(xml.len());
    while let Some(start) = rest.find(['<', '&']) {
        plain.push_str(&rest[..start]);
        rest = rewrite_markup(&rest[start..], &mut plain)?;
    }
    plain.push_str(rest);
    Ok(plain)
}

/// Rewrites the beginning of `xml`, which is `<` or `&`, and returns the rest.
fn rewrite_markup<'a>(xml: &'a str, plain: &mut String) -> Result<&'a str> {
    if let Some(section) = xml.strip_prefix("<![CDATA[") {
        let (text, rest) = split_at_end(section, "]]>")?;
        plain.push_str(&text.replace('&', "&amp;").replace('<', "&lt;"));
        return Ok(rest);
    }
    // A CDATA section cannot start inside a comment or processing instruction.
    for (start, end) in [("<!--", "-->"), ("<?", "?>")] {
        if let Some(ignored) = xml.strip_prefix(start) {
            return Ok(split_at_end(ignored, end)?.1);
        }
    }
    if let Some((character, rest)) = reference(xml).filter(|(character, _)| *character > '\u{ffff}') {
        plain.push(character);
        return Ok(rest);
    }
    plain.push_str(&xml[..1]);
    Ok(&xml[1..])
}

fn split_at_end<'a>(xml: &'a str, end: &str) -> Result<(&'a str, &'a str)> {
    let Some(halves) = xml.split_once(end) else { refuse!(MalformedXML, "the XML lacks a {end}") };
    Ok(halves)
}

/// Parses a leading `&#…;`, and returns its character and the remaining text.
fn reference(xml: &str) -> Option<(char, &str)> {
    let rest = xml.strip_prefix("&#")?;
    let end = rest.bytes().take(REFERENCE_BYTES_MAX).position(|byte| byte == b';')?;
    let number = match rest[..end].strip_prefix('x') {
        Some(hex) => u32::from_str_radix(hex, 16),
        None => rest[..end].parse(),
    };
    Some((char::from_u32(number.ok()?)?, &rest[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewriting_preserves_the_text_content() {
        for (xml, expected) in [
            ("<K>x<![CDATA[&z<ü]]></K>", Some("<K>x&amp;z&lt;ü</K>")),
            ("<![CDATA[]]]]><![CDATA[><!--&#x1F95A;]]>", Some("]]>&lt;!--&amp;#x1F95A;")),
            ("<?xml <![CDATA[ ?>a<!-- <![CDATA[ -->b", Some("ab")),
            ("&#x1F95A;&#129370;&#60;&amp;&#ü;&", Some("🥚🥚&#60;&amp;&#ü;&")),
            ("<K>x<![CDATA[y</K>", None),
            ("<K>x<!--</K>", None),
        ] {
            assert_eq!(plain(xml.as_bytes()).ok().as_deref(), expected, "{xml}");
        }
    }
}

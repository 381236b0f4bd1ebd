//! Reads lists of patterns, in the formats of `.gitignore` and of the exclusion files of rsync and restic.

use std::borrow::Cow;
use std::sync::Arc;

use super::SyncPattern;
use crate::{Error, Result};

/// Parses the list `name`. Returns its patterns in an order in which the last match decides.
pub(crate) fn parse(name: &str, contents: &[u8]) -> Result<Vec<SyncPattern>> {
    let text = decode(contents);
    let list = Arc::<str>::from(name);
    let separator = if text.contains('\n') || text.contains("[\r]") { '\n' } else { '\r' };
    let mut patterns = Vec::new();
    let mut has_git_exceptions = false;
    let mut has_rsync_exceptions = false;
    for (index, line) in text.split(separator).enumerate() {
        let invalid = |why: &str| Error::invalid(format!("{name}: line {}: {why}", index + 1));
        // Files that were concatenated have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}');
        let line = line.strip_suffix('\r').unwrap_or(line);
        let start = line.trim_start();
        if start.is_empty() || start.starts_with(['#', ';']) {
            continue;
        }
        if line.contains([char::REPLACEMENT_CHARACTER, '\0']) {
            return Err(invalid("invalid text; save the file as UTF-8"));
        }
        let git_exception = start.strip_prefix('!');
        let rsync_exception = start.strip_prefix("+ ");
        has_git_exceptions |= git_exception.is_some();
        has_rsync_exceptions |= rsync_exception.is_some();
        if has_git_exceptions && has_rsync_exceptions {
            return Err(invalid(
                "a list cannot have both '!' and '+ ', because they apply in opposite orders",
            ));
        }
        let exception = git_exception.or(rsync_exception);
        let text = exception.or(start.strip_prefix("- ")).unwrap_or(line);
        if text.trim().is_empty() {
            return Err(invalid("the pattern is missing"));
        }
        let pattern = parse_line(text).map_err(|error| invalid(error.reason()))?;
        patterns.push(SyncPattern { is_exception: exception.is_some(), list: Some(list.clone()), ..pattern });
    }
    // In rsync, the first match decides.
    if has_rsync_exceptions {
        patterns.reverse();
    }
    Ok(patterns)
}

/// Parses a pattern that matches with and without the blanks around it.
fn parse_line(text: &str) -> Result<SyncPattern> {
    let escaped = escape_braces(text);
    let mut pattern: SyncPattern = escaped.parse()?;
    let trimmed = trim_blanks(&escaped);
    if trimmed != escaped {
        pattern.meanings.extend(trimmed.parse::<SyncPattern>()?.meanings);
    }
    Ok(SyncPattern { text: text.to_owned(), ..pattern })
}

/// Makes braces match themselves, as they do in git, rsync and restic.
fn escape_braces(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    let mut letters = text.chars();
    let mut in_brackets = false;
    while let Some(letter) = letters.next() {
        if !in_brackets && matches!(letter, '{' | '}') {
            escaped.push('\\');
        }
        escaped.push(letter);
        match letter {
            '\\' if !in_brackets => escaped.extend(letters.next()),
            '[' | ']' => in_brackets = letter == '[',
            _ => {}
        }
    }
    escaped
}

/// Removes outer spaces and tabs, except for one that a backslash escapes. A carriage return stays, because
/// macOS stores the icon of a folder in a file whose name ends with one.
fn trim_blanks(text: &str) -> &str {
    const BLANKS: [char; 2] = [' ', '\t'];
    let text = text.trim_start_matches(BLANKS);
    let trimmed = text.trim_end_matches(BLANKS);
    let backslashes = trimmed.len() - trimmed.trim_end_matches('\\').len();
    text.get(..trimmed.len() + backslashes % 2).unwrap_or(text)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which PowerShell writes. Invalid bytes are replaced.
fn decode(contents: &[u8]) -> Cow<'_, str> {
    let unit = match contents {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(contents),
    };
    let units: Vec<u16> = contents.as_chunks::<2>().0.iter().map(|&pair| unit(pair)).collect();
    String::from_utf16_lossy(&units).into()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::SyncOptions;

    #[test]
    fn lists_of_git_and_rsync_select_the_same_names() {
        let utf16 = "\u{feff}*.log\r\n!keep.log\r\n\\#x".encode_utf16().flat_map(u16::to_le_bytes);
        for contents in [
            &b"*.log\n!keep.log\n\\#x\n"[..],
            b"\xef\xbb\xbf*.log  \r\n\r\n  # caf\xe9\r\n!keep.log\t\r\n\\#x",
            b"*.log\r!keep.log\r\\#x\r",
            b"; rsync\n+ keep.log\n- *.log\n- #x\n",
            &utf16.collect::<Vec<_>>(),
        ] {
            let options = SyncOptions::new().exclude_from("list", contents).unwrap();
            let excluded =
                ["a.log", "#x", "keep.log", "a"].map(|name| options.leaves_out_path(Path::new(name)));
            assert_eq!(excluded, [true, true, false, false], "{}", contents.escape_ascii());
        }
    }

    #[test]
    fn carriage_returns_braces_and_escaped_blanks_belong_to_the_pattern() {
        for (contents, name) in [
            ("Icon\r\r\n", "Icon\r"),
            ("Icon[\r]\n", "Icon\r"),
            ("Icon[\r]", "Icon\r"),
            ("{Icon}", "{Icon}"),
            ("{{Icon,x}} ", "{{Icon,x}}"),
            ("\\{Icon[}]{", "{Icon}{"),
            ("Icon\\ \n", "Icon "),
            ("Icon\\  \n", "Icon "),
        ] {
            let options = SyncOptions::new().exclude_from("list", contents.as_bytes()).unwrap();
            assert!(options.leaves_out_path(Path::new(name)), "{contents:?}");
            assert!(!options.leaves_out_path(Path::new("Icon")), "{contents:?}");
        }
    }

    #[test]
    fn errors_name_the_line() {
        for contents in [&b"a\n[b"[..], b"a\ncaf\xe9", b"!a\n+ b", b"a\n!", b"a\nb\0c"] {
            let error = SyncOptions::new().exclude_from("list", contents).unwrap_err();
            assert!(error.to_string().starts_with("list: line 2: "), "{error}");
        }
    }
}
